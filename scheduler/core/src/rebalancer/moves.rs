//! Moves in progress: each waits for its replacement, then evicts its pod.
//!
//! The replacement is the first pod of the ReplicaSet that did not exist when the move started. A
//! pod is evicted only while its ReplicaSet has enough available pods without it. A move ends when
//! its pod is no longer active, and is remembered until the nodes' measurements show its effect.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api::component::disruption::SURGE_UNTIL;
use api_typed::heartbeat::NodeUsage;
use api_typed::object::Object as _;
use api_typed::pod::{is_available, is_ready, node_name};
use client_core::clock::{ClockReading, MonotonicTime};
use k8s_openapi::api::core::v1::Pod;

use super::node_history::NodeHistories;
use super::workloads::{Workload, Workloads};
use super::{PodUpdate, RebalanceAction};

/// Maximum number of moves in progress in the cluster.
const MAX_MOVES: usize = 8;
/// Maximum time until the replacement is bound to a node.
const SCHEDULING_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum duration of a move.
const MOVE_TIMEOUT: Duration = Duration::from_secs(600);
/// Time for which a replacement is requested. It exceeds [`MOVE_TIMEOUT`], so a request expires
/// only if the move is never cancelled, for example because the scheduler has lost its leadership.
const SURGE_DURATION: Duration = Duration::from_secs(660);
/// Time after an eviction for which the usage of the nodes may not show the move.
const TERMINATION_DURATION: Duration = Duration::from_secs(40);
/// Time for which no pod of a workload is moved after a move has failed.
const BACKOFF: Duration = Duration::from_secs(3600);

/// Moves in progress, and moves that have just ended.
#[derive(Debug, Default)]
pub(super) struct Moves {
    moves: Vec<Move>,
    /// End of the backoff, by the UID of the ReplicaSet.
    backoffs: BTreeMap<String, MonotonicTime>,
}

/// Move of one pod.
#[derive(Debug)]
pub(super) struct Move {
    /// The pod as it was at the start.
    pub(super) pod: Arc<Pod>,
    pub(super) usage: NodeUsage,
    /// Node of the replacement, once it is bound.
    pub(super) target: Option<String>,
    /// UID of the ReplicaSet.
    pub(super) replica_set_uid: String,
    /// Desired number of replicas at the start.
    replicas: usize,
    /// UIDs of the ReplicaSet's pods at the start.
    initial_pod_uids: BTreeSet<String>,
    /// UID of the replacement.
    replacement: Option<String>,
    is_evicting: bool,
    started_at: MonotonicTime,
    ended_at: Option<MonotonicTime>,
}

enum Step {
    Wait,
    Evict,
    /// Give up the move for this reason.
    Cancel(&'static str),
    /// Give up the move, and leave the workload alone for [`BACKOFF`], because its next move would
    /// probably fail too.
    Fail(&'static str),
}

// === impl Moves ===

impl Moves {
    pub(super) fn in_progress(&self) -> impl Iterator<Item = &Move> {
        self.moves
            .iter()
            .filter(|pod_move| pod_move.ended_at.is_none())
    }

    /// Returns the moves that the measured usage of the nodes may not show yet.
    pub(super) fn recent(&self) -> &[Move] {
        &self.moves
    }

    pub(super) fn expire(&mut self, now: MonotonicTime) {
        self.moves.retain(|pod_move| match pod_move.ended_at {
            Some(ended_at) => now < ended_at + TERMINATION_DURATION,
            None => true,
        });
        self.backoffs.retain(|_, end| now < *end);
    }

    /// Returns whether another move may start. All replacements must be bound, so that the next
    /// decision includes them.
    pub(super) fn can_start(&self) -> bool {
        self.in_progress().count() < MAX_MOVES && self.are_replacements_bound()
    }

    pub(super) fn are_replacements_bound(&self) -> bool {
        self.in_progress().all(|pod_move| pod_move.target.is_some())
    }

    /// Returns whether a workload may start another move. Not counting the replacements of moves in
    /// progress, it must have exactly its desired number of pods, and all of them must be ready.
    pub(super) fn allows(&self, workload: &Workload) -> bool {
        let uid = workload.set.uid();
        let moves: Vec<&Move> = self
            .in_progress()
            .filter(|pod_move| pod_move.replica_set_uid == uid)
            .collect();
        if moves.len() >= workload.max_moves() || self.backoffs.contains_key(uid) {
            return false;
        }
        if workload.pods.len() != workload.replicas() + moves.len() {
            return false;
        }

        workload
            .pods
            .iter()
            .all(|pod| is_ready(pod) || moves.iter().any(|pod_move| pod_move.is_replacement(pod)))
    }

    /// Returns whether the pod with this UID is being moved.
    pub(super) fn is_moving(&self, uid: &str) -> bool {
        self.in_progress().any(|pod_move| pod_move.pod.uid() == uid)
    }

    /// Returns whether a pod is being moved, or is the replacement in a move.
    pub(super) fn involves(&self, pod: &Pod) -> bool {
        self.in_progress()
            .any(|pod_move| pod_move.pod.uid() == pod.uid() || pod_move.is_replacement(pod))
    }

    /// Starts a move. Returns the time until which the replacement is needed, in RFC 3339 format.
    pub(super) fn start(
        &mut self,
        workload: &Workload,
        pod: &Arc<Pod>,
        usage: NodeUsage,
        now: ClockReading,
    ) -> Option<String> {
        let until = now.wall.checked_add(SURGE_DURATION).ok()?;
        self.moves.push(Move {
            pod: Arc::clone(pod),
            usage,
            target: None,
            replica_set_uid: workload.set.uid().to_owned(),
            replicas: workload.replicas(),
            initial_pod_uids: workload
                .pods
                .iter()
                .map(|pod| pod.uid().to_owned())
                .collect(),
            replacement: None,
            is_evicting: false,
            started_at: now.moment,
            ended_at: None,
        });
        Some(api::time::format(until))
    }

    /// Returns the next steps of all moves in progress.
    pub(super) fn advance(
        &mut self,
        workloads: &Workloads<'_>,
        nodes: &NodeHistories,
        now: ClockReading,
    ) -> Vec<RebalanceAction> {
        let mut actions = Vec::new();
        let mut evicting: BTreeSet<String> = self
            .in_progress()
            .filter(|pod_move| pod_move.is_evicting)
            .map(|pod_move| pod_move.pod.uid().to_owned())
            .collect();

        // Only cancelled moves are removed here. Completed moves stay until they expire.
        self.moves.retain_mut(|pod_move| {
            if pod_move.ended_at.is_some() {
                return true;
            }
            let Some((workload, pod)) = pod_move.find_pod(workloads) else {
                pod_move.ended_at = Some(now.moment);
                return true;
            };

            let reason = match pod_move.next_step(workload, pod, &evicting, nodes, now) {
                Step::Wait => return true,
                Step::Evict => {
                    pod_move.is_evicting = true;
                    evicting.insert(pod.uid().to_owned());
                    actions.push(RebalanceAction::Evict(Arc::clone(pod)));
                    return true;
                }
                Step::Cancel(reason) => reason,
                Step::Fail(reason) => {
                    self.backoffs
                        .insert(pod_move.replica_set_uid.clone(), now.moment + BACKOFF);
                    reason
                }
            };

            let message = format!("Not moving the pod: {reason}");
            actions.push(RebalanceAction::Cancel(PodUpdate::new(pod, None, message)));
            false
        });
        actions
    }
}

// === impl Move ===

impl Move {
    fn is_replacement(&self, pod: &Pod) -> bool {
        self.replacement.as_deref() == Some(pod.uid())
    }

    /// Returns the current state of the moved pod and its workload, or `None` if the pod is no
    /// longer active.
    fn find_pod<'w>(&self, workloads: &'w Workloads<'_>) -> Option<(&'w Workload, &'w Arc<Pod>)> {
        let workload = workloads.get(self.replica_set_uid.as_str())?;
        let pod = workload
            .pods
            .iter()
            .find(|pod| pod.uid() == self.pod.uid())?;
        Some((workload, pod))
    }

    /// Returns the next step. `evicting` are the UIDs of the pods whose eviction may have happened.
    fn next_step(
        &mut self,
        workload: &Workload,
        pod: &Pod,
        evicting: &BTreeSet<String>,
        nodes: &NodeHistories,
        now: ClockReading,
    ) -> Step {
        if workload.replicas() != self.replicas {
            return Step::Cancel("its ReplicaSet was scaled");
        }

        // Find the replacement, and remember it.
        let replacement = workload
            .pods
            .iter()
            .find(|replica| match &self.replacement {
                Some(uid) => replica.uid() == uid.as_str(),
                None => !self.initial_pod_uids.contains(replica.uid()),
            });
        if replacement.is_none() && self.replacement.is_some() {
            return Step::Fail("its replacement was deleted or has failed");
        }
        self.replacement = replacement.map(|pod| pod.uid().to_owned());
        self.target = replacement
            .and_then(|pod| node_name(pod))
            .map(str::to_owned);

        // Wait until the replacement is bound to a suitable node.
        let elapsed = now.moment.saturating_sub(self.started_at);
        let (Some(replacement), Some(target)) = (replacement, self.target.as_deref()) else {
            if elapsed < SCHEDULING_TIMEOUT {
                return Step::Wait;
            }
            let reason = "no replacement was created and scheduled";
            // If the annotation was never written, the workload is not at fault.
            return match pod.annotation(SURGE_UNTIL) {
                Some(_) => Step::Fail(reason),
                None => Step::Cancel(reason),
            };
        };
        if node_name(pod) == Some(target) || !nodes.accepts_pods(target, now.moment) {
            return Step::Fail("its replacement is not on a better node");
        }

        // Evict the pod once enough other replicas are available.
        let min_ready = workload.set.spec.min_ready_seconds.unwrap_or(0);
        let stays_available = |replica: &Pod| {
            replica.uid() != pod.uid()
                && !evicting.contains(replica.uid())
                && is_available(replica, min_ready, now.wall)
        };
        let available = workload.pods.iter().filter(|pod| stays_available(pod));
        let can_evict = stays_available(replacement) && available.count() >= self.replicas;

        if elapsed < MOVE_TIMEOUT {
            if can_evict { Step::Evict } else { Step::Wait }
        } else if can_evict {
            Step::Fail("its eviction was refused")
        } else {
            Step::Fail("too few replicas became available")
        }
    }
}
