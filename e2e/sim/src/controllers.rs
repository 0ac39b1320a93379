//! Simulated controller manager: runs the controllers of `controller-core` with informers, work queues and workers.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use api::registry::{ResourceRegistry, ResourceVerb};
use api_typed::app::App;
use api_typed::heartbeat::SILENCE_PATH;
use apiserver_core::User;
use bytes::Bytes;
use client_core::compact_meta::CompactMeta;
use client_core::error::ClientError;
use client_core::list_watch_codec::JSON;
use client_core::object::RestMapping;
use client_core::reflector::{AnyCacheChange, CacheChange, CacheObject, ObjectType};
use controller_core::framework::api_resources::ApiResources;
use controller_core::framework::attempt::{ApiCall, ApiRequest, Attempt};
use controller_core::framework::cache::{CachedKind, Key};
use controller_core::framework::heartbeats::{HeartbeatPoll, POLL_INTERVAL};
use controller_core::framework::manager::{CacheUpdate, ControllerIndex, ControllerManager};
use controller_core::framework::settings::{CidrSet, ControllerSettings};
use futures::StreamExt as _;
use futures::future::select;
use futures::stream::FuturesUnordered;

use crate::api_client::ApiClient;
use crate::checkers::watch::Selection;
use crate::clock::Clock;
use crate::event_loop::{MS, Notify, ProcessId, SECOND, Sim, Time};
use crate::informer::{Informer, InformerConfig};

/// Number of workers per controller.
const WORKERS: usize = 3;

/// Simulated controller manager.
pub struct SimControllerManager {
    /// Event loop.
    pub sim: Sim,
    /// Clocks of the process.
    pub clock: Rc<Clock>,
    manager: ControllerManager,
    /// What each controller needs to send requests, by [`ControllerIndex`].
    contexts: Vec<ControllerContext>,
    /// Number of informers that have not synced yet.
    pending: Cell<usize>,
    caches: RefCell<Vec<Box<dyn Fn()>>>,
}

struct ControllerContext {
    /// Notified when the controller has new keys.
    added: Rc<Notify>,
    /// Client with the controller's service account.
    client: ApiClient,
}

/// Starts all controllers in a process. `caches` is the client for the informers.
pub fn start(
    caches: &ApiClient,
    clock: &Rc<Clock>,
    process_id: ProcessId,
) -> Rc<SimControllerManager> {
    let sim = caches.cluster.sim.clone();
    let settings = ControllerSettings {
        cluster_cidrs: CidrSet::new("10.200.0.0/16", 24).into_iter().collect(),
        root_ca: "a certificate".into(),
        ..ControllerSettings::default()
    };
    let manager = controller_core::registry::manager(&settings);
    let users = manager
        .controllers()
        .iter()
        .map(|each| User::service_account("kube-system", each.name));
    let context = |user: User| ControllerContext {
        added: Rc::default(),
        client: caches.acting_as(user),
    };
    let manager = Rc::new(SimControllerManager {
        sim: sim.clone(),
        clock: clock.clone(),
        contexts: users.map(context).collect(),
        manager,
        pending: Cell::new(0),
        caches: RefCell::default(),
    });
    // A real controller manager gets the resources from API discovery.
    let mut served = ApiResources::default();
    let verbs = ["delete", "list", "watch"].map(str::to_owned);
    resources().for_each(|resource| served.add(resource, &verbs, true));
    let watchable = served.watchable.clone();
    manager.change(|cache| cache.set_api_resources(served));
    start_informers(&manager, &watchable, caches, process_id);
    sim.spawn(process_id, poll_heartbeats(manager.clone(), caches.clone()));
    for controller in 0..manager.contexts.len() {
        for _ in 0..WORKERS {
            sim.spawn(process_id, run_worker(manager.clone(), controller));
        }
    }
    sim.spawn(process_id, follow_clock(manager.clone()));
    manager
}

/// Wakes all controllers after each step of the wall clock.
async fn follow_clock(manager: Rc<SimControllerManager>) {
    let mut detector = client_core::clock::StepDetector::default();
    loop {
        let now = manager.clock.now();
        if detector.observe(now).is_some() {
            manager.manager.observe_clock(now);
            manager
                .contexts
                .iter()
                .for_each(|context| context.added.notify_all());
        }
        manager.sim.sleep(2 * crate::event_loop::SECOND).await;
    }
}

/// Returns all resources that support list and delete.
fn resources() -> impl Iterator<Item = RestMapping> {
    let can = |verbs: &[ResourceVerb], verb: ResourceVerb| verbs.contains(&verb);
    ResourceRegistry::builtin()
        .resources()
        .filter(move |resource| {
            resource.is_stored()
                && can(&resource.verbs, ResourceVerb::Delete)
                && can(&resource.verbs, ResourceVerb::List)
        })
        .map(|resource| {
            RestMapping::new(
                resource.group.as_ref(),
                resource.version.as_ref(),
                resource.kind.as_ref(),
                resource.plural.as_ref(),
                resource.namespaced(),
            )
        })
        .chain([RestMapping::of::<App>()])
}

/// Starts the informers of the kinds that the controllers watch, and metadata informers for all other resources.
fn start_informers(
    manager: &Rc<SimControllerManager>,
    watchable: &[RestMapping],
    caches: &ApiClient,
    process_id: ProcessId,
) {
    let mut complete = Vec::new();
    for watched in manager.manager.watched_kinds() {
        let resource = watched.resource();
        let selector = watched.selector();
        if selector.is_none() {
            complete.push(resource);
        }
        // Simulated clusters have no CRDs.
        if !watched.is_custom() || resource.is::<App>() {
            let selection = selector.map_or(Selection::All, |selector| {
                Selection::Field(selector.path, selector.value)
            });
            start_informer(
                manager,
                caches,
                process_id,
                resource.clone(),
                selection,
                Some(watched.kind()),
            );
        }
    }

    for resource in watchable
        .iter()
        .filter(|resource| !complete.contains(resource))
    {
        start_informer(
            manager,
            caches,
            process_id,
            resource.clone(),
            Selection::All,
            None,
        );
    }
}

/// Starts the informer of a resource. Without `kind`, it requests only metadata.
fn start_informer(
    manager: &Rc<SimControllerManager>,
    caches: &ApiClient,
    process_id: ProcessId,
    resource: RestMapping,
    selection: Selection,
    kind: Option<CachedKind>,
) {
    manager.pending.set(manager.pending.get() + 1);
    let source = InformerConfig {
        client: caches.clone(),
        clock: manager.clock.clone(),
        resource: resource.clone(),
        selection,
        partial: kind.is_none(),
    };
    let object_type = kind.map_or(ObjectType::of::<CompactMeta>(), |kind| kind.object_type());
    let cache = Informer::<dyn CacheObject>::of_type(source, object_type);
    let checked = cache.clone();
    manager
        .caches
        .borrow_mut()
        .push(Box::new(move || checked.check()));
    let changed = {
        let manager = manager.clone();
        move |change: AnyCacheChange| {
            if matches!(change, CacheChange::Synced) {
                manager.pending.set(manager.pending.get().saturating_sub(1));
                if manager.pending.get() == 0 {
                    manager
                        .contexts
                        .iter()
                        .for_each(|context| context.added.notify_all());
                }
            }
            manager.change(|cache| match &kind {
                Some(kind) => cache.apply_any(kind, change),
                None => cache.apply_metadata(&resource, change.into_typed()),
            });
        }
    };
    manager.sim.spawn(process_id, cache.run_any(changed));
}

// === impl SimControllerManager ===

impl SimControllerManager {
    /// Changes the cache, and wakes the affected controllers.
    fn change(&self, change: impl FnOnce(&mut CacheUpdate)) {
        self.wake(&self.manager.update(self.clock.wall(), change));
    }

    fn wake(&self, controllers: &[ControllerIndex]) {
        for context in controllers
            .iter()
            .filter_map(|controller| self.contexts.get(*controller))
        {
            context.added.notify_all();
        }
    }

    /// Checks that all informers have the correct state.
    pub fn check(&self) {
        self.caches.borrow().iter().for_each(|check| check());
    }

    /// Reconciles one key and returns it to the queue.
    async fn reconcile(&self, controller: ControllerIndex, context: &ControllerContext, key: Key) {
        let mut attempt = Attempt::new(&self.manager, controller, key);
        let mut responses = FuturesUnordered::new();
        loop {
            let now = self.clock.now();
            while let Some(request) = self.sim.rng(|rng| attempt.next_request(now, rng)) {
                responses.push(self.send(context, request));
            }
            // Kubernetes events are not simulated.
            attempt.take_events();
            let Some((id, response)) = responses.next().await else {
                break;
            };
            self.wake(&attempt.handle_response(id, response, self.clock.wall()));
        }
        attempt.finish(self.clock.now());
        context.added.notify_all();
    }

    /// Sends a request. Returns its ID and the response.
    async fn send(
        &self,
        context: &ControllerContext,
        request: ApiRequest,
    ) -> (u64, Result<Bytes, ClientError>) {
        if !request.delay.is_zero() {
            self.sim.sleep(request.delay.as_micros() as Time).await;
        }
        let response = match request.call {
            ApiCall::Get { path, accept } => context.client.read(&path, accept).await,
            ApiCall::Write(write) => context.client.write(write).await,
        };
        (request.id, response)
    }
}

/// Polls the server for the heartbeats of nodes, once all informers have synced.
async fn poll_heartbeats(manager: Rc<SimControllerManager>, client: ApiClient) {
    loop {
        if manager.pending.get() == 0 {
            let poll =
                HeartbeatPoll::from_response(client.read(SILENCE_PATH, JSON).await.as_deref());
            manager.change(|cache| cache.observe_heartbeats(&poll, manager.clock.now().moment));
        }
        manager.sim.sleep(POLL_INTERVAL.as_micros() as Time).await;
    }
}

async fn run_worker(manager: Rc<SimControllerManager>, controller: ControllerIndex) {
    let Some(context) = manager.contexts.get(controller) else {
        return;
    };
    loop {
        // Do not reconcile before all informers have synced.
        let (key, wake_at) = match manager.pending.get() {
            0 => manager
                .manager
                .next_key(controller, manager.clock.now().moment),
            _ => (None, None),
        };
        if let Some(key) = key {
            manager.reconcile(controller, context, key).await;
            continue;
        }
        let wait = wake_at.map_or(3600 * SECOND, |at| {
            at.saturating_sub(manager.clock.now().moment).as_micros() as Time
        });
        let added = std::pin::pin!(context.added.wait());
        select(added, manager.sim.sleep(wait.max(MS))).await;
    }
}
