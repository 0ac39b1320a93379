//! Informers that provide the input of each plan. The informers for Gateways and TLS Secrets start
//! only when they are needed.

use std::sync::Arc;
use std::time::Duration;

use acme_core::source::Source;
use acme_core::{storage, tls_secret};
use api_typed::gateway_api::Gateway;
use api_typed::object::ObjectKey;
use client::core::compact_meta::CompactMeta;
use client::core::object::RestMapping;
use client::core::reflector::{CacheObject, Indexer};
use client::{InformerFactory, ListScope, SharedInformer};
use gateway_core::fragment;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::networking::v1::Ingress;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tracing::debug;

/// Name of the CRD of Gateways.
const GATEWAY_DEFINITION: &str = "gateways.gateway.networking.k8s.io";
/// Time to wait for the first list of Gateways. The list never arrives if the CRD does not serve
/// the API version that Orlop reads.
const GATEWAY_SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// Informers for the plans.
pub(crate) struct Watches {
    informers: InformerFactory,
    changed: Arc<Notify>,
    ingresses: Watch<Ingress>,
    storage: Watch<Secret>,
    definitions: Watch<CompactMeta>,
    /// Set while the Gateway CRD exists. The informer has its own factory, so that dropping both
    /// stops it.
    gateways: Option<(Watch<Gateway>, InformerFactory)>,
    /// TLS Secrets and the Secrets with gateway fragments, once any source asks for a certificate.
    secrets: Option<[Watch<Secret>; 2]>,
}

/// Informer whose changes are reported until this is dropped.
struct Watch<T: 'static> {
    informer: SharedInformer<T>,
    _task: JoinSet<()>,
}

// === impl Watches ===

impl Watches {
    /// Starts the informers that are always needed, and waits until they are synced.
    pub async fn start(informers: InformerFactory) -> Self {
        let changed = Arc::new(Notify::new());
        let storage_scope = ListScope {
            namespace: Some(storage::NAMESPACE.to_owned()),
            ..secrets_of_type(storage::SECRET_TYPE)
        };
        let crds = RestMapping::new(
            "apiextensions.k8s.io",
            "v1",
            "CustomResourceDefinition",
            "customresourcedefinitions",
            false,
        );

        let ingresses = Watch::new(informers.get(ListScope::all()), &changed);
        let storage = Watch::new(informers.get(storage_scope), &changed);
        let definitions = Watch::new(informers.metadata(crds, ListScope::all()), &changed);
        tokio::join!(
            ingresses.informer.synced(),
            storage.informer.synced(),
            definitions.informer.synced()
        );

        Self {
            informers,
            changed,
            ingresses,
            storage,
            definitions,
            gateways: None,
            secrets: None,
        }
    }

    /// Waits until an object has changed since the last call.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Returns the Ingresses and Gateways, and whether the list is complete.
    pub async fn sources(&mut self) -> (Vec<Source>, bool) {
        // Watch Gateways only while their CRD exists.
        let gateway_crd = ObjectKey::cluster(GATEWAY_DEFINITION);
        if self.definitions.informer.find(&gateway_crd).is_none() {
            self.gateways = None;
        } else if self.gateways.is_none() {
            let informers = InformerFactory::new(self.informers.client().clone());
            let watch = Watch::new(informers.get(ListScope::all()), &self.changed);
            if tokio::time::timeout(GATEWAY_SYNC_TIMEOUT, watch.informer.synced())
                .await
                .is_err()
            {
                debug!("the list of Gateways has not arrived; planning without them for now");
            }
            self.gateways = Some((watch, informers));
        }

        let mut sources: Vec<Source> = self
            .ingresses
            .informer
            .store()
            .iter()
            .map(Source::of_ingress)
            .collect();
        let Some((gateways, _)) = &self.gateways else {
            return (sources, true);
        };
        let is_complete = gateways.informer.is_synced();
        sources.extend(gateways.informer.store().iter().map(Source::of_gateway));
        (sources, is_complete)
    }

    /// Returns the TLS Secrets and the Secrets with fragments. Both are empty until a source asks
    /// for a certificate.
    pub async fn secrets(&mut self, sources: &[Source]) -> [Indexer<Secret>; 2] {
        if self.secrets.is_none() && sources.iter().any(Source::has_issuer) {
            let fragments = ListScope {
                namespace: Some(fragment::NAMESPACE.to_owned()),
                ..secrets_of_type(fragment::SECRET_TYPE)
            };
            let scopes = [secrets_of_type(tls_secret::TYPE), fragments];
            let watches = scopes.map(|scope| Watch::new(self.informers.get(scope), &self.changed));
            for watch in &watches {
                watch.informer.synced().await;
            }
            self.secrets = Some(watches);
        }

        self.secrets
            .as_ref()
            .map(|watches| watches.each_ref().map(|watch| watch.informer.store()))
            .unwrap_or_default()
    }

    /// Returns the Secrets with issuers, accounts and records.
    pub fn storage(&self) -> Indexer<Secret> {
        self.storage.informer.store()
    }
}

fn secrets_of_type(secret_type: &str) -> ListScope {
    ListScope::fields(format!("type={secret_type}"))
}

// === impl Watch ===

impl<T: CacheObject> Watch<T> {
    fn new(informer: SharedInformer<T>, changed: &Arc<Notify>) -> Self {
        let mut changes = informer.subscribe();
        let changed = changed.clone();
        let mut task = JoinSet::new();
        task.spawn(async move {
            while changes.next().await.is_some() {
                changed.notify_one();
            }
        });
        Self {
            informer,
            _task: task,
        }
    }
}
