//! Scheduler of a simulation: runs the state machine of `scheduler-core`, and executes each of its requests at once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_typed::object::{Object as _, ObjectKey};
use client_core::clock::MonotonicTime;
use client_core::error::ClientError;
use client_core::reflector::CacheChange;
use client_core::writes::ApiWrite;
use k8s_openapi::api::core::v1::Pod;
use scheduler_core::state_machine::{
    DEFAULT_SCHEDULER_NAME, RequestResult, Scheduler, SchedulerAction, SchedulerEvent,
    VictimDeletion,
};
use scheduler_core::{StorageChange, StorageObject};

use super::api_server::{ApiServer, Request};
use super::informers::{Decoded, downcast};

/// Number of nodes whose filters count as one unit of work.
const NODES_PER_WORK: usize = 100;

/// Default scheduler, the only one that is simulated.
pub(super) struct SimulatedScheduler {
    core: Scheduler,
    /// UIDs of the preempted pods.
    pub preempted: BTreeSet<String>,
}

// === impl SimulatedScheduler ===

impl SimulatedScheduler {
    pub fn new() -> Self {
        Self {
            core: Scheduler::new(DEFAULT_SCHEDULER_NAME, usize::MAX),
            preempted: BTreeSet::new(),
        }
    }

    /// Handles a change of an object of any kind.
    pub fn observe(&mut self, object: &Decoded, is_deleted: bool, now: MonotonicTime) {
        if let Some(pod) = object.downcast_ref::<Pod>() {
            if is_deleted {
                self.core
                    .handle_event(SchedulerEvent::PodDeleted(&pod.key()), now);
            } else {
                self.core.handle_event(SchedulerEvent::PodApplied(pod), now);
            }
        } else if let Some(event) = other_event(object, is_deleted) {
            self.core.handle_event(event, now);
        }
    }

    /// Starts scheduling, after all existing objects were observed.
    pub fn synced(&mut self, now: MonotonicTime) {
        self.core.handle_event(SchedulerEvent::Synced, now);
    }

    /// Returns when there is work again.
    pub fn poll_timeout(&self) -> Option<MonotonicTime> {
        self.core.poll_timeout()
    }

    /// Binds the pods whose volumes are ready, and schedules one pod. Returns whether there was anything to do.
    pub fn step(&mut self, api: &mut ApiServer<'_>, pods: &BTreeMap<ObjectKey, Arc<Pod>>) -> bool {
        self.core.handle_timeout(api.now.moment);

        let mut has_worked = self.core.schedule_one(api.now, &mut api.rng);
        if has_worked {
            api.work += 1 + self.core.node_count() / NODES_PER_WORK;
        }

        while let Some(action) = self.core.poll_action() {
            has_worked = true;
            if let Some(result) = self.execute(action, api, pods) {
                self.core
                    .handle_event(SchedulerEvent::Finished(result), api.now.moment);
            }
        }
        has_worked
    }

    /// Executes an action. Returns its result if it has one.
    fn execute(
        &mut self,
        action: SchedulerAction,
        api: &mut ApiServer<'_>,
        pods: &BTreeMap<ObjectKey, Arc<Pod>>,
    ) -> Option<RequestResult> {
        match action {
            SchedulerAction::Bind(request) => {
                let result = send(api, request.write());
                Some(RequestResult::Bind(request, result))
            }
            SchedulerAction::PatchVolume(request) => {
                let result = send(api, request.write());
                Some(RequestResult::Volume(request, result))
            }
            SchedulerAction::DeleteVictim(deletion) => {
                let VictimDeletion { victim, writes, .. } = *deletion;
                if writes.into_iter().all(|write| send(api, write).is_ok()) {
                    self.preempted.insert(victim.uid.clone());
                }
                None
            }
            SchedulerAction::UpdateStatus(update) => {
                let write = update.write(pods.get(&update.pod.key)?, api.now)?;
                // If this fails, the next attempt repeats it.
                let _ = send(api, write);
                None
            }
            // The caller need not be allowed to list devices. `Cluster::check_devices` reports the pods that wait for them.
            SchedulerAction::ReserveClaims(request) => Some(RequestResult::Claims(
                request,
                Err("devices are not simulated".into()),
            )),
            SchedulerAction::WatchDevices
            | SchedulerAction::DeleteStaleClaims { .. }
            | SchedulerAction::DeallocateClaims { .. }
            | SchedulerAction::RecordEvent(_)
            | SchedulerAction::RecordAttempt { .. }
            | SchedulerAction::RecordPreemption { .. } => None,
        }
    }
}

fn send(api: &mut ApiServer<'_>, write: ApiWrite) -> Result<(), ClientError> {
    Request::of(write).map_or(Ok(()), |request| api.try_send_as_system(request))
}

/// Returns the event for an object that is no pod; `None` if the scheduler does not watch its kind.
fn other_event(object: &Decoded, is_deleted: bool) -> Option<SchedulerEvent<'static>> {
    if let Some(node) = downcast(object) {
        Some(SchedulerEvent::Node(change(node, is_deleted)))
    } else if let Some(namespace) = downcast(object) {
        Some(SchedulerEvent::Namespace(change(namespace, is_deleted)))
    } else if let Some(budget) = downcast(object) {
        Some(SchedulerEvent::Budget(change(budget, is_deleted)))
    } else {
        storage_object(object)
            .map(|object| SchedulerEvent::Storage(StorageChange { object, is_deleted }))
    }
}

fn change<K>(object: Arc<K>, is_deleted: bool) -> CacheChange<K> {
    if is_deleted {
        CacheChange::Deleted { last: object }
    } else {
        CacheChange::Applied {
            new: object,
            old: None,
        }
    }
}

fn storage_object(object: &Decoded) -> Option<StorageObject> {
    downcast(object)
        .map(StorageObject::Claim)
        .or_else(|| downcast(object).map(StorageObject::Volume))
        .or_else(|| downcast(object).map(StorageObject::Class))
        .or_else(|| downcast(object).map(StorageObject::Driver))
        .or_else(|| downcast(object).map(StorageObject::CsiNode))
        .or_else(|| downcast(object).map(StorageObject::Capacity))
        .or_else(|| downcast(object).map(StorageObject::Attachment))
}
