//! Simulated scheduler: runs `scheduler-core` with informers, and binds the pods.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use api_typed::object::{Object, ObjectKey};
use apiserver_core::User;
use client_core::clock::MonotonicTime;
use client_core::error::ClientError;
use client_core::object::{ObjectRef, RestMapping};
use client_core::reflector::CacheChange;
use client_core::writes::PatchType;
use futures::future::select;
use http::Method;
use k8s_openapi::api::core::v1::{Namespace, Node, Pod};
use scheduler_core::binding::{BindAttempt, BindOutcome};
use scheduler_core::{
    ClusterEvents, NodeEvent, PodInfo, ScheduleResult, SchedulerCache, SchedulingQueue, StorageChange,
    StorageObject, VolumePatch, VolumeWaitResult,
};
use serde_json::{Value, json};

use crate::api_client::ApiClient;
use crate::checkers::watch::Selection;
use crate::clock::Clock;
use crate::event_loop::{MS, Notify, ProcessId, SECOND, Sim, Time};
use crate::informer::{Informer, InformerConfig};

const NAME: &str = "default-scheduler";
/// Maximum number of concurrent bind requests.
const IN_FLIGHT: usize = 16;

/// Simulated scheduler.
pub struct SimScheduler {
    sim: Sim,
    clock: Rc<Clock>,
    client: ApiClient,
    process_id: ProcessId,
    cluster: RefCell<SchedulerCache>,
    queue: RefCell<SchedulingQueue>,
    changed: Rc<Notify>,
    in_flight: Cell<usize>,
    pending: Cell<usize>,
    caches: RefCell<Vec<Box<dyn Fn()>>>,
}

/// Starts the scheduler in a process. `caches` is the client for the informers.
pub fn start(caches: &ApiClient, clock: &Rc<Clock>, process_id: ProcessId) -> Rc<SimScheduler> {
    let sim = caches.cluster.sim.clone();
    let scheduler = Rc::new(SimScheduler {
        sim: sim.clone(),
        clock: clock.clone(),
        client: caches.acting_as(User::authenticated("system:kube-scheduler", &[])),
        process_id,
        cluster: RefCell::new(SchedulerCache::new()),
        queue: RefCell::new(SchedulingQueue::new()),
        changed: Rc::default(),
        in_flight: Cell::new(0),
        pending: Cell::new(0),
        caches: RefCell::default(),
    });
    start_informer(&scheduler, caches, SimScheduler::node);
    start_informer(&scheduler, caches, SimScheduler::namespace);
    start_informer(&scheduler, caches, SimScheduler::pod);
    start_informer(&scheduler, caches, |it, change| it.storage(change, StorageObject::Claim));
    start_informer(&scheduler, caches, |it, change| it.storage(change, StorageObject::Volume));
    start_informer(&scheduler, caches, |it, change| it.storage(change, StorageObject::Class));
    sim.spawn(process_id, run(scheduler.clone()));
    scheduler
}

fn start_informer<K>(
    scheduler: &Rc<SimScheduler>,
    caches: &ApiClient,
    take: fn(&SimScheduler, CacheChange<K>),
) where
    K: api_typed::object::TypedObject,
{
    let source = InformerConfig {
        client: caches.clone(),
        clock: scheduler.clock.clone(),
        resource: RestMapping::of::<K>(),
        selection: Selection::All,
        partial: false,
    };
    let cache = Informer::<K>::new(source);
    scheduler.pending.set(scheduler.pending.get() + 1);
    let checked = cache.clone();
    scheduler.caches.borrow_mut().push(Box::new(move || checked.check()));
    let changed = {
        let scheduler = scheduler.clone();
        move |change: CacheChange<K>| {
            if matches!(change, CacheChange::Synced) {
                scheduler.pending.set(scheduler.pending.get().saturating_sub(1));
            }
            take(&scheduler, change);
            scheduler.changed.notify_all();
        }
    };
    scheduler.sim.spawn(scheduler.process_id, cache.run(changed));
}

async fn run(scheduler: Rc<SimScheduler>) {
    loop {
        if scheduler.pending.get() == 0 {
            scheduler.end_volume_waits();
            scheduler.schedule_pods();
        }
        // At the maximum of bind requests, wait for one to finish.
        let timeout =
            scheduler.queue.borrow().poll_timeout().filter(|_| scheduler.in_flight.get() < IN_FLIGHT);
        let timeout = timeout.into_iter().chain(scheduler.cluster.borrow().volume_wait_timeout()).min();
        let wait = timeout
            .map_or(3600 * SECOND, |at| at.saturating_sub(scheduler.monotonic_now()).as_micros() as Time);
        let changed = std::pin::pin!(scheduler.changed.wait());
        select(changed, scheduler.sim.sleep(wait.max(MS))).await;
    }
}

// === impl SimScheduler ===

impl SimScheduler {
    /// Checks that all informers have the correct state.
    pub fn check(&self) {
        self.caches.borrow().iter().for_each(|check| check());
    }

    fn monotonic_now(&self) -> MonotonicTime {
        self.clock.now().moment
    }

    fn node(&self, change: CacheChange<Node>) {
        let NodeEvent { node, changes } = match change {
            CacheChange::Applied { new, .. } => self.cluster.borrow_mut().set_node(&new),
            CacheChange::Deleted { last } => self.cluster.borrow_mut().remove_node(last.name()),
            CacheChange::Synced | CacheChange::Relisted { .. } => return,
        };
        let cluster = self.cluster.borrow();
        self.queue.borrow_mut().move_to_active_or_backoff(
            changes,
            self.monotonic_now(),
            |pod, resolved_by| cluster.queueing_hint(&node, pod, resolved_by),
        );
    }

    fn namespace(&self, change: CacheChange<Namespace>) {
        let mut cluster = self.cluster.borrow_mut();
        let changes = match change {
            CacheChange::Applied { new, .. } => {
                cluster.set_namespace(new.name(), new.metadata.labels.clone().unwrap_or_default())
            }
            CacheChange::Deleted { last } => {
                cluster.remove_namespace(last.name());
                ClusterEvents::none()
            }
            CacheChange::Synced | CacheChange::Relisted { .. } => ClusterEvents::none(),
        };
        self.queue.borrow_mut().move_to_active_or_backoff(changes, self.monotonic_now(), |_, _| true);
    }

    fn pod(&self, change: CacheChange<Pod>) {
        let now = self.monotonic_now();
        let (changes, node) = match change {
            CacheChange::Synced | CacheChange::Relisted { .. } => return,
            CacheChange::Deleted { last } => {
                let key = last.key();
                self.queue.borrow_mut().remove(&key);
                let mut cluster = self.cluster.borrow_mut();
                let node = cluster.node_of(&key).cloned();
                (cluster.remove_pod(&key), node)
            }
            CacheChange::Applied { new, .. } => {
                let info = self.cluster.borrow_mut().pod_info(&new);
                let needs_node = info.node.is_none() && !info.terminating && !info.finished;
                if needs_node && info.scheduler == NAME {
                    self.queue.borrow_mut().set(Arc::clone(&info), now);
                } else {
                    self.queue.borrow_mut().remove(&info.key);
                }
                let mut cluster = self.cluster.borrow_mut();
                let node = cluster.node_of(&info.key).cloned();
                (cluster.set_pod(info), node)
            }
        };
        self.wake_for_pod(changes, node.as_deref(), now);
    }

    fn storage<K>(&self, change: CacheChange<K>, variant: fn(Arc<K>) -> StorageObject) {
        let Some(change) = StorageChange::of(change, variant) else { return };
        self.cluster.borrow_mut().apply_storage(&change);
        let mut queue = self.queue.borrow_mut();
        queue.move_to_active_or_backoff(ClusterEvents::STORAGE, self.monotonic_now(), |pod, _| {
            change.may_help(pod)
        });
    }

    fn end_volume_waits(self: &Rc<Self>) {
        let ended = self.cluster.borrow_mut().poll_volume_waits(self.monotonic_now());
        for VolumeWaitResult { pod, node, result } in ended {
            if result.is_ok() { self.start_binding(pod, node) } else { self.retry(&pod, &node) }
        }
    }

    fn start_binding(self: &Rc<Self>, pod: Arc<PodInfo>, node: Arc<str>) {
        self.in_flight.set(self.in_flight.get() + 1);
        self.sim.spawn(self.process_id, bind(self.clone(), pod, node));
    }

    /// Frees the node of an assumed pod that was not bound, and returns the pod to the queue.
    fn retry(&self, pod: &PodInfo, node: &str) {
        let now = self.monotonic_now();
        let changes = self.cluster.borrow_mut().forget(&pod.key, &pod.uid);
        self.wake_for_pod(changes, Some(node), now);
        self.queue.borrow_mut().failed(&pod.key, &pod.uid, now);
    }

    fn wake_for_pod(&self, changes: ClusterEvents, node: Option<&str>, now: MonotonicTime) {
        let cluster = self.cluster.borrow();
        self.queue.borrow_mut().move_to_active_or_backoff(changes, now, |pod, resolved_by| {
            node.is_none_or(|node| cluster.queueing_hint(node, pod, resolved_by))
        });
    }

    fn schedule_pods(self: &Rc<Self>) {
        while self.in_flight.get() < IN_FLIGHT {
            let Some(pod) = self.queue.borrow_mut().pop(self.monotonic_now()) else { return };
            let (decision, report) = self.sim.rng(|rng| self.cluster.borrow_mut().schedule(&pod, rng));
            match decision {
                ScheduleResult::Bind { node } => {
                    self.cluster.borrow_mut().assume(&pod, &node);
                    let patches = self.cluster.borrow_mut().assume_volumes(&pod, &node, self.monotonic_now());
                    let Some(patches) = patches else {
                        self.start_binding(pod, node);
                        continue;
                    };
                    for patch in patches {
                        self.sim.spawn(self.process_id, send_volume_patch(self.clone(), patch));
                    }
                }
                ScheduleResult::Unschedulable => {
                    let now = self.monotonic_now();
                    self.queue.borrow_mut().unschedulable(&pod.key, &pod.uid, report.resolved_by(), now);
                    let task = set_condition(self.clone(), pod, report.message());
                    self.sim.spawn(self.process_id, task);
                }
            }
        }
    }
}

async fn bind(scheduler: Rc<SimScheduler>, pod: Arc<PodInfo>, node: Arc<str>) {
    let target = ObjectRef::of::<Pod>(pod.key.clone()).path(Some("binding"));
    let binding = json!({
        "apiVersion": "v1",
        "kind": "Binding",
        "metadata": {"namespace": &*pod.key.namespace, "name": &*pod.key.name, "uid": &*pod.uid},
        "target": {"apiVersion": "v1", "kind": "Node", "name": &*node},
    });
    let result = send(&scheduler, &pod, &node, &target, &binding).await;
    scheduler.in_flight.set(scheduler.in_flight.get().saturating_sub(1));
    match result {
        Ok(()) => scheduler.queue.borrow_mut().bound(&pod.key, &pod.uid),
        Err(_) => scheduler.retry(&pod, &node),
    }
    scheduler.changed.notify_all();
}

async fn send_volume_patch(scheduler: Rc<SimScheduler>, patch: VolumePatch) {
    let path = patch.target.path(None);
    if scheduler.client.patch(&path, PatchType::Merge.content_type(), &patch.body).await.is_err() {
        scheduler.cluster.borrow_mut().forget_volume_patch(&patch);
        scheduler.wake_for_pod(ClusterEvents::STORAGE, None, scheduler.monotonic_now());
        scheduler.changed.notify_all();
    }
}

/// Sends a binding. Retries until it is certain whether the pod is bound.
async fn send(
    scheduler: &SimScheduler,
    pod: &PodInfo,
    node: &str,
    target: &str,
    document: &Value,
) -> Result<(), ClientError> {
    let mut binding = BindAttempt::new(&pod.uid, node);
    loop {
        let Err(error) = scheduler.client.send_object(Method::POST, target, document).await else {
            return Ok(());
        };
        let mut next = binding.failed(&error);
        if next == BindOutcome::Read {
            let found = scheduler.client.get(&ObjectRef::of::<Pod>(pod.key.clone()).path(None)).await;
            let found =
                found.and_then(|found| serde_json::from_value::<Pod>(found).map_err(ClientError::Decode));
            next = binding.read(found.as_ref());
        }
        match next {
            BindOutcome::Bound => return Ok(()),
            BindOutcome::Read | BindOutcome::Fail => return Err(error),
            BindOutcome::RetryAfter(pause) => scheduler.sim.sleep(pause.as_micros() as Time).await,
        }
    }
}

/// Sets the pod's PodScheduled condition with the reason why no node fits.
async fn set_condition(scheduler: Rc<SimScheduler>, pod: Arc<PodInfo>, message: String) {
    let condition =
        json!({"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": message});
    let body = json!({"metadata": {"uid": &*pod.uid}, "status": {"conditions": [condition]}});
    let target = ObjectRef::of::<Pod>(ObjectKey::clone(&pod.key)).path(Some("status"));
    // If this fails, the next scheduling attempt sets it again.
    let _ = scheduler.client.patch(&target, PatchType::Strategic.content_type(), &body).await;
}
