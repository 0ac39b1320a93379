//! Watches the identities of the pods that the rules of a node depend on
//! (docs/adr/062-agents-in-large-clusters.md).
//!
//! A *scope* is the set of pods that one watch receives, such as a namespace. The scopes change
//! with the policies, and a pod can move between scopes when its labels change.
//! [`PeerWatches::read`] merges the watches, and takes care that neither change looks like the
//! deletion of a peer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api_typed::object::Object;
use api_typed::pod_identity::PodIdentity;
use client::disk_cache::{DiskCache, Priority};
use client::params::ListParams;
use client::{Client, ClientError, InformerFactory, ListScope, SharedInformer};
use client_core::disk_cache::encode_list;
use client_core::reflector::{CacheChange, Indexer};
use futures::channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
use futures::{Stream, StreamExt};
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use proxy_core::network_policy::{IdentityScope, has_listed, has_seen};
use tokio::time::Instant;
use tracing::warn;

use super::wait_until;

/// Maximum time for which the list of an additional scope delays the rules.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time for finding out whether the pods that have left a scope still exist.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of such requests at the same time.
const PARALLEL_LOOKUPS: usize = 16;
/// Key under which the pods of all scopes are saved. Earlier releases saved an informer of all
/// identities under this exact key, trailing spaces included, so their entry is overwritten.
const DISK_CACHE_KEY: &str = "podidentities networking.orlop.dev   ";

type Pods = Indexer<PodIdentity>;

/// Watches of identities, one for each scope. Dropping them ends the watches.
pub(super) struct PeerWatches {
    client: Client,
    disk_cache: Option<DiskCache>,
    watches: Mutex<BTreeMap<IdentityScope, ScopeWatch>>,
    /// `None` before the first [`PeerWatches::read`].
    last_read: Mutex<Option<LastRead>>,
    sender: UnboundedSender<CacheChange<PodIdentity>>,
    receiver: Arc<Mutex<UnboundedReceiver<CacheChange<PodIdentity>>>>,
}

#[derive(Clone)]
struct ScopeWatch {
    pods: SharedInformer<PodIdentity>,
    /// Time from which the rules no longer wait for the list.
    deadline: Instant,
    _informers: InformerFactory,
}

#[derive(Clone, Default)]
struct LastRead {
    /// Pods from the disk cache, until all scopes are listed.
    saved: Pods,
    /// Pods of the scopes with a label selector, and peers that are moving to another scope.
    labelled: Vec<Pods>,
}

// === impl PeerWatches ===

impl PeerWatches {
    pub fn new(client: Client, disk_cache: Option<DiskCache>) -> PeerWatches {
        let (sender, receiver) = unbounded();
        let receiver = Arc::new(Mutex::new(receiver));
        PeerWatches {
            client,
            disk_cache,
            watches: Mutex::default(),
            last_read: Mutex::default(),
            sender,
            receiver,
        }
    }

    /// Returns the changes of all present and future scopes. Only one stream may be read at a time.
    pub fn changes(&self) -> impl Stream<Item = CacheChange<PodIdentity>> + use<> {
        let receiver = self.receiver.clone();
        futures::stream::poll_fn(move |context| receiver.lock().poll_next_unpin(context))
    }

    /// Starts the missing watches, and waits until they are listed or no server is available.
    async fn wait_until_listed(&self, scopes: &BTreeSet<IdentityScope>, has_deadline: bool) {
        let watches: Vec<_> = scopes.iter().map(|scope| self.watch(scope)).collect();
        for watch in watches {
            tokio::select! {
                () = watch.pods.synced() => {}
                () = self.client.servers_unavailable() => {}
                () = tokio::time::sleep_until(watch.deadline), if has_deadline => {}
            }
        }
    }

    /// Waits until the watch of a scope has all changes that precede this version of `pod`.
    ///
    /// # Errors
    /// If the pods of the scope cannot be listed.
    pub async fn wait_until_recent(
        &self,
        scope: IdentityScope,
        pod: &Pod,
    ) -> Result<(), ClientError> {
        let watch = self.watch(&scope);
        watch.pods.synced().await;
        let listed = match &scope {
            IdentityScope::Labels(labels) => {
                self.client
                    .list(None, &ListParams::all().labels(labels))
                    .await?
            }
            IdentityScope::Namespace(name) if name != pod.namespace() => {
                self.client.list(Some(name), &ListParams::all()).await?
            }
            // These watches receive the pod itself.
            IdentityScope::Namespace(_) | IdentityScope::All => {
                wait_until(&watch.pods, |cache| has_seen(cache.resource_version(), pod)).await;
                return Ok(());
            }
        };

        let listed = (listed.resource_version.as_str(), listed.items.as_slice());
        wait_until(&watch.pods, |cache| {
            has_listed((cache.resource_version(), cache.iter()), listed)
        })
        .await;
        Ok(())
    }

    /// Returns the watch of a scope, and starts it if necessary.
    fn watch(&self, scope: &IdentityScope) -> ScopeWatch {
        self.watches
            .lock()
            .entry(scope.clone())
            .or_insert_with(|| self.start_watch(scope))
            .clone()
    }

    fn start_watch(&self, scope: &IdentityScope) -> ScopeWatch {
        let informers = InformerFactory::new(self.client.clone());
        let pods = informers.get(match scope.clone() {
            IdentityScope::All => ListScope::all(),
            IdentityScope::Namespace(name) => ListScope::namespace(name),
            IdentityScope::Labels(labels) => ListScope {
                label_selector: Some(labels),
                ..ListScope::all()
            },
        });

        // The task ends with the informer.
        tokio::spawn(pods.subscribe().map(Ok).forward(self.sender.clone()));
        ScopeWatch {
            pods,
            deadline: Instant::now() + LIST_TIMEOUT,
            _informers: informers,
        }
    }

    /// Returns `local_pods` together with the pods of `scopes`, and ends all other watches. Calls
    /// must not overlap.
    ///
    /// The caller treats a peer that is missing from the result as deleted, and ends its
    /// connections. A pod that still exists therefore appears in one more result after its scope
    /// has ended, or after new labels have taken it out of the scope.
    pub async fn read(
        &self,
        scopes: &BTreeSet<IdentityScope>,
        local_pods: &Pods,
        is_peer: impl Fn(&PodIdentity) -> bool,
    ) -> Pods {
        // The first result has no deadline, because it replaces the rules of the previous process.
        let last = self.last_read.lock().clone();
        self.wait_until_listed(scopes, last.is_some()).await;

        // Until all scopes are listed, the disk cache stands in for the missing pods.
        let mut synced_watches = self.watches.lock().clone();
        synced_watches.retain(|_, watch| watch.pods.is_synced());
        let mut stores: BTreeMap<_, _> = synced_watches
            .iter()
            .map(|(scope, watch)| (scope, watch.pods.store()))
            .collect();
        let is_complete = scopes.iter().all(|scope| stores.contains_key(scope));
        let mut last = match last {
            None if !is_complete => LastRead {
                saved: self.load_from_disk().await,
                labelled: Vec::new(),
            },
            last => last.unwrap_or_default(),
        };

        // The local pods take precedence, because the scopes were chosen for this state of them.
        let mut pods = merge(stores.values().chain([&last.saved]).collect());
        for pod in local_pods.iter_shared() {
            pods.insert(pod.key(), pod);
        }

        // Find out whether the peers that have left a label scope were deleted or only relabelled.
        let missing = last.labelled.iter().flat_map(Pods::iter_shared);
        let missing = missing
            .filter(|pod| pods.get(&pod.key()).is_none() && is_peer(pod))
            .collect();
        let relabelled = self.fetch_existing_pods(missing).await;
        for pod in relabelled.iter().cloned() {
            pods.insert(pod.key(), Arc::new(pod));
        }

        // End the watches of former scopes, but only once all current scopes are listed. Until
        // then, a former scope may be the only source of a peer.
        let is_needed = |scope: &IdentityScope| {
            scopes.contains(scope) || (!is_complete && synced_watches.contains_key(scope))
        };
        self.watches.lock().retain(|scope, _| is_needed(scope));

        // Remember the pods that can leave their scope through a change of labels.
        stores.retain(|scope, _| is_needed(scope) && matches!(scope, IdentityScope::Labels(_)));
        // A pod that is still a peer is about to arrive in another watch.
        let arriving = relabelled.into_iter().filter(&is_peer).collect();
        last.labelled = stores.into_values().chain([arriving]).collect();

        let drops_saved_pods = is_complete && !last.saved.is_empty();
        if is_complete {
            last.saved = Pods::default();
        }
        if drops_saved_pods || !synced_watches.keys().all(is_needed) {
            // Ask for a result without the pods that are no longer watched. This cannot fail,
            // because `self` owns the receiver.
            let _ = self.sender.unbounded_send(CacheChange::Synced);
        }
        *self.last_read.lock() = Some(last);

        if let Some(cache) = &self.disk_cache {
            let pods = pods.clone();
            cache.save(DISK_CACHE_KEY, Priority::Normal, move || {
                encode_list(pods.iter().map(serde_json::to_vec))
            });
        }
        pods
    }

    /// Returns the pods that still exist. A watch cannot tell, because it reports a pod that no
    /// longer matches as deleted.
    async fn fetch_existing_pods(&self, pods: Vec<Arc<PodIdentity>>) -> Vec<PodIdentity> {
        let deadline = Instant::now() + LOOKUP_TIMEOUT;
        let look_up = |pod: Arc<PodIdentity>| async move {
            let params = ListParams::all().fields(format!("metadata.name={}", pod.name()));
            let list = self
                .client
                .list::<PodIdentity>(Some(pod.namespace()), &params);
            let error = match tokio::time::timeout_at(deadline, list).await {
                Ok(Ok(list)) => return list.items,
                Ok(Err(error)) => error.to_string(),
                Err(elapsed) => elapsed.to_string(),
            };
            warn!(
                %error,
                pod = %pod.key(),
                "cannot read a pod that was a peer of a NetworkPolicy, ending its connections"
            );
            Vec::new()
        };

        let lookups: Vec<_> = pods.into_iter().map(look_up).collect();
        futures::stream::iter(lookups)
            .buffer_unordered(PARALLEL_LOOKUPS)
            .concat()
            .await
    }

    /// Returns the pods of the disk cache. Without them, the rules allow no pods of other nodes.
    async fn load_from_disk(&self) -> Pods {
        let Some(cache) = &self.disk_cache else {
            return Pods::default();
        };
        let Some(list) = cache.load(DISK_CACHE_KEY).await else {
            return Pods::default();
        };
        match serde_json::from_slice::<BTreeMap<String, Vec<PodIdentity>>>(&list) {
            Ok(list) => list.into_values().flatten().collect(),
            Err(error) => {
                warn!(%error, "ignoring the peers of NetworkPolicies in the disk cache");
                Pods::default()
            }
        }
    }
}

/// Returns the latest version of each pod.
fn merge(mut stores: Vec<&Pods>) -> Pods {
    // Start from the largest store, whose clone shares its memory.
    stores.sort_by_key(|store| store.len());
    let mut pods = stores.pop().cloned().unwrap_or_default();
    for pod in stores.into_iter().flat_map(Pods::iter_shared) {
        if pods
            .get(&pod.key())
            .is_none_or(|merged| has_seen(pod.resource_version(), merged))
        {
            pods.insert(pod.key(), pod);
        }
    }
    pods
}

#[cfg(test)]
mod tests;
