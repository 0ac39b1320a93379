//! Saves the objects of an informer in the disk cache, and restores them while no server is available.

use std::time::Duration;

use api_typed::object::TypedObject;
use client_core::disk_cache::encode_list;
use client_core::object::RestMapping;
use client_core::reflector::{CacheObject, Indexer};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::networking::v1::NetworkPolicy;

use super::{ListScope, ListWatcher, SharedInformer};
use crate::disk_cache::{DiskCache, Priority};

/// Time that the first list gets, even if no server is available. A server on the same host may be starting.
const RESTORE_DELAY: Duration = Duration::from_secs(1);

/// Entry of an informer in the disk cache.
#[derive(Clone)]
pub(super) struct Entry {
    cache: DiskCache,
    name: String,
    priority: Priority,
}

/// Writer of an informer's [`Entry`].
pub(super) struct Saver<T> {
    pub(super) entry: Entry,
    encode: fn(&Indexer<T>) -> serde_json::Result<Vec<u8>>,
}

// === impl Saver ===

impl<T: TypedObject> Saver<T> {
    /// Returns the writer for a scope. `None` for Leases, which change constantly and mean nothing once they are old.
    pub(super) fn new(cache: &DiskCache, scope: &ListScope) -> Option<Self> {
        let resource = RestMapping::of::<T>();
        // A pod must never start from the disk without a policy that it had.
        let priority = if resource.is::<NetworkPolicy>() {
            Priority::Urgent
        } else if resource.is::<Pod>() {
            Priority::Last
        } else {
            Priority::Normal
        };
        let [namespace, labels, fields] = [&scope.namespace, &scope.label_selector, &scope.field_selector]
            .map(|part| part.as_deref().unwrap_or_default());
        let name = format!("{} {} {namespace} {labels} {fields}", resource.plural, resource.group);
        (!resource.is::<Lease>()).then(|| Self {
            entry: Entry { cache: cache.clone(), name, priority },
            encode: |objects| encode_list::<T>(objects.iter().map(AsRef::as_ref)),
        })
    }
}

impl<T: CacheObject> Saver<T> {
    /// Saves a snapshot soon.
    pub(super) fn save(&self, objects: Indexer<T>) {
        let encode = self.encode;
        self.entry.cache.save(&self.entry.name, self.entry.priority, move || encode(&objects));
    }
}

// === impl SharedInformer ===

impl<T: CacheObject> SharedInformer<T> {
    /// Whether the objects come from the disk cache, and no server has been listed since. They then count as synced, but
    /// may be of any age, and have no resource version. The first list ends this with
    /// [`CacheChange::Relisted`](client_core::reflector::CacheChange::Relisted).
    pub fn is_restored(&self) -> bool {
        self.shared.state.lock().reflector.is_restored()
    }

    /// Returns the objects unless they come from the disk cache: for decisions that must not rest on old objects.
    pub fn listed_store(&self) -> Option<Indexer<T>> {
        let state = self.shared.state.lock();
        (!state.reflector.is_restored()).then(|| state.reflector.store().clone())
    }

    /// Replaces objects from the disk cache with what this process knows better, for all users of the informer. Has no
    /// effect on objects from a server, nor on the disk.
    pub fn amend_restored(&self, objects: Vec<T>) {
        let mut state = self.shared.state.lock();
        state.reflector.amend_restored(objects);
        self.shared.publish(&mut state);
    }
}

// === impl ListWatcher ===

impl ListWatcher {
    /// Fills the cache from the disk as soon as no server is available, unless it is synced by then.
    pub(super) async fn restore(&self) {
        let Some(entry) = &self.saved else { return };
        tokio::time::sleep(RESTORE_DELAY).await;
        if !self.cache.is_synced() {
            self.client.servers_unavailable().await;
        }
        if self.cache.is_synced() {
            return;
        }
        let Some(list) = entry.cache.load(&entry.name).await else { return };
        if let Err(error) = self.cache.restore(&list) {
            tracing::warn!(resource = %self.resource, %error, "ignoring objects of the disk cache");
        }
    }
}
