//! Converts objects between served version and storage version.

use serde_json::Value;

use crate::registry::{Resource, api_version};

/// Whether the served version of a resource is also its storage version.
pub fn is_storage_version(resource: &Resource) -> bool {
    resource.stored_as.is_none()
}

/// Converts an object from the served version to the storage version.
/// Does nothing for resources with a conversion webhook.
pub fn to_storage_version(resource: &Resource, object: &mut Value) {
    let Some((group, version)) = &resource.stored_as else {
        return;
    };
    if has_conversion_webhook(resource) {
        return;
    }

    let Value::Object(map) = object else { return };
    if let Some(served) = resource.served_version() {
        (served.to_stored)(map);
    }
    map.insert("apiVersion".to_owned(), api_version(group, version).into());
}

/// Converts an object from the storage version to the served version.
/// Does nothing for resources with a conversion webhook.
pub fn from_storage_version(resource: &Resource, object: &mut Value) {
    if resource.stored_as.is_none() || has_conversion_webhook(resource) {
        return;
    }
    let Value::Object(map) = object else { return };
    if let Some(served) = resource.served_version() {
        (served.from_stored)(map);
    }
    map.insert("apiVersion".to_owned(), resource.api_version().into());
}

/// Whether the CRD of a resource has a conversion webhook.
fn has_conversion_webhook(resource: &Resource) -> bool {
    resource
        .crd_version
        .as_ref()
        .is_some_and(|version| version.conversion_webhook.is_some())
}
