//! Cache of converted custom resources, shared by all watches of the same version.

use std::collections::HashMap;
use std::sync::Arc;

use apiserver_core::served_resource::ConvertedObjects;
use bytes::Bytes;
use parking_lot::Mutex;

/// Maximum size of the cached objects per version of a resource.
const MAX_CACHED_BYTES: usize = 4 * 1024 * 1024;
type SharedVersion = Arc<tokio::sync::Mutex<CachedVersion>>;

/// Recently converted objects, by group, version and plural.
#[derive(Default)]
pub(crate) struct ConversionCache {
    /// Latest revision of the CRDs, and the versions that were used since then.
    versions: Mutex<(u64, HashMap<String, SharedVersion>)>,
}

#[derive(Default)]
pub(crate) struct CachedVersion {
    /// Revision of the CRDs that the objects were converted with.
    revision: u64,
    pub(crate) converted: ConvertedObjects,
    bytes: usize,
}

// === impl ConversionCache ===

impl ConversionCache {
    /// Returns the cache of a version. A later `revision` of the CRDs outdates all others, whose CRD may be gone.
    pub(crate) fn version(&self, path: (&str, &str, &str), revision: u64) -> SharedVersion {
        let (latest, versions) = &mut *self.versions.lock();
        if *latest < revision {
            *latest = revision;
            versions.retain(|_, version| Arc::strong_count(version) > 1);
        }
        versions
            .entry([path.0, path.1, path.2].join("/"))
            .or_default()
            .clone()
    }
}

// === impl CachedVersion ===

impl CachedVersion {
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
        let in_use = cache.version(("example.com", "v1", "used"), 1);
        cache.version(("example.com", "v1", "deleted"), 1);
        assert!(Arc::ptr_eq(
            &in_use,
            &cache.version(("example.com", "v1", "used"), 2)
        ));
        assert_eq!(cache.versions.lock().1.len(), 1);
    }
}
