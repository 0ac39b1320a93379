//! Entry of an informer in the disk cache, from which it is restored while no server is available.

use client_core::disk_cache::encode_list;
use client_core::object::RestMapping;
use client_core::reflector::{AnyIndexer, CacheObject};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::networking::v1::NetworkPolicy;

use super::ListScope;
use crate::disk_cache::{DiskCache, Priority};

/// Returns the JSON of a cached object.
pub(super) type Encode = fn(&dyn CacheObject) -> serde_json::Result<Vec<u8>>;

/// Saves and loads the objects of one informer.
pub(super) struct Saver {
    cache: DiskCache,
    name: String,
    priority: Priority,
    encode: Encode,
}

// === impl Saver ===

impl Saver {
    /// Returns the saver for a scope. `None` for Leases, which change constantly and mean nothing once they are old.
    pub(super) fn new(
        cache: &DiskCache,
        resource: &RestMapping,
        scope: &ListScope,
        encode: Encode,
    ) -> Option<Self> {
        // A pod must never start from the disk without a policy that it had.
        let priority = if resource.is::<NetworkPolicy>() {
            Priority::Urgent
        } else if resource.is::<Pod>() {
            Priority::Last
        } else {
            Priority::Normal
        };
        let [namespace, labels, fields] = [
            &scope.namespace,
            &scope.label_selector,
            &scope.field_selector,
        ]
        .map(|part| part.as_deref().unwrap_or_default());
        let name = format!(
            "{} {} {namespace} {labels} {fields}",
            resource.plural, resource.group
        );
        (!resource.is::<Lease>()).then(|| Self {
            cache: cache.clone(),
            name,
            priority,
            encode,
        })
    }

    /// Saves a snapshot soon.
    pub(super) fn save(&self, objects: AnyIndexer) {
        let encode = self.encode;
        let list = move || encode_list(objects.iter().map(|object| encode(object.as_ref())));
        self.cache.save(&self.name, self.priority, list);
    }

    /// Returns the saved list, if there is one.
    pub(super) async fn load(&self) -> Option<Vec<u8>> {
        self.cache.load(&self.name).await
    }
}
