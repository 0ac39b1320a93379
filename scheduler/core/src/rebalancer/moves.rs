//! Moves in progress: each waits for its replacement, then evicts its pod.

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
/// Time for which a replacement is requested. It ends the move if the scheduler loses its leadership.
const SURGE_DURATION: Duration = Duration::from_secs(660);
/// Time after an eviction for which the usage of the nodes may not show the move.
const TERMINATION_DURATION: Duration = Duration::from_secs(40);
/// Time for which no pod of a workload is moved after a move has failed.
const BACKOFF: Duration = Duration::from_secs(3600);

/// Moves in progress, and those that have just ended.
#[derive(Debug, Default)]
pub(super) struct Moves {
    all: Vec<Move>,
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
    pub(super) set: String,
    replicas: usize,
    /// UIDs of the ReplicaSet's pods at the start.
    siblings: BTreeSet<String>,
    /// UID of the replacement.
    replacement: Option<String>,
    is_evicting: bool,
    started_at: MonotonicTime,
    ended_at: Option<MonotonicTime>,
}

enum Step {
    Wait,
    Evict,
    /// Give up for this reason. `true` if the next move would probably fail too.
    Cancel(&'static str, bool),
}

// === impl Moves ===

impl Moves {
    pub(super) fn in_progress(&self) -> impl Iterator<Item = &Move> {
        self.all.iter().filter(|it| it.ended_at.is_none())
    }

    /// Returns the moves that the measured usage of the nodes may not show yet.
    pub(super) fn recent(&self) -> &[Move] {
        &self.all
    }

    pub(super) fn expire(&mut self, now: MonotonicTime) {
        self.all
            .retain(|it| it.ended_at.is_none_or(|at| now < at + TERMINATION_DURATION));
        self.backoffs.retain(|_, end| now < *end);
    }

    /// Returns whether another move may start. All replacements must be bound, so that the next decision includes them.
    pub(super) fn can_start(&self) -> bool {
        self.in_progress().count() < MAX_MOVES && self.in_progress().all(|it| it.target.is_some())
    }

    /// Returns whether a workload may have another move: apart from replacements, it has its size and is ready.
    pub(super) fn allows(&self, workload: &Workload) -> bool {
        let own: Vec<&Move> = self
            .in_progress()
            .filter(|it| it.set == workload.set.uid())
            .collect();
        let is_replacement = |pod: &Pod| {
            own.iter()
                .any(|it| it.replacement.as_deref() == Some(pod.uid()))
        };
        own.len() < workload.max_moves()
            && !self.backoffs.contains_key(workload.set.uid())
            && workload.pods.len() == workload.replicas() + own.len()
            && workload
                .pods
                .iter()
                .all(|pod| is_ready(pod) || is_replacement(pod))
    }

    /// Returns whether a pod is being moved, or replaces one that is.
    pub(super) fn involves(&self, pod: &Pod) -> bool {
        self.in_progress()
            .any(|it| it.pod.uid() == pod.uid() || it.replacement.as_deref() == Some(pod.uid()))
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
        self.all.push(Move {
            pod: Arc::clone(pod),
            usage,
            target: None,
            set: workload.set.uid().to_owned(),
            replicas: workload.replicas(),
            siblings: workload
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
        let evicting = self.in_progress().filter(|it| it.is_evicting);
        let mut evicting: BTreeSet<String> = evicting.map(|it| it.pod.uid().to_owned()).collect();
        self.all.retain_mut(|it| {
            let workload = workloads.get(it.set.as_str());
            let pod =
                workload.and_then(|all| all.pods.iter().find(|pod| pod.uid() == it.pod.uid()));
            let (Some(workload), Some(pod), None) = (workload, pod, it.ended_at) else {
                it.ended_at.get_or_insert(now.moment);
                return true;
            };
            match it.next_step(workload, pod, &evicting, nodes, now) {
                Step::Wait => {}
                Step::Evict => {
                    it.is_evicting = true;
                    evicting.insert(pod.uid().to_owned());
                    actions.push(RebalanceAction::Evict(Arc::clone(pod)));
                }
                Step::Cancel(reason, backs_off) => {
                    if backs_off {
                        self.backoffs.insert(it.set.clone(), now.moment + BACKOFF);
                    }
                    let message = format!("Not moving the pod: {reason}");
                    actions.push(RebalanceAction::Cancel(PodUpdate::new(pod, None, message)));
                    return false;
                }
            }
            true
        });
        actions
    }
}

// === impl Move ===

impl Move {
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
            return Step::Cancel("its ReplicaSet was scaled", false);
        }
        let replacement = workload.pods.iter().find(|other| match &self.replacement {
            Some(uid) => other.uid() == uid.as_str(),
            None => !self.siblings.contains(other.uid()),
        });
        if replacement.is_none() && self.replacement.is_some() {
            return Step::Cancel("its replacement was deleted or has failed", true);
        }
        self.replacement = replacement.map(|it| it.uid().to_owned());
        self.target = replacement.and_then(|it| node_name(it)).map(str::to_owned);
        let elapsed = now.moment.saturating_sub(self.started_at);
        let (Some(replacement), Some(target)) = (replacement, self.target.as_deref()) else {
            if elapsed < SCHEDULING_TIMEOUT {
                return Step::Wait;
            }
            let was_requested = pod.annotation(SURGE_UNTIL).is_some();
            return Step::Cancel("no replacement was created and scheduled", was_requested);
        };
        if node_name(pod) == Some(target) || !nodes.accepts_pods(target, now.moment) {
            return Step::Cancel("its replacement is not on a better node", true);
        }
        let min_ready = workload.set.spec.min_ready_seconds.unwrap_or(0);
        let stays = |other: &Pod| {
            other.uid() != pod.uid()
                && !evicting.contains(other.uid())
                && is_available(other, min_ready, now.wall)
        };
        let can_evict = stays(replacement)
            && workload.pods.iter().filter(|it| stays(it)).count() >= self.replicas;
        match (elapsed < MOVE_TIMEOUT, can_evict) {
            (true, true) => Step::Evict,
            (true, false) => Step::Wait,
            (false, true) => Step::Cancel("its eviction was refused", true),
            (false, false) => Step::Cancel("too few replicas became available", true),
        }
    }
}
