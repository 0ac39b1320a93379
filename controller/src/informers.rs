//! Feeds changes from the informers into the controller cache.

use std::sync::Arc;
use std::time::Duration;

use api_typed::object::TypedObject;
use client::{ChangeStream, InformerFactory, ListScope, SharedInformer};
use client_core::compact_meta::CompactMeta;
use client_core::object::RestMapping;
use client_core::packed_object::Packed;
use client_core::reflector::{CacheChange, CacheObject};
use controller_core::framework::api_resources::ApiResources;
use controller_core::framework::manager::{CacheUpdate, InformerStarter};
use controller_core::framework::watches::FieldSelector;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::{Endpoints, Pod};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::discovery;
use crate::workers::Workers;

/// Maximum number of changes to process while holding the lock once.
const MAX_BATCH_SIZE: usize = 256;
/// Interval of API discovery, unless the served APIs change earlier.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(300);
/// Resources whose changes trigger API discovery.
const API_DEFINITIONS: [&str; 2] = ["apiservices", "customresourcedefinitions"];
/// How long the controllers wait for the first lists of the metadata informers, as Kubernetes' garbage collector does.
/// These lists can depend on aggregated APIs and conversion webhooks, whose pods need the controllers.
const METADATA_SYNC_TIMEOUT: Duration = Duration::from_secs(30);

/// Counts the informers that are not synced yet.
#[derive(Clone)]
struct CacheSync(Arc<watch::Sender<usize>>);

/// Applies a change that an informer reports.
type ChangeHandler<T> = fn(&mut CacheUpdate, &RestMapping, CacheChange<T>);

/// Starts informers and feeds their changes into the controller cache.
struct TypedInformers<'a> {
    workers: &'a Arc<Workers>,
    informers: &'a InformerFactory,
    pending: &'a CacheSync,
    stop: &'a CancellationToken,
    tasks: &'a mut JoinSet<()>,
    /// Watched kinds that were not started, because they are not built in.
    custom: Vec<CustomKind>,
}

/// Custom resource that a controller watches.
struct CustomKind {
    resource: RestMapping,
    start: fn(&mut TypedInformers<'_>),
    /// See [`CacheUpdate::reset`].
    reset: fn(&mut CacheUpdate, bool),
}

impl TypedInformers<'_> {
    /// Starts the informer of a resource whose objects are cached packed. Returns false for other resources.
    ///
    /// These kinds are numerous, and found by indexes. Nodes and Services stay decoded, because controllers read all of
    /// them.
    fn start_if_packed(&mut self, resource: &RestMapping) -> bool {
        let informers = self.informers;
        if resource.is::<Pod>() {
            self.start_packed(informers.packed_pods());
        } else if resource.is::<Deployment>() {
            self.start_packed(informers.packed::<Deployment>());
        } else if resource.is::<ReplicaSet>() {
            self.start_packed(informers.packed::<ReplicaSet>());
        } else if resource.is::<EndpointSlice>() {
            self.start_packed(informers.packed::<EndpointSlice>());
        } else if resource.is::<Endpoints>() {
            self.start_packed(informers.packed::<Endpoints>());
        } else {
            return false;
        }
        true
    }

    fn start_packed<K: TypedObject, P: Packed<K> + CacheObject>(&mut self, informer: SharedInformer<P>) {
        let Self { workers, pending, stop, tasks, .. } = self;
        let handler: ChangeHandler<P> = |cache, _, change| cache.apply_packed::<K, P>(change);
        spawn_informer(workers, informer, RestMapping::of::<K>(), handler, pending, stop, tasks);
    }
}

impl InformerStarter for TypedInformers<'_> {
    fn start<K: TypedObject>(&mut self, selector: Option<FieldSelector>) {
        let resource = RestMapping::of::<K>();
        if selector.is_none() && self.start_if_packed(&resource) {
            return;
        }
        let Self { workers, informers, pending, stop, tasks, .. } = self;
        let scope = selector.map_or(ListScope::all(), |FieldSelector { path, value }| {
            ListScope::fields(format!("{path}={value}"))
        });
        let handler: ChangeHandler<K> = |cache, _, change| cache.apply(change);
        spawn_informer(workers, informers.get(scope), resource, handler, pending, stop, tasks);
    }

    fn start_when_served<K: TypedObject>(&mut self) {
        self.custom.push(CustomKind {
            resource: RestMapping::of::<K>(),
            start: |typed| typed.start::<K>(None),
            reset: |cache, is_served| cache.reset::<K>(is_served),
        });
    }
}

/// Starts all informers. The returned future completes when they are synced.
pub(crate) fn start(
    workers: &Arc<Workers>,
    informers: &InformerFactory,
    resources: ApiResources,
    stop: &CancellationToken,
    tasks: &mut JoinSet<()>,
) -> impl Future<Output = ()> + use<> {
    let pending = CacheSync(Arc::new(watch::Sender::new(0)));
    let mut typed = TypedInformers { workers, informers, pending: &pending, stop, tasks, custom: Vec::new() };
    let mut informed = controller_core::registry::start_informers(&workers.manager, &mut typed);
    let custom = typed.custom;
    informed.retain(|resource| custom.iter().all(|kind| kind.resource != *resource));
    // Counts itself as pending until it has started its informers.
    let pending_metadata = CacheSync(Arc::new(watch::Sender::new(1)));
    let metadata_informers = MetadataInformers {
        workers: Arc::clone(workers),
        informers: informers.clone(),
        pending: pending_metadata.clone(),
        stop: stop.clone(),
        informed,
        custom,
        started: Vec::new(),
        changed: Arc::new(tokio::sync::Notify::new()),
    };
    let (mut typed, mut metadata) = (pending.0.subscribe(), pending_metadata.0.subscribe());
    tasks.spawn(metadata_informers.run(resources));
    async move {
        // An error means that all tasks have exited: nothing to wait for.
        let _ = typed.wait_for(|count| *count == 0).await;
        if tokio::time::timeout(METADATA_SYNC_TIMEOUT, metadata.wait_for(|count| *count == 0)).await.is_err()
        {
            tracing::warn!("some resources cannot be listed; starting the controllers without them");
        }
    }
}

fn spawn_informer<T: CacheObject>(
    workers: &Arc<Workers>,
    informer: SharedInformer<T>,
    resource: RestMapping,
    handler: ChangeHandler<T>,
    pending: &CacheSync,
    stop: &CancellationToken,
    tasks: &mut JoinSet<()>,
) {
    pending.0.send_modify(|count| *count += 1);
    let (workers, pending, stop) = (Arc::clone(workers), pending.clone(), stop.clone());
    tasks.spawn(async move {
        let changes = informer.subscribe();
        // Drop the informer: the stream of changes ends when no informer is left.
        drop(informer);
        tokio::select! {
            () = stop.cancelled() => {}
            () = process_changes(&workers, changes, &resource, handler, &pending) => {}
        }
    });
}

/// Processes changes in batches, each under one lock.
async fn process_changes<T: CacheObject>(
    workers: &Workers,
    mut changes: ChangeStream<T>,
    resource: &RestMapping,
    handler: ChangeHandler<T>,
    pending: &CacheSync,
) {
    let mut is_pending = true;
    while let Some(first) = changes.next().await {
        let mut synced = false;
        workers.update_cache(|cache| {
            let mut next = Some(first);
            let mut count = 0;
            while let Some(change) = next {
                synced |= matches!(change, CacheChange::Synced);
                handler(cache, resource, change);
                count += 1;
                next = if count < MAX_BATCH_SIZE { changes.try_next() } else { None };
            }
        });
        if synced {
            is_pending = false;
            pending.0.send_modify(|count| *count = count.saturating_sub(1));
        }
        // The first list is ready all at once, and would keep the thread from serving requests.
        if is_pending {
            tokio::task::yield_now().await;
        }
    }
    if is_pending {
        pending.0.send_modify(|count| *count = count.saturating_sub(1));
    }
}

/// Runs an informer for each served resource that has none yet. It caches only metadata, unless a controller watches the
/// kind.
struct MetadataInformers {
    workers: Arc<Workers>,
    informers: InformerFactory,
    pending: CacheSync,
    stop: CancellationToken,
    /// Resources with an informer.
    informed: Vec<RestMapping>,
    custom: Vec<CustomKind>,
    /// Resources whose informer was started here.
    started: Vec<RestMapping>,
    changed: Arc<tokio::sync::Notify>,
}

impl MetadataInformers {
    async fn run(mut self, mut resources: ApiResources) {
        let mut tasks = JoinSet::new();
        let mut first = true;
        loop {
            // A task whose resource is no longer served keeps its memory until it is joined. A panic was logged already.
            while tasks.try_join_next().is_some() {}
            self.update_resources(resources, &mut tasks);
            if std::mem::take(&mut first) {
                self.pending.0.send_modify(|count| *count = count.saturating_sub(1));
            }
            let stop = self.stop.clone();
            tokio::select! {
                () = stop.cancelled() => return,
                () = self.changed.notified() => tokio::time::sleep(Duration::from_millis(200)).await,
                () = tokio::time::sleep(DISCOVERY_INTERVAL) => {}
            }
            resources = discovery::discover(self.informers.client(), &self.stop).await;
        }
    }

    fn update_resources(&mut self, resources: ApiResources, tasks: &mut JoinSet<()>) {
        let watchable = resources.watchable.clone();
        self.stop_unserved(&resources);
        self.workers.update_cache(|cache| {
            for kind in self.custom.iter().filter(|kind| !self.informed.contains(&kind.resource)) {
                (kind.reset)(cache, watchable.contains(&kind.resource));
            }
            cache.set_api_resources(resources);
        });
        for resource in watchable {
            if self.informed.contains(&resource) {
                continue;
            }
            if let Some(kind) = self.custom.iter().find(|kind| kind.resource == resource) {
                let Self { workers, informers, pending, stop, .. } = &*self;
                (kind.start)(&mut TypedInformers {
                    workers,
                    informers,
                    pending,
                    stop,
                    tasks,
                    custom: Vec::new(),
                });
            } else {
                self.start_metadata_informer(&resource, tasks);
            }
            self.started.push(resource.clone());
            self.informed.push(resource);
        }
    }

    fn start_metadata_informer(&self, resource: &RestMapping, tasks: &mut JoinSet<()>) {
        let informer = self.informers.metadata(resource.clone(), ListScope::all());
        if API_DEFINITIONS.contains(&&*resource.plural) {
            tasks.spawn(watch_definitions(informer.subscribe(), self.workers.clone(), self.changed.clone()));
        }
        spawn_informer(
            &self.workers,
            informer,
            resource.clone(),
            |cache, resource, change| cache.apply_metadata(resource, change),
            &self.pending,
            &self.stop,
            tasks,
        );
    }

    /// Stops informers of resources that are no longer served: they would retry forever. Those of unavailable APIs
    /// continue, so that they report later which objects were deleted in the meantime.
    fn stop_unserved(&mut self, resources: &ApiResources) {
        let is_served = |resource: &RestMapping| {
            resources.watchable.contains(resource) || resources.unavailable.contains(&resource.api_version())
        };
        let unserved: Vec<RestMapping> = self.started.extract_if(.., |started| !is_served(started)).collect();
        for resource in unserved {
            self.informers.forget(&resource);
            self.informed.retain(|informed| *informed != resource);
        }
    }
}

/// Triggers API discovery when a CRD or an APIService changes. Until discovery has finished, no terminating namespace
/// may be considered empty.
async fn watch_definitions(
    mut changes: ChangeStream<CompactMeta>,
    workers: Arc<Workers>,
    changed: Arc<tokio::sync::Notify>,
) {
    let mut synced = false;
    while let Some(change) = changes.next().await {
        synced |= matches!(change, CacheChange::Synced);
        if synced {
            workers.update_cache(|cache| {
                cache.set_api_resources_outdated("the served APIs have changed");
            });
            changed.notify_one();
        }
    }
}
