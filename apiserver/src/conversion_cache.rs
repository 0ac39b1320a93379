//! Cache of converted custom resources, shared by all watches of the same version.
//!
//! Without it, each watch would call the conversion webhook for each event. A change to any CRD
//! invalidates the whole cache.

use std::collections::HashMap;
use std::sync::Arc;

use apiserver_core::served_resource::ConvertedObjects;
use bytes::Bytes;
use parking_lot::Mutex;

/// Maximum size of the cached objects per version of a resource.
const MAX_CACHED_BYTES: usize = 4 * 1024 * 1024;

/// Cache of one version. Its lock is held during the webhook call, so that other watches wait for
/// the result instead of repeating the call.
type SharedVersion = Arc<tokio::sync::Mutex<CachedVersion>>;

/// Recently converted objects, by group, version and plural.
#[derive(Default)]
pub(crate) struct ConversionCache {
    state: Mutex<CacheState>,
}

#[derive(Default)]
struct CacheState {
    /// Latest known revision of the CRDs.
    crd_revision: u64,
    /// Caches by `GROUP/VERSION/PLURAL`.
    versions: HashMap<String, SharedVersion>,
}

/// Objects that were converted to one version of a resource.
#[derive(Default)]
pub(crate) struct CachedVersion {
    /// Revision of the CRDs that the objects were converted with.
    revision: u64,
    pub(crate) converted: ConvertedObjects,
    /// Total size of the stored and converted objects.
    bytes: usize,
}

// === impl ConversionCache ===

impl ConversionCache {
    /// Returns the cache of one version of a resource. `revision` is the current revision of the
    /// CRDs.
    pub(crate) fn for_version(
        &self,
        (group, version, plural): (&str, &str, &str),
        revision: u64,
    ) -> SharedVersion {
        let mut state = self.state.lock();

        // A CRD has changed or was deleted, so free the caches that no watch is using right now.
        if state.crd_revision < revision {
            state.crd_revision = revision;
            state
                .versions
                .retain(|_, cache| Arc::strong_count(cache) > 1);
        }

        let key = [group, version, plural].join("/");
        state.versions.entry(key).or_default().clone()
    }
}

// === impl CachedVersion ===

impl CachedVersion {
    /// Empties the cache if the CRDs have changed, or if the cache has grown too large.
    pub(crate) fn clear_if_outdated(&mut self, revision: u64) {
        if self.revision != revision || self.bytes > MAX_CACHED_BYTES {
            *self = CachedVersion {
                revision,
                ..CachedVersion::default()
            };
        }
    }

    pub(crate) fn put(&mut self, stored: Bytes, converted: Bytes) {
        self.bytes += stored.len() + converted.len();
        self.converted.insert(stored, converted);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_of_a_crd_removes_the_versions_that_are_not_in_use() {
        let cache = ConversionCache::default();
        let in_use = cache.for_version(("example.com", "v1", "used"), 1);
        cache.for_version(("example.com", "v1", "deleted"), 1);
        assert!(Arc::ptr_eq(
            &in_use,
            &cache.for_version(("example.com", "v1", "used"), 2)
        ));
        assert_eq!(cache.state.lock().versions.len(), 1);
    }
}
