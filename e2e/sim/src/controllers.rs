//! Simulated controller manager: runs the controllers of `controller-core` with informers, work queues and workers.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use api::registry::{ResourceRegistry, ResourceVerb};
use api_typed::app::App;
use api_typed::heartbeat::SILENCE_PATH;
use api_typed::object::TypedObject;
use apiserver_core::User;
use bytes::Bytes;
use client_core::error::ClientError;
use client_core::list_watch_codec::JSON;
use client_core::object::RestMapping;
use client_core::reflector::{CacheChange, CacheObject};
use controller_core::framework::api_resources::ApiResources;
use controller_core::framework::attempt::{ApiCall, ApiRequest, Attempt};
use controller_core::framework::cache::Key;
use controller_core::framework::heartbeats::{HeartbeatPoll, POLL_INTERVAL};
use controller_core::framework::manager::{CacheUpdate, ControllerIndex, ControllerManager, InformerStarter};
use controller_core::framework::settings::{CidrSet, ControllerSettings};
use controller_core::framework::watches::FieldSelector;
use futures::StreamExt as _;
use futures::future::select;
use futures::stream::FuturesUnordered;
use serde::de::DeserializeOwned;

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
pub fn start(caches: &ApiClient, clock: &Rc<Clock>, process_id: ProcessId) -> Rc<SimControllerManager> {
    let sim = caches.cluster.sim.clone();
    let settings = ControllerSettings {
        cluster_cidrs: CidrSet::new("10.200.0.0/16", 24).into_iter().collect(),
        root_ca: "a certificate".into(),
        ..ControllerSettings::default()
    };
    let manager = controller_core::registry::manager(&settings);
    let users = manager.controllers().iter().map(|each| User::service_account("kube-system", each.name));
    let context = |user: User| ControllerContext { added: Rc::default(), client: caches.acting_as(user) };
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
            manager.contexts.iter().for_each(|context| context.added.notify_all());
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

/// Applies a change that an informer reports.
type ChangeHandler<T> = fn(&mut CacheUpdate, &RestMapping, CacheChange<T>);

/// Starts the informers that the controllers request.
struct TypedInformers<'a> {
    manager: &'a Rc<SimControllerManager>,
    caches: &'a ApiClient,
    process_id: ProcessId,
}

impl InformerStarter for TypedInformers<'_> {
    fn start<K: TypedObject>(&mut self, selector: Option<FieldSelector>) {
        start_informer::<K>(
            self.manager,
            self.caches,
            self.process_id,
            RestMapping::of::<K>(),
            selector.map_or(Selection::All, |selector| Selection::Field(selector.path, selector.value)),
            false,
            |cache, _, change| cache.apply(change),
        );
    }

    // Simulated clusters have no CRDs.
    fn start_when_served<K: TypedObject>(&mut self) {
        if RestMapping::of::<K>().is::<App>() {
            self.start::<K>(None);
        }
    }
}

fn start_informers(
    manager: &Rc<SimControllerManager>,
    watchable: &[RestMapping],
    caches: &ApiClient,
    process_id: ProcessId,
) {
    let known = controller_core::registry::start_informers(
        &manager.manager,
        &mut TypedInformers { manager, caches, process_id },
    );
    for resource in watchable.iter().filter(|resource| !known.contains(resource)) {
        let take: ChangeHandler<_> = |cache, resource, change| cache.apply_metadata(resource, change);
        start_informer(manager, caches, process_id, resource.clone(), Selection::All, true, take);
    }
}

fn start_informer<T: CacheObject + DeserializeOwned>(
    manager: &Rc<SimControllerManager>,
    caches: &ApiClient,
    process_id: ProcessId,
    resource: RestMapping,
    selection: Selection,
    partial: bool,
    take: ChangeHandler<T>,
) {
    manager.pending.set(manager.pending.get() + 1);
    let source = InformerConfig {
        client: caches.clone(),
        clock: manager.clock.clone(),
        resource: resource.clone(),
        selection,
        partial,
    };
    let cache = Informer::<T>::new(source);
    let checked = cache.clone();
    manager.caches.borrow_mut().push(Box::new(move || checked.check()));
    let changed = {
        let manager = manager.clone();
        move |change: CacheChange<T>| {
            if matches!(change, CacheChange::Synced) {
                manager.pending.set(manager.pending.get().saturating_sub(1));
                if manager.pending.get() == 0 {
                    manager.contexts.iter().for_each(|context| context.added.notify_all());
                }
            }
            manager.change(|cache| take(cache, &resource, change));
        }
    };
    manager.sim.spawn(process_id, cache.run(changed));
}

// === impl SimControllerManager ===

impl SimControllerManager {
    /// Changes the cache, and wakes the affected controllers.
    fn change(&self, change: impl FnOnce(&mut CacheUpdate)) {
        self.wake(&self.manager.update(self.clock.wall(), change));
    }

    fn wake(&self, controllers: &[ControllerIndex]) {
        for context in controllers.iter().filter_map(|controller| self.contexts.get(*controller)) {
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
            let Some((id, response)) = responses.next().await else { break };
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
            let poll = HeartbeatPoll::from_response(client.read(SILENCE_PATH, JSON).await.as_deref());
            manager.change(|cache| cache.observe_heartbeats(&poll, manager.clock.now().moment));
        }
        manager.sim.sleep(POLL_INTERVAL.as_micros() as Time).await;
    }
}

async fn run_worker(manager: Rc<SimControllerManager>, controller: ControllerIndex) {
    let Some(context) = manager.contexts.get(controller) else { return };
    loop {
        // Do not reconcile before all informers have synced.
        let (key, wake_at) = match manager.pending.get() {
            0 => manager.manager.next_key(controller, manager.clock.now().moment),
            _ => (None, None),
        };
        if let Some(key) = key {
            manager.reconcile(controller, context, key).await;
            continue;
        }
        let wait = wake_at
            .map_or(3600 * SECOND, |at| at.saturating_sub(manager.clock.now().moment).as_micros() as Time);
        let added = std::pin::pin!(context.added.wait());
        select(added, manager.sim.sleep(wait.max(MS))).await;
    }
}
