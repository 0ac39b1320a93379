//! Queue of the pods that wait for a node.
//!
//! Each pod is in one state:
//!
//! - *Gated*: it has scheduling gates, or its ResourceClaims have not been generated.
//! - *Active*: it waits for its turn, by priority and then by arrival.
//! - *In flight*: [`SchedulingQueue::pop`] has returned it, and the caller must report the result.
//! - *Backoff*: an attempt failed, and the pod becomes active after an exponential delay.
//! - *Unschedulable*: it fits on no node. It is retried after a cluster change that may help, or
//!   after five minutes, but never before its backoff has ended.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api_typed::object::ObjectKey;
use client_core::backoff::exponential;
use client_core::clock::MonotonicTime;

use crate::diagnosis::ClusterEvents;
use crate::pod::PodInfo;

/// Backoff after the first failure.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
/// Maximum backoff.
const MAX_BACKOFF: Duration = Duration::from_secs(10);
/// Time after which an unschedulable pod is retried, even without a relevant cluster change.
const MAX_UNSCHEDULABLE_DURATION: Duration = Duration::from_secs(300);

/// Queue of pending pods.
#[derive(Debug, Default)]
pub struct SchedulingQueue {
    entries: BTreeMap<ObjectKey, QueuedPodInfo>,
    /// Active pods, by priority and order of arrival.
    active: BTreeSet<(Reverse<i32>, u64, ObjectKey)>,
    /// Pods in backoff, by the end of their backoff.
    backoff: BTreeSet<(MonotonicTime, ObjectKey)>,
    /// Unschedulable pods, by the time of their last attempt.
    unschedulable: BTreeSet<(MonotonicTime, ObjectKey)>,
    /// Superset of the changes that unschedulable pods wait for. Other changes need not look at
    /// each pod.
    awaited_events: ClusterEvents,
    /// Number of pods in the state `Gated`.
    gated: usize,
    /// Number of arrivals so far.
    arrival_count: u64,
}

/// Scheduling attempts of a pod, for metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SchedulingAttempts {
    /// Number of attempts, including the current one.
    pub count: u32,
    /// When the pod entered the queue, or lost its last scheduling gate.
    pub queued_at: MonotonicTime,
    /// Start of the latest attempt.
    pub started_at: MonotonicTime,
}

#[derive(Debug)]
struct QueuedPodInfo {
    pod: Arc<PodInfo>,
    /// Order of arrival.
    arrival: u64,
    failures: u32,
    attempts: SchedulingAttempts,
    /// End of the backoff.
    not_before: MonotonicTime,
    /// Cluster changes after which the pod may fit.
    resolved_by: ClusterEvents,
    state: QueueState,
}

/// State of a pod in the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum QueueState {
    /// Can be popped.
    Active,
    /// Becomes active at its `not_before`.
    Backoff,
    /// Waits for a cluster change, since this time.
    Unschedulable(MonotonicTime),
    /// Popped: being scheduled or bound.
    InFlight,
    /// Has scheduling gates.
    Gated,
}

// === impl SchedulingQueue ===

impl SchedulingQueue {
    /// Creates an empty queue.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds or updates a pod without a node. An unschedulable pod is retried if the update may make
    /// it schedulable.
    pub fn set(&mut self, pod: Arc<PodInfo>, now: MonotonicTime) {
        let key = pod.key.clone();
        // As in Kubernetes, a pod does not fail to schedule only because its ResourceClaims are
        // still to be generated.
        let gated = pod.gated || pod.device_claims.iter().any(|used| used.claim.is_none());
        let entry = match self.entries.get_mut(&key) {
            Some(entry) if entry.pod.uid == pod.uid => entry,
            _ => {
                self.insert_gated(pod, now);
                if !gated {
                    self.move_to(&key, QueueState::Active);
                }
                return;
            }
        };

        let may_fit_now = may_become_schedulable(&entry.pod, &pod);
        let state = entry.state;
        if state == QueueState::Active && entry.pod.priority != pod.priority {
            // The priority is part of the key in `active`, so take the pod out while it changes.
            self.move_to(&key, QueueState::Gated);
            if let Some(entry) = self.entries.get_mut(&key) {
                entry.pod = pod;
            }
            self.move_to(&key, QueueState::Active);
            return;
        }

        entry.pod = pod;
        match state {
            QueueState::Gated if !gated => {
                entry.attempts.queued_at = now;
                self.move_to(&key, QueueState::Active);
            }
            QueueState::Unschedulable(_) if may_fit_now => self.requeue(&key, now),
            _ => {}
        }
    }

    /// Adds a pod in the state `Gated`. It replaces an earlier pod with the same name.
    fn insert_gated(&mut self, pod: Arc<PodInfo>, now: MonotonicTime) {
        let key = pod.key.clone();
        self.remove(&key);

        self.arrival_count += 1;
        let entry = QueuedPodInfo {
            pod,
            arrival: self.arrival_count,
            failures: 0,
            attempts: SchedulingAttempts {
                count: 0,
                queued_at: now,
                started_at: now,
            },
            not_before: now,
            resolved_by: ClusterEvents::none(),
            state: QueueState::Gated,
        };
        self.entries.insert(key, entry);
        self.gated += 1;
    }

    /// Removes a pod, because it was deleted or has a node.
    pub fn remove(&mut self, key: &ObjectKey) {
        // Take the pod out of the set for its state. `InFlight` is the state that has no set.
        self.move_to(key, QueueState::InFlight);
        self.entries.remove(key);
    }

    /// Returns the next pod to schedule. Report its result with `bound`, `failed` or
    /// `unschedulable`.
    pub fn pop(&mut self, now: MonotonicTime) -> Option<Arc<PodInfo>> {
        self.requeue_due_pods(now);
        let (_, _, key) = self.active.first()?.clone();
        self.move_to(&key, QueueState::InFlight);

        let entry = self.entries.get_mut(&key)?;
        entry.attempts.count = entry.attempts.count.saturating_add(1);
        entry.attempts.started_at = now;
        Some(Arc::clone(&entry.pod))
    }

    /// Records that the pod fits on no node. It waits for one of the cluster changes in
    /// `resolved_by`.
    pub fn unschedulable(
        &mut self,
        key: &ObjectKey,
        uid: &str,
        resolved_by: ClusterEvents,
        now: MonotonicTime,
    ) {
        if let Some(entry) = self.in_flight_entry(key, uid) {
            entry.fail(resolved_by, now);
            self.awaited_events = self.awaited_events.with(resolved_by);
            self.move_to(key, QueueState::Unschedulable(now));
        }
    }

    /// Records that binding the pod failed. It is retried after a backoff.
    pub fn failed(&mut self, key: &ObjectKey, uid: &str, now: MonotonicTime) {
        if let Some(entry) = self.in_flight_entry(key, uid) {
            entry.fail(ClusterEvents::all(), now);
            self.move_to(key, QueueState::Backoff);
        }
    }

    /// Records that the pod was bound.
    pub fn bound(&mut self, key: &ObjectKey, uid: &str) {
        if self.in_flight_entry(key, uid).is_some() {
            self.remove(key);
        }
    }

    /// Requeues the unschedulable pods that wait for one of these changes, and for which `hint`
    /// returns `true`.
    pub fn move_to_active_or_backoff(
        &mut self,
        changes: ClusterEvents,
        now: MonotonicTime,
        mut hint: impl FnMut(&PodInfo, ClusterEvents) -> bool,
    ) {
        if !self.awaited_events.intersects(changes) {
            return;
        }

        // Rebuild `awaited_events` from the pods that stay unschedulable.
        self.awaited_events = ClusterEvents::none();
        let mut requeued = Vec::new();
        for (_, key) in &self.unschedulable {
            let Some(entry) = self.entries.get_mut(key) else {
                continue;
            };
            if entry.resolved_by.intersects(changes) {
                let waits_for_first_node = entry.resolved_by.intersects(ClusterEvents::FIRST_NODE);
                if waits_for_first_node || hint(&entry.pod, entry.resolved_by) {
                    requeued.push(key.clone());
                    continue;
                }
                // The pod may now fail for a different reason, so any change of a node can help it.
                entry.resolved_by = entry.resolved_by.with(ClusterEvents::SINGLE_NODE);
            }
            self.awaited_events = self.awaited_events.with(entry.resolved_by);
        }

        for key in requeued {
            self.requeue(&key, now);
        }
    }

    /// Returns when the next waiting pod must be requeued.
    pub fn poll_timeout(&self) -> Option<MonotonicTime> {
        let backoff = self.backoff.first().map(|(at, _)| *at);
        let periodic_retry = self
            .unschedulable
            .first()
            .map(|(since, _)| since.saturating_add(MAX_UNSCHEDULABLE_DURATION));
        [backoff, periodic_retry].into_iter().flatten().min()
    }

    /// Returns the number of active pods, pods in backoff, and unschedulable pods.
    pub fn depths(&self) -> (usize, usize, usize) {
        (
            self.active.len(),
            self.backoff.len(),
            self.unschedulable.len(),
        )
    }

    /// Returns the number of pods with scheduling gates.
    pub fn gated_count(&self) -> usize {
        self.gated
    }

    /// Returns the attempts of a pod in the queue.
    pub fn attempts(&self, key: &ObjectKey) -> Option<SchedulingAttempts> {
        self.entries.get(key).map(|entry| entry.attempts)
    }

    /// Returns whether there are active pods.
    pub fn has_ready(&self) -> bool {
        !self.active.is_empty()
    }

    fn in_flight_entry(&mut self, key: &ObjectKey, uid: &str) -> Option<&mut QueuedPodInfo> {
        self.entries
            .get_mut(key)
            .filter(|entry| entry.state == QueueState::InFlight && entry.pod.uid == uid)
    }

    /// Requeues the pods whose waiting time has ended.
    fn requeue_due_pods(&mut self, now: MonotonicTime) {
        while let Some((not_before, key)) = self.backoff.first()
            && *not_before <= now
        {
            let key = key.clone();
            self.move_to(&key, QueueState::Active);
        }

        while let Some((since, key)) = self.unschedulable.first()
            && since.saturating_add(MAX_UNSCHEDULABLE_DURATION) <= now
        {
            let key = key.clone();
            self.requeue(&key, now);
        }
    }

    fn requeue(&mut self, key: &ObjectKey, now: MonotonicTime) {
        let Some(entry) = self.entries.get(key) else {
            return;
        };
        let state = if entry.not_before <= now {
            QueueState::Active
        } else {
            QueueState::Backoff
        };
        self.move_to(key, state);
    }

    /// Changes the state of a pod, and moves it to the set for that state.
    fn move_to(&mut self, key: &ObjectKey, state: QueueState) {
        let Some(entry) = self.entries.get_mut(key) else {
            return;
        };
        let active_key = (Reverse(entry.pod.priority), entry.arrival, key.clone());

        match entry.state {
            QueueState::Active => {
                self.active.remove(&active_key);
            }
            QueueState::Backoff => {
                self.backoff.remove(&(entry.not_before, key.clone()));
            }
            QueueState::Unschedulable(since) => {
                self.unschedulable.remove(&(since, key.clone()));
            }
            QueueState::Gated => self.gated -= 1,
            QueueState::InFlight => {}
        }

        entry.state = state;
        match state {
            QueueState::Active => {
                self.active.insert(active_key);
            }
            QueueState::Backoff => {
                self.backoff.insert((entry.not_before, key.clone()));
            }
            QueueState::Unschedulable(since) => {
                self.unschedulable.insert((since, key.clone()));
            }
            QueueState::Gated => self.gated += 1,
            QueueState::InFlight => {}
        }
    }
}

// === impl QueuedPodInfo ===

impl QueuedPodInfo {
    fn fail(&mut self, resolved_by: ClusterEvents, now: MonotonicTime) {
        self.resolved_by = resolved_by;
        let delay = exponential(INITIAL_BACKOFF, MAX_BACKOFF, self.failures);
        self.failures = self.failures.saturating_add(1);
        self.not_before = now.saturating_add(delay);
    }
}

/// Returns whether an update can make a pod schedulable. Its status and most of its metadata do not
/// matter.
fn may_become_schedulable(old: &PodInfo, new: &PodInfo) -> bool {
    old.labels != new.labels
        || old.equivalence_class.id != new.equivalence_class.id
        || old.requests != new.requests
        || old.ports != new.ports
        || old.lan_parents != new.lan_parents
        || old.lan_addresses != new.lan_addresses
        || old.device_claims != new.device_claims
}

#[cfg(test)]
mod tests;
