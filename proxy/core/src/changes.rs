//! Finds the objects and Services that a change in a cache affects.

use std::sync::Arc;

use api_typed::object::{Object, ObjectKey};
use client_core::reflector::CacheChange;
use k8s_openapi::api::discovery::v1::EndpointSlice;

/// Label with the name of an EndpointSlice's Service.
const SERVICE_LABEL: &str = "kubernetes.io/service-name";
/// Name of the index of EndpointSlices by [`service_of`].
pub const BY_SERVICE: &str = "service";

/// Returns namespace and name of an EndpointSlice's Service, if it has one.
pub fn slice_key(slice: &EndpointSlice) -> Option<ObjectKey> {
    Some(ObjectKey::new(
        slice.namespace(),
        slice.label(SERVICE_LABEL)?,
    ))
}

/// Returns the keys of an EndpointSlice in the index [`BY_SERVICE`]: `NAMESPACE/NAME` of its
/// Service, or no key if the slice belongs to no Service.
pub fn service_of(slice: &EndpointSlice) -> Vec<Arc<str>> {
    match slice_key(slice) {
        Some(key) => vec![format!("{}/{}", key.namespace, key.name).into()],
        None => Vec::new(),
    }
}

/// Returns the old and the new version of a changed object.
pub fn affected_objects<T>(change: &CacheChange<T>) -> impl Iterator<Item = &T> {
    let objects = match change {
        CacheChange::Applied { new, old } => [Some(new), old.as_ref()],
        CacheChange::Deleted { last } => [Some(last), None],
        CacheChange::Synced | CacheChange::Relisted { .. } => [None, None],
    };
    objects.into_iter().flatten().map(AsRef::as_ref)
}
