//! Cache of converted custom resources, shared by all watches of the same version.

use std::collections::HashMap;
use std::sync::Arc;

use apiserver_core::served_resource::ConvertedObjects;
use bytes::Bytes;
use parking_lot::Mutex;

/// Maximum size of the cached objects per version of a resource.
const MAX_CACHED_BYTES: usize = 4 * 1024 * 1024;
/// Recently converted objects, by group, version and plural.
#[derive(Default)]
pub(crate) struct ConversionCache {
    versions: Mutex<HashMap<String, Arc<tokio::sync::Mutex<CachedVersion>>>>,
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
    pub(crate) fn version(&self, path: (&str, &str, &str)) -> Arc<tokio::sync::Mutex<CachedVersion>> {
        let key = [path.0, path.1, path.2].join("/");
        self.versions.lock().entry(key).or_default().clone()
    }
}

// === impl CachedVersion ===

impl CachedVersion {
    pub(crate) fn clear_if_outdated(&mut self, revision: u64) {
        if self.revision != revision || self.bytes > MAX_CACHED_BYTES {
            *self = CachedVersion { revision, ..CachedVersion::default() };
        }
    }

    pub(crate) fn put(&mut self, stored: Bytes, converted: Bytes) {
        self.bytes += stored.len() + converted.len();
        self.converted.insert(stored, converted);
    }
}
