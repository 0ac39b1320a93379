//! Served resources: built-in ones, and custom ones from CRDs.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;

use api::registry::Resource;
use bytes::Bytes;

use crate::json_scan;

/// Converted objects, by their stored bytes.
pub type ConvertedObjects = BTreeMap<Bytes, Bytes>;

/// A served resource. Cheap to clone.
#[derive(Clone)]
pub enum ServedResource {
    /// A built-in resource.
    Builtin(&'static Resource),
    /// A custom resource, which is served as long as its CRD exists.
    Custom(Arc<Resource>),
}

// === impl ServedResource ===

impl Deref for ServedResource {
    type Target = Resource;

    fn deref(&self) -> &Resource {
        match self {
            ServedResource::Builtin(resource) => resource,
            ServedResource::Custom(resource) => resource,
        }
    }
}

/// Whether the CRD of a resource has a conversion webhook.
pub fn uses_webhook(resource: &Resource) -> bool {
    resource
        .crd_version
        .as_ref()
        .is_some_and(|custom| custom.conversion_webhook.is_some())
}

/// Whether a webhook must convert a stored object to the version of the resource.
pub fn needs_conversion(resource: &Resource, stored: &[u8]) -> bool {
    uses_webhook(resource)
        && json_scan::text(stored, &["apiVersion"])
            .is_some_and(|version| version != resource.api_version())
}
