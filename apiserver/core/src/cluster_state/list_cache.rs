//! Cache of encoded lists, for large collections that are read repeatedly at the same revision.

use std::sync::Arc;

use api::registry::Resource;
use parking_lot::Mutex;

use crate::response::BodyChunks;

/// Minimum size of a cached body. Smaller ones are encoded again.
const MIN_BODY_BYTES: usize = 64 * 1024;
/// Maximum size of a cached body. Larger ones need too much memory.
const MAX_BODY_BYTES: usize = 4 * 1024 * 1024;
/// Maximum number of cached bodies.
const CACHE_SIZE: usize = 2;

/// Recently encoded lists. They do not become stale, because each of them belongs to one revision.
#[derive(Clone, Default)]
pub(crate) struct ListCache {
    bodies: Arc<Mutex<Vec<CachedList>>>,
}

struct CachedList {
    prefix: String,
    version: String,
    revision: u64,
    body: BodyChunks,
}

// === impl ListCache ===

impl ListCache {
    /// Returns the encoded list of all objects below `prefix` at a revision.
    pub fn get(&self, prefix: &str, resource: &Resource, revision: u64) -> Option<BodyChunks> {
        let bodies = self.bodies.lock();
        let found = bodies.iter().find(|cached| {
            cached.revision == revision && cached.prefix == prefix && cached.version == *resource.version
        })?;
        Some(found.body.clone())
    }

    /// Caches a body of suitable size. If the cache is full, this replaces the oldest body.
    pub fn put(&self, prefix: &str, resource: &Resource, revision: u64, body: &BodyChunks) {
        if !(MIN_BODY_BYTES..=MAX_BODY_BYTES).contains(&body.len()) {
            return;
        }
        let mut bodies = self.bodies.lock();
        bodies.retain(|cached| cached.prefix != prefix);
        if bodies.len() >= CACHE_SIZE {
            bodies.remove(0);
        }
        let version = resource.version.clone().into_owned();
        bodies.push(CachedList { prefix: prefix.to_owned(), version, revision, body: body.clone() });
    }
}
