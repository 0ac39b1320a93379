//! Simulated scheduler: runs the state machine of `scheduler-core` with informers, and sends its requests.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use api_typed::object::{Object as _, ObjectKey, TypedObject};
use apiserver_core::User;
use client_core::clock::MonotonicTime;
use client_core::error::ClientError;
use client_core::object::{ObjectRef, RestMapping};
use client_core::reflector::CacheChange;
use futures::future::select;
use k8s_openapi::api::core::v1::{Node, Pod};
use scheduler_core::binding::{BindOutcome, BindProgress};
use scheduler_core::preemption::Preemption;
use scheduler_core::state_machine::{
    BindRequest, DEFAULT_SCHEDULER_NAME, RequestResult, Scheduler, SchedulerAction, SchedulerEvent,
    StatusUpdate, VictimDeletion, VolumeRequest,
};
use scheduler_core::{PodInfo, StorageChange, StorageObject};

use crate::api_client::ApiClient;
use crate::checkers::watch::Selection;
use crate::clock::Clock;
use crate::event_loop::{MS, Notify, ProcessId, SECOND, Sim, Time};
use crate::informer::{Informer, InformerConfig};

/// Maximum number of concurrent bind requests.
const MAX_IN_FLIGHT: usize = 16;

/// Simulated scheduler.
pub struct SimScheduler {
    sim: Sim,
    clock: Rc<Clock>,
    client: ApiClient,
    process_id: ProcessId,
    core: RefCell<Scheduler>,
    pods: Rc<Informer<Pod>>,
    nodes: Rc<Informer<Node>>,
    changed: Rc<Notify>,
    /// Number of informers whose first list is not complete.
    unsynced: Cell<usize>,
    cache_checks: RefCell<Vec<Box<dyn Fn()>>>,
}

/// Starts the scheduler in a process. `caches` is the client for the informers.
pub fn start(caches: &ApiClient, clock: &Rc<Clock>, process_id: ProcessId) -> Rc<SimScheduler> {
    let sim = caches.cluster.sim.clone();
    let scheduler = Rc::new(SimScheduler {
        sim: sim.clone(),
        clock: clock.clone(),
        client: caches.acting_as(User::authenticated("system:kube-scheduler", &[])),
        process_id,
        core: RefCell::new(Scheduler::new(DEFAULT_SCHEDULER_NAME, MAX_IN_FLIGHT)),
        pods: informer(caches, clock),
        nodes: informer(caches, clock),
        changed: Rc::default(),
        unsynced: Cell::new(0),
        cache_checks: RefCell::default(),
    });

    scheduler.watch(scheduler.pods.clone(), SimScheduler::handle_pod);
    scheduler.watch(scheduler.nodes.clone(), |it, change| {
        it.handle(SchedulerEvent::Node(change))
    });
    scheduler.watch(informer(caches, clock), |it, change| {
        it.handle(SchedulerEvent::Namespace(change))
    });
    scheduler.watch(informer(caches, clock), |it, change| {
        it.handle(SchedulerEvent::Budget(change))
    });
    scheduler.watch(informer(caches, clock), |it, change| {
        it.handle_storage(change, StorageObject::Claim)
    });
    scheduler.watch(informer(caches, clock), |it, change| {
        it.handle_storage(change, StorageObject::Volume)
    });
    scheduler.watch(informer(caches, clock), |it, change| {
        it.handle_storage(change, StorageObject::Class)
    });

    sim.spawn(process_id, scheduler.clone().run());
    scheduler
}

fn informer<K: TypedObject>(caches: &ApiClient, clock: &Rc<Clock>) -> Rc<Informer<K>> {
    Informer::new(InformerConfig {
        client: caches.clone(),
        clock: clock.clone(),
        resource: RestMapping::of::<K>(),
        selection: Selection::All,
        partial: false,
    })
}

// === impl SimScheduler ===

impl SimScheduler {
    /// Checks that all informers have the correct state.
    pub fn check(&self) {
        self.cache_checks.borrow().iter().for_each(|check| check());
    }

    /// Runs an informer, and passes its changes to `handle`.
    fn watch<K: TypedObject>(
        self: &Rc<Self>,
        informer: Rc<Informer<K>>,
        handle: fn(&Self, CacheChange<K>),
    ) {
        let checked = informer.clone();
        self.cache_checks
            .borrow_mut()
            .push(Box::new(move || checked.check()));
        self.unsynced.set(self.unsynced.get() + 1);

        let scheduler = self.clone();
        let changed = move |change: CacheChange<K>| match change {
            CacheChange::Synced => scheduler.informer_synced(),
            change => handle(&scheduler, change),
        };
        self.sim.spawn(self.process_id, informer.run(changed));
    }

    fn informer_synced(&self) {
        self.unsynced.set(self.unsynced.get() - 1);
        if self.unsynced.get() == 0 {
            self.handle(SchedulerEvent::Synced);
        }
    }

    fn handle_pod(&self, change: CacheChange<Pod>) {
        match change {
            CacheChange::Applied { new, .. } => self.handle(SchedulerEvent::PodApplied(&new)),
            CacheChange::Deleted { last } => self.handle(SchedulerEvent::PodDeleted(&last.key())),
            CacheChange::Synced | CacheChange::Relisted { .. } => {}
        }
    }

    fn handle_storage<K>(&self, change: CacheChange<K>, variant: fn(Arc<K>) -> StorageObject) {
        if let Some(change) = StorageChange::from_cache_change(change, variant) {
            self.handle(SchedulerEvent::Storage(change));
        }
    }

    fn handle(&self, event: SchedulerEvent<'_>) {
        self.core
            .borrow_mut()
            .handle_event(event, self.clock.now().moment);
        self.changed.notify_all();
    }

    async fn run(self: Rc<Self>) {
        loop {
            let timeout = self.step();

            let now = self.clock.now().moment;
            let wait = timeout.map_or(3600 * SECOND, |at| {
                at.saturating_sub(now).as_micros() as Time
            });
            select(
                std::pin::pin!(self.changed.wait()),
                self.sim.sleep(wait.max(MS)),
            )
            .await;
        }
    }

    /// Schedules as many pods as possible, and starts all actions. Returns the next timeout.
    fn step(self: &Rc<Self>) -> Option<MonotonicTime> {
        let now = self.clock.now();
        let mut core = self.core.borrow_mut();
        core.handle_timeout(now.moment);
        while self.sim.rng(|rng| core.schedule_one(now, rng)) {}

        while let Some(action) = core.poll_action() {
            self.execute(action);
        }
        core.poll_timeout()
    }

    fn execute(self: &Rc<Self>, action: SchedulerAction) {
        match action {
            SchedulerAction::Bind(request) => {
                self.client
                    .cluster
                    .checkers
                    .preemptions
                    .selected(&request.pod.uid, &request.node);
                self.sim.spawn(self.process_id, self.clone().bind(request));
            }
            SchedulerAction::PatchVolume(request) => {
                self.sim
                    .spawn(self.process_id, self.clone().patch_volume(request));
            }
            SchedulerAction::DeleteVictim(deletion) => {
                self.sim
                    .spawn(self.process_id, self.clone().delete_victim(deletion));
            }
            SchedulerAction::UpdateStatus(update) => {
                self.sim
                    .spawn(self.process_id, self.clone().update_status(update));
            }
            SchedulerAction::RecordPreemption {
                preemptor,
                preemption: Some(preemption),
            } => {
                self.check_preemption(&preemptor, &preemption);
            }
            SchedulerAction::RecordPreemption {
                preemption: None, ..
            }
            | SchedulerAction::RecordAttempt { .. }
            | SchedulerAction::RecordEvent(_) => {}
            SchedulerAction::WatchDevices
            | SchedulerAction::ReserveClaims(_)
            | SchedulerAction::DeleteStaleClaims { .. }
            | SchedulerAction::DeallocateClaims { .. } => {
                self.sim.report_violation(
                    "converges",
                    format!("no pod has devices, but there is {action:?}"),
                );
            }
        }
    }

    /// Passes a decision to the checker, with the objects on which it is based.
    fn check_preemption(&self, preemptor: &PodInfo, preemption: &Preemption) {
        let (_, keys) = self.pods.contents();
        let pods: Vec<Arc<Pod>> = keys
            .iter()
            .filter_map(|(key, _)| self.pods.find(key))
            .collect();
        let node = self.nodes.find(&ObjectKey::new("", &*preemption.node));

        self.client.cluster.checkers.preemptions.decided(
            preemptor,
            preemption,
            node.as_deref(),
            &pods,
        );
    }

    async fn bind(self: Rc<Self>, request: BindRequest) {
        let result = self.bind_until_certain(&request).await;
        self.handle(SchedulerEvent::Finished(RequestResult::Bind(
            request, result,
        )));
    }

    /// Sends a binding. Retries until it is certain whether the pod is bound.
    async fn bind_until_certain(&self, request: &BindRequest) -> Result<(), ClientError> {
        let mut progress = BindProgress::new(&request.pod.uid, &request.node);
        loop {
            let Err(error) = self.client.write(request.write()).await else {
                return Ok(());
            };

            let mut next = progress.failed(&error);
            if next == BindOutcome::Read {
                next = progress.on_pod_read(self.read_pod(&request.pod.key).await.as_ref());
            }

            match next {
                BindOutcome::Bound => return Ok(()),
                BindOutcome::Read | BindOutcome::Fail => return Err(error),
                BindOutcome::RetryAfter(delay) => self.sim.sleep(delay.as_micros() as Time).await,
            }
        }
    }

    async fn patch_volume(self: Rc<Self>, request: Box<VolumeRequest>) {
        let result = self.client.write(request.write()).await.map(drop);
        self.handle(SchedulerEvent::Finished(RequestResult::Volume(
            request, result,
        )));
    }

    /// Deletes a preempted pod. If this fails, the next attempt repeats it.
    async fn delete_victim(self: Rc<Self>, deletion: Box<VictimDeletion>) {
        for write in deletion.writes {
            if self.client.write(write).await.is_err() {
                return;
            }
        }
        self.sim.count_preemption();
    }

    /// Sets the status of an unschedulable pod. If this fails, the next attempt repeats it.
    async fn update_status(self: Rc<Self>, mut update: StatusUpdate) {
        let mut current = self.pods.find(&update.pod.key);
        while let Some(write) = current.and_then(|pod| update.write(&pod, self.clock.now())) {
            let Err(error) = self.client.write(write).await else {
                return;
            };
            if !update.should_retry(&error) {
                return;
            }

            let Ok(pod) = self.read_pod(&update.pod.key).await else {
                return;
            };
            current = Some(Arc::new(pod));
        }
    }

    async fn read_pod(&self, key: &ObjectKey) -> Result<Pod, ClientError> {
        let pod = self
            .client
            .get(&ObjectRef::of::<Pod>(key.clone()).path(None))
            .await?;
        serde_json::from_value(pod).map_err(ClientError::Decode)
    }
}
