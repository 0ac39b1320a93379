//! State machine of the scheduler. Production, `orlop plan` and the simulator run it, and only add
//! their I/O.
//!
//! The caller repeats these steps:
//!
//! 1. Pass changes of objects and results of requests to [`Scheduler::handle_event`].
//! 2. Call [`Scheduler::handle_timeout`].
//! 3. Call [`Scheduler::schedule_one`] until it returns false, or until it is time to look for
//!    events again.
//! 4. Unless [`Scheduler::can_schedule`], wait for an event or for [`Scheduler::poll_timeout`].
//!
//! Each step can add actions, which [`Scheduler::poll_action`] returns.

mod action;
mod binding_cycle;
mod event;
mod object_changes;
mod scheduling_cycle;
mod status_update;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use api_typed::object::ObjectKey;
use client_core::clock::MonotonicTime;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use rand::RngCore;

pub use self::action::{
    AttemptResult, BindRequest, ClaimsRequest, PodEvent, SchedulerAction, VictimDeletion,
    VolumeRequest,
};
pub use self::event::{RequestResult, SchedulerEvent};
pub use self::status_update::StatusUpdate;
use crate::cache::SchedulerCache;
use crate::devices::DeviceEvent;
use crate::diagnosis::ClusterEvents;
use crate::queue::SchedulingQueue;
use crate::rebalancer::{RebalanceAction, Rebalancer, RebalancerInput};

/// Name of the scheduler for pods without a `schedulerName`.
pub const DEFAULT_SCHEDULER_NAME: &str = "default-scheduler";

/// Scheduler: its cache, its queue, and the number of its requests in flight.
#[derive(Debug, Default)]
pub struct Scheduler {
    name: String,
    cache: SchedulerCache,
    queue: SchedulingQueue,
    budgets: BTreeMap<ObjectKey, Arc<PodDisruptionBudget>>,
    is_synced: bool,
    watches_devices: bool,
    /// Number of actions whose [`RequestResult`] is outstanding.
    in_flight: usize,
    max_in_flight: usize,
    actions: VecDeque<SchedulerAction>,
}

// === impl Scheduler ===

impl Scheduler {
    /// Creates the scheduler for pods with this `schedulerName`. It takes no pod from the queue
    /// while `max_in_flight` requests have no result.
    pub fn new(name: &str, max_in_flight: usize) -> Self {
        Self {
            name: name.to_owned(),
            max_in_flight: max_in_flight.max(1),
            ..Self::default()
        }
    }

    /// Handles an event. It schedules no pod, so that a decision can be based on all events that
    /// have arrived.
    pub fn handle_event(&mut self, event: SchedulerEvent<'_>, now: MonotonicTime) {
        match event {
            SchedulerEvent::PodApplied(pod) => self.set_pod(pod, now),
            SchedulerEvent::PodDeleted(key) => self.remove_pod(key, now),
            SchedulerEvent::Node(change) => self.apply_node(change, now),
            SchedulerEvent::Namespace(change) => self.apply_namespace(change, now),
            SchedulerEvent::Budget(change) => self.apply_budget(change),
            SchedulerEvent::Storage(change) => self.apply_storage(&change, now),
            SchedulerEvent::Devices(change) => {
                let event = self.cache.apply_devices(&change);
                self.requeue_for_devices(&event, now);
            }
            SchedulerEvent::Synced => self.is_synced = true,
            SchedulerEvent::Usage {
                heartbeats,
                read_at,
            } => {
                self.cache.set_usage(heartbeats, read_at);
                self.cache.expire_usage(now);
            }
            SchedulerEvent::Finished(result) => self.finish_request(result, now),
        }
    }

    /// Ends the waits for volumes that are over, and drops stale measurements. It may be called at
    /// any time.
    pub fn handle_timeout(&mut self, now: MonotonicTime) {
        self.end_volume_waits(now);
        self.cache.expire_usage(now);
    }

    /// Returns the next action to execute.
    pub fn poll_action(&mut self) -> Option<SchedulerAction> {
        self.actions.pop_front()
    }

    /// Returns when to call [`Self::handle_timeout`] and [`Self::schedule_one`] if there is no
    /// event.
    pub fn poll_timeout(&self) -> Option<MonotonicTime> {
        let volume_timeout = self.cache.volume_wait_timeout();
        // At the limit of requests in flight, only a result lets the next pod start, so the queue
        // needs no timer.
        if !self.may_start_attempt() {
            return volume_timeout;
        }

        let timeouts = [self.queue.poll_timeout(), volume_timeout];
        timeouts.into_iter().flatten().min()
    }

    /// Whether [`Self::schedule_one`] has a pod to schedule, without waiting for an event or a
    /// timeout.
    pub fn can_schedule(&self) -> bool {
        self.queue.has_ready() && self.may_start_attempt()
    }

    /// Returns whether a pod is due for an attempt. Otherwise the caller need not send
    /// [`SchedulerEvent::Usage`].
    pub fn has_due_pods(&self, now: MonotonicTime) -> bool {
        self.queue.has_ready() || self.queue.poll_timeout().is_some_and(|at| at <= now)
    }

    /// Whether a [`RequestResult`] is outstanding.
    pub fn has_requests_in_flight(&self) -> bool {
        self.in_flight > 0
    }

    /// Returns the queue, for metrics.
    pub fn queue(&self) -> &SchedulingQueue {
        &self.queue
    }

    /// Returns the number of nodes.
    pub fn node_count(&self) -> usize {
        self.cache.node_count()
    }

    /// Runs one step of a rebalancer on the scheduler's cache.
    pub fn poll_rebalancer(
        &mut self,
        rebalancer: &mut Rebalancer,
        input: &RebalancerInput<'_>,
        mut rng: &mut dyn RngCore,
    ) -> Vec<RebalanceAction> {
        rebalancer.poll(&mut self.cache, input, &mut rng)
    }

    fn may_start_attempt(&self) -> bool {
        self.is_synced && self.in_flight < self.max_in_flight
    }

    /// Requeues the unschedulable pods that these changes may help. `node` is the only node that
    /// has changed, if known.
    fn requeue(&mut self, changes: ClusterEvents, node: Option<&str>, now: MonotonicTime) {
        let cache = &self.cache;
        self.queue
            .move_to_active_or_backoff(changes, now, |pod, resolved_by| {
                node.is_none_or(|node| cache.queueing_hint(node, pod, resolved_by))
            });
    }

    fn requeue_for_devices(&mut self, event: &DeviceEvent, now: MonotonicTime) {
        self.queue
            .move_to_active_or_backoff(ClusterEvents::DEVICES, now, |pod, _| event.may_help(pod));
    }
}

#[cfg(test)]
mod tests;
