//! Kinds as values. They are all that the cache and the informers need to know of a type.

use std::any::TypeId;

use api_typed::json::FromJson;
use api_typed::object::TypedObject;
use client_core::packed_object::{Packed, PackedObject};
use client_core::packed_pod::PackedPod;
use client_core::reflector::{AnyObject, CacheObject, ObjectType};
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::{Endpoints, Pod};
use k8s_openapi::api::discovery::v1::EndpointSlice;

use super::entry::Entry;
use crate::framework::write::RestMapping;

/// Kind that has a table in the cache, and the form in which an informer delivers its objects.
#[derive(Clone, Copy)]
pub struct CachedKind {
    /// Type that controllers read, which identifies the table.
    pub(crate) id: TypeId,
    resource: fn() -> RestMapping,
    object_type: ObjectType,
    entry: fn(AnyObject) -> Entry,
}

// === impl CachedKind ===

impl CachedKind {
    /// Returns the kind `K`, with an informer of decoded objects.
    pub fn decoded<K: TypedObject>() -> Self {
        Self {
            id: TypeId::of::<K>(),
            resource: RestMapping::of::<K>,
            object_type: ObjectType::of::<K>(),
            entry: |object| Entry::plain(object.into_typed::<K>()),
        }
    }

    /// Returns the kind `K`, with an informer of packed objects of type `P`.
    fn packed<K: TypedObject, P: Packed<K> + CacheObject + FromJson>() -> Self {
        Self {
            id: TypeId::of::<K>(),
            resource: RestMapping::of::<K>,
            object_type: ObjectType::of::<P>(),
            entry: |object| Entry::packed::<K, P>(object.into_typed()),
        }
    }

    /// Returns the form in which a server caches all objects of the kind.
    ///
    /// Kinds that are numerous and found by indexes are packed. Nodes and Services stay decoded,
    /// because controllers read all of them.
    #[must_use]
    pub fn packed_if_numerous(self) -> Self {
        let packed = [
            Self::packed::<Pod, PackedPod>(),
            Self::packed::<Deployment, PackedObject<Deployment>>(),
            Self::packed::<ReplicaSet, PackedObject<ReplicaSet>>(),
            Self::packed::<EndpointSlice, PackedObject<EndpointSlice>>(),
            Self::packed::<Endpoints, PackedObject<Endpoints>>(),
        ];
        packed
            .into_iter()
            .find(|kind| kind.id == self.id)
            .unwrap_or(self)
    }

    /// Returns the resource of the kind.
    pub fn resource(&self) -> RestMapping {
        (self.resource)()
    }

    /// Returns the type of the objects that the informer must deliver.
    pub fn object_type(&self) -> ObjectType {
        self.object_type
    }

    /// Whether the informer delivers packed objects.
    pub(crate) fn is_packed(&self) -> bool {
        self.object_type.id() != self.id
    }

    /// Returns the entry for an object of [`Self::object_type`].
    pub(crate) fn entry(&self, object: AnyObject) -> Entry {
        (self.entry)(object)
    }
}
