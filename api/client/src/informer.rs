//! Shared informers: one list-watch per kind and scope in the process.
//!
//! Only [`SharedInformer`] and [`ChangeStream`] know the type of the objects. They wrap [`AnyInformer`] and
//! [`AnyChangeStream`], so that caches, requests and tasks are compiled once and not for each kind.

mod cache;
mod list_watcher;
mod saved;
mod typed;

use std::any::TypeId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_typed::object::{Object, TypedObject};
use client_core::compact_meta::CompactMeta;
use client_core::list_watch_codec::JSON;
use client_core::object::RestMapping;
use client_core::packed_object::PackedObject;
use client_core::packed_pod::PackedPod;
use client_core::reflector::ObjectType;
use client_core::transform::{AnyTransform, Transform};
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};

pub use self::cache::{AnyChangeStream, AnyInformer};
use self::list_watcher::ListWatcher;
use self::saved::{Encode, Saver};
pub use self::typed::{ChangeStream, SharedInformer};
use crate::Client;
use crate::disk_cache::DiskCache;
use crate::params::ListParams;

/// Time without a line after which a watch is opened again. Servers send a bookmark about once a
/// minute. This only starts a retry: a server that is not current ends its watches (ADR 094).
const WATCH_IDLE_TIMEOUT: Duration = Duration::from_secs(150);

/// `Accept` header for the peer view of Nodes. Servers ignore parameters that they do not know.
const PEER_VIEW: &str = "application/json;view=peer";

/// Part of a collection that is cached.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ListScope {
    /// Namespace; `None` for all namespaces.
    pub namespace: Option<String>,
    /// Label selector; `None` for all objects.
    pub label_selector: Option<String>,
    /// Field selector; `None` for all objects.
    pub field_selector: Option<String>,
    /// Whether the peer view of Nodes is requested: see [`ListScope::peers`].
    pub is_peer_view: bool,
}

/// Creates and shares the informers of a process. They stop after the last clone is dropped.
#[derive(Clone, derive_more::Debug)]
#[debug("InformerFactory({client:?})")]
pub struct InformerFactory {
    client: Client,
    /// Time without a line after which a watch is reopened; `None` for no limit.
    idle_timeout: Option<Duration>,
    disk_cache: Option<DiskCache>,
    shared: Arc<InformerRegistry>,
}

type CacheId = (TypeId, RestMapping, ListScope);

struct InformerRegistry {
    caches: Mutex<BTreeMap<CacheId, InformerHandle>>,
    /// Transforms by the type of the objects.
    transforms: Mutex<BTreeMap<TypeId, &'static dyn AnyTransform>>,
    stop: CancellationToken,
    _stop_on_drop: DropGuard,
}

/// Running informer. Dropping the handle stops it.
struct InformerHandle {
    informer: AnyInformer,
    _stop_on_drop: DropGuard,
}

// === impl ListScope ===

impl ListScope {
    /// Returns the scope of the whole collection.
    pub fn all() -> Self {
        Self::default()
    }

    /// Returns the scope of objects with these fields, for example `spec.nodeName=node-1`.
    pub fn fields(selector: impl Into<String>) -> Self {
        Self {
            field_selector: Some(selector.into()),
            ..Self::default()
        }
    }

    /// Returns the scope of the object with this name.
    pub fn name(name: &str) -> Self {
        Self::fields(format!("metadata.name={name}"))
    }

    /// Returns the scope of all Nodes as other nodes need them: with only their pod CIDRs, internal addresses, and the
    /// conditions `Ready` and `PodNetworkUnreachable` (ADR 062).
    pub fn peers() -> Self {
        Self {
            is_peer_view: true,
            ..Self::default()
        }
    }

    /// Returns the scope of one namespace.
    pub fn namespace(namespace: impl Into<String>) -> Self {
        Self {
            namespace: Some(namespace.into()),
            ..Self::default()
        }
    }

    /// Returns the `Accept` header for objects that are not reduced to their metadata.
    fn accept(&self) -> &'static str {
        if self.is_peer_view { PEER_VIEW } else { JSON }
    }

    fn params(&self) -> ListParams {
        ListParams {
            label_selector: self.label_selector.clone(),
            field_selector: self.field_selector.clone(),
            ..ListParams::default()
        }
    }
}

// === impl InformerFactory ===

impl InformerFactory {
    /// Creates a factory without informers.
    pub fn new(client: Client) -> Self {
        let stop = CancellationToken::new();
        let shared = InformerRegistry {
            caches: Mutex::default(),
            transforms: Mutex::default(),
            _stop_on_drop: stop.clone().drop_guard(),
            stop,
        };
        // In-process watches cannot lose their server.
        let idle_timeout = client.server_url().is_some().then_some(WATCH_IDLE_TIMEOUT);
        Self {
            client,
            idle_timeout,
            disk_cache: None,
            shared: Arc::new(shared),
        }
    }

    /// Sets the disk cache of typed informers that are created later. They save their objects in it, and start from it if
    /// no server is available: see [`SharedInformer::is_restored`] and [`Client::monitor_servers`].
    #[must_use]
    pub fn with_disk_cache(self, disk_cache: Option<DiskCache>) -> Self {
        Self { disk_cache, ..self }
    }

    /// Returns the disk cache of the informers.
    pub fn disk_cache(&self) -> Option<&DiskCache> {
        self.disk_cache.as_ref()
    }

    /// Sets the transform for objects of a type. It applies only to informers that are created later.
    #[must_use]
    pub fn with_transform<K: Object>(self, transform: &'static Transform<K>) -> Self {
        self.set_transform(TypeId::of::<K>(), transform);
        self
    }

    fn set_transform(&self, object_type: TypeId, transform: &'static dyn AnyTransform) {
        self.shared.transforms.lock().insert(object_type, transform);
    }

    /// Returns the client of the informers.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the informer of a type, and starts it if necessary. Must be called within a runtime.
    pub fn get<K: TypedObject>(&self, scope: ListScope) -> SharedInformer<K> {
        let encode: Encode = |object| object.typed::<K>().to_json();
        SharedInformer::new(self.informer(
            ObjectType::of::<K>(),
            RestMapping::of::<K>(),
            scope,
            Some(encode),
        ))
    }

    /// Like [`Self::get`], for a type that is known only at run time. Both return the same cache for the same type. If
    /// this function starts it, it is not saved in the disk cache.
    pub fn get_any(
        &self,
        object_type: ObjectType,
        resource: RestMapping,
        scope: ListScope,
    ) -> AnyInformer {
        self.informer(object_type, resource, scope, None)
    }

    /// Returns the informer of all pods that scheduler and controllers share.
    pub fn packed_pods(&self) -> SharedInformer<PackedPod> {
        let object_type = ObjectType::of::<PackedPod>();
        SharedInformer::new(self.get_any(object_type, RestMapping::of::<Pod>(), ListScope::all()))
    }

    /// Returns the informer that caches all objects of a kind as JSON. It shares nothing with the
    /// informer of [`Self::get`].
    pub fn packed<K: TypedObject>(&self) -> SharedInformer<PackedObject<K>> {
        let object_type = ObjectType::of::<PackedObject<K>>();
        SharedInformer::new(self.get_any(object_type, RestMapping::of::<K>(), ListScope::all()))
    }

    /// Returns an informer that caches only the compact metadata, for a resource that is known only at run time.
    pub fn metadata(&self, resource: RestMapping, scope: ListScope) -> SharedInformer<CompactMeta> {
        SharedInformer::new(self.get_any(ObjectType::of::<CompactMeta>(), resource, scope))
    }

    /// Stops the informers of a resource that is no longer served. Existing clones keep their last state; later calls
    /// create new informers.
    pub fn forget(&self, resource: &RestMapping) {
        let mut caches = self.shared.caches.lock();
        caches.retain(|(_, cached, _), _| cached != resource);
    }

    /// Returns an informer, and starts it if necessary. With `encode`, its objects are saved in the disk cache.
    fn informer(
        &self,
        object_type: ObjectType,
        resource: RestMapping,
        scope: ListScope,
        encode: Option<Encode>,
    ) -> AnyInformer {
        let id = (object_type.id(), resource.clone(), scope.clone());
        let mut caches = self.shared.caches.lock();
        if let Some(existing) = caches.get(&id) {
            return existing.informer.clone();
        }

        let transform = self
            .shared
            .transforms
            .lock()
            .get(&object_type.id())
            .copied();
        let saver = self
            .disk_cache
            .as_ref()
            .and_then(|cache| Saver::new(cache, &resource, &scope, encode?));
        let informer = AnyInformer::new(object_type, transform, saver);
        let stop = self.shared.stop.child_token();
        let handle = InformerHandle {
            informer: informer.clone(),
            _stop_on_drop: stop.clone().drop_guard(),
        };
        caches.insert(id, handle);

        let list_watcher = ListWatcher {
            client: self.client.clone(),
            resource,
            scope,
            partial: object_type.id() == TypeId::of::<CompactMeta>(),
            idle_timeout: self.idle_timeout,
            cache: informer.clone(),
        };
        list_watcher.spawn(stop);
        informer
    }
}

#[cfg(test)]
mod tests;
