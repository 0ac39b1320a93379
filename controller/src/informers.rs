//! Feeds changes from the informers into the controller cache.
//!
//! Each built-in kind that a controller watches has an informer of complete objects. Informers for
//! all other resources start and stop as API discovery finds and loses them. An informer is
//! *synced* when its first list is in the cache.

use std::sync::Arc;
use std::time::Duration;

use client::{AnyChangeStream, AnyInformer, ChangeStream, InformerFactory, ListScope};
use client_core::compact_meta::CompactMeta;
use client_core::object::RestMapping;
use client_core::reflector::{AnyCacheChange, CacheChange, ObjectType};
use controller_core::framework::api_resources::ApiResources;
use controller_core::framework::cache::CachedKind;
use controller_core::framework::manager::CacheUpdate;
use controller_core::framework::watches::FieldSelector;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::discovery;
use crate::workers::Workers;

/// Maximum number of changes to process while holding the lock once.
const MAX_BATCH_SIZE: usize = 256;
/// Interval of API discovery, unless the served APIs change earlier.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(300);
/// Delay between a change of the served APIs and discovery, so that one run covers several changes.
const DISCOVERY_DELAY: Duration = Duration::from_millis(200);
/// Resources whose changes trigger API discovery.
const API_DEFINITIONS: [&str; 2] = ["apiservices", "customresourcedefinitions"];
/// How long the controllers wait for the first lists of the metadata informers, as Kubernetes'
/// garbage collector does. These lists can depend on aggregated APIs and conversion webhooks, whose
/// pods need the controllers.
const METADATA_SYNC_TIMEOUT: Duration = Duration::from_secs(30);

/// Counts the informers that are not synced yet.
#[derive(Clone)]
struct CacheSync(Arc<watch::Sender<usize>>);

impl CacheSync {
    fn add_pending(&self) {
        self.0.send_modify(|count| *count += 1);
    }

    fn remove_pending(&self) {
        self.0.send_modify(|count| *count = count.saturating_sub(1));
    }
}

/// What an informer reports.
enum Source {
    /// Objects of a kind that controllers watch: all, or those that the selector selects.
    Objects(CachedKind, Option<FieldSelector>),
    /// Metadata of all objects of a resource.
    Metadata(RestMapping),
}

impl Source {
    /// Returns the source of a watched kind. If all its objects are watched, they may be packed.
    fn objects(kind: CachedKind, selector: Option<FieldSelector>) -> Self {
        let kind = if selector.is_none() {
            kind.packed_if_numerous()
        } else {
            kind
        };
        Self::Objects(kind, selector)
    }

    /// Starts the informer if necessary, and returns it.
    fn informer(&self, informers: &InformerFactory) -> AnyInformer {
        match self {
            Self::Objects(kind, selector) => {
                let scope = match selector {
                    Some(FieldSelector { path, value }) => {
                        ListScope::fields(format!("{path}={value}"))
                    }
                    None => ListScope::all(),
                };
                informers.get_any(kind.object_type(), kind.resource(), scope)
            }
            Self::Metadata(resource) => informers.get_any(
                ObjectType::of::<CompactMeta>(),
                resource.clone(),
                ListScope::all(),
            ),
        }
    }

    /// Applies a change that the informer reports.
    fn apply(&self, cache: &mut CacheUpdate, change: AnyCacheChange) {
        match self {
            Self::Objects(kind, _) => cache.apply_any(kind, change),
            Self::Metadata(resource) => cache.apply_metadata(resource, change.into_typed()),
        }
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
    let mut informed = Vec::new();
    let mut custom = Vec::new();
    for watched in workers.manager.watched_kinds() {
        if watched.is_custom() {
            custom.push(watched.kind());
            continue;
        }
        let source = Source::objects(watched.kind(), watched.selector());
        spawn_informer(workers, informers, source, &pending, stop, tasks);
        if watched.selector().is_none() {
            informed.push(watched.resource().clone());
        }
    }

    // `MetadataInformers` counts as one pending informer until it has started the real informers.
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
    let mut typed = pending.0.subscribe();
    let mut metadata = pending_metadata.0.subscribe();
    tasks.spawn(metadata_informers.run(resources));

    async move {
        // An error means that all tasks have exited: nothing to wait for.
        let _ = typed.wait_for(|count| *count == 0).await;

        let metadata_synced = metadata.wait_for(|count| *count == 0);
        if tokio::time::timeout(METADATA_SYNC_TIMEOUT, metadata_synced)
            .await
            .is_err()
        {
            tracing::warn!(
                "some resources cannot be listed; starting the controllers without them"
            );
        }
    }
}

fn spawn_informer(
    workers: &Arc<Workers>,
    informers: &InformerFactory,
    source: Source,
    pending: &CacheSync,
    stop: &CancellationToken,
    tasks: &mut JoinSet<()>,
) {
    let informer = source.informer(informers);
    pending.add_pending();

    let workers = Arc::clone(workers);
    let pending = pending.clone();
    let stop = stop.clone();
    tasks.spawn(async move {
        let changes = informer.subscribe();
        // Drop the informer: the stream of changes ends when no informer is left.
        drop(informer);
        stop.run_until_cancelled(process_changes(&workers, changes, &source, &pending))
            .await;
    });
}

/// Processes changes in batches, each under one lock.
async fn process_changes(
    workers: &Workers,
    mut changes: AnyChangeStream,
    source: &Source,
    pending: &CacheSync,
) {
    let mut is_pending = true;
    while let Some(first) = changes.next().await {
        let mut synced = false;
        workers.update_cache(|cache| {
            let ready = std::iter::once(first).chain(std::iter::from_fn(|| changes.try_next()));
            for change in ready.take(MAX_BATCH_SIZE) {
                synced |= matches!(change, CacheChange::Synced);
                source.apply(cache, change);
            }
        });

        if synced {
            is_pending = false;
            pending.remove_pending();
        }

        // The first list is ready all at once, and would keep the thread from serving requests.
        if is_pending {
            tokio::task::yield_now().await;
        }
    }

    // Nothing must wait for an informer that was stopped before it was synced.
    if is_pending {
        pending.remove_pending();
    }
}

/// Runs an informer for each served resource that has none yet. It caches only metadata, unless a
/// controller watches the kind.
struct MetadataInformers {
    workers: Arc<Workers>,
    informers: InformerFactory,
    pending: CacheSync,
    stop: CancellationToken,
    /// Resources with an informer.
    informed: Vec<RestMapping>,
    /// Custom resources that controllers watch.
    custom: Vec<CachedKind>,
    /// Resources whose informer was started here.
    started: Vec<RestMapping>,
    changed: Arc<tokio::sync::Notify>,
}

impl MetadataInformers {
    async fn run(mut self, mut resources: ApiResources) {
        let mut tasks = JoinSet::new();
        let mut is_first_round = true;
        loop {
            // A task whose resource is no longer served keeps its memory until it is joined. A
            // panic was logged already.
            while tasks.try_join_next().is_some() {}
            self.update_resources(resources, &mut tasks);
            if is_first_round {
                is_first_round = false;
                self.pending.remove_pending();
            }

            let stop = self.stop.clone();
            tokio::select! {
                () = stop.cancelled() => return,
                () = self.changed.notified() => tokio::time::sleep(DISCOVERY_DELAY).await,
                () = tokio::time::sleep(DISCOVERY_INTERVAL) => {}
            }
            resources = discovery::discover(self.informers.client(), &self.stop).await;
        }
    }

    fn update_resources(&mut self, resources: ApiResources, tasks: &mut JoinSet<()>) {
        let watchable = resources.watchable.clone();
        self.stop_unserved(&resources);
        self.workers.update_cache(|cache| {
            for kind in self
                .custom
                .iter()
                .filter(|kind| !self.informed.contains(&kind.resource()))
            {
                cache.reset(kind, watchable.contains(&kind.resource()));
            }
            cache.set_api_resources(resources);
        });

        for resource in watchable {
            if self.informed.contains(&resource) {
                continue;
            }

            let source = match self.custom.iter().find(|kind| kind.resource() == resource) {
                Some(kind) => Source::objects(*kind, None),
                None => Source::Metadata(resource.clone()),
            };
            if matches!(source, Source::Metadata(_)) && API_DEFINITIONS.contains(&&*resource.plural)
            {
                let changes = self
                    .informers
                    .metadata(resource.clone(), ListScope::all())
                    .subscribe();
                tasks.spawn(watch_definitions(
                    changes,
                    self.workers.clone(),
                    self.changed.clone(),
                ));
            }

            spawn_informer(
                &self.workers,
                &self.informers,
                source,
                &self.pending,
                &self.stop,
                tasks,
            );
            self.started.push(resource.clone());
            self.informed.push(resource);
        }
    }

    /// Stops informers of resources that are no longer served, because they would retry forever.
    /// Informers of unavailable APIs continue, to report later which objects were deleted
    /// meanwhile.
    fn stop_unserved(&mut self, resources: &ApiResources) {
        let is_served = |resource: &RestMapping| {
            resources.watchable.contains(resource)
                || resources.unavailable.contains(&resource.api_version())
        };
        let unserved: Vec<RestMapping> = self
            .started
            .extract_if(.., |started| !is_served(started))
            .collect();
        for resource in unserved {
            self.informers.forget(&resource);
            self.informed.retain(|informed| *informed != resource);
        }
    }
}

/// Triggers API discovery when a CRD or an APIService changes. Until discovery has finished, no
/// terminating namespace may be considered empty.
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
