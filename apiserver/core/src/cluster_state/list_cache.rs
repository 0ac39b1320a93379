//! Cache of encoded lists, for large collections that are read repeatedly at the same revision.

use std::sync::Arc;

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

/// First page of a list without selectors.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct FirstPage<'a> {
    /// Prefix of the keys.
    pub prefix: &'a str,
    /// API version of the resource, such as `v1`.
    pub version: &'a str,
    /// Maximum number of objects.
    pub limit: usize,
    pub revision: u64,
}

struct CachedList {
    prefix: String,
    version: String,
    limit: usize,
    revision: u64,
    body: BodyChunks,
}

// === impl CachedList ===

impl CachedList {
    fn page(&self) -> FirstPage<'_> {
        FirstPage {
            prefix: &self.prefix,
            version: &self.version,
            limit: self.limit,
            revision: self.revision,
        }
    }
}

// === impl ListCache ===

impl ListCache {
    /// Returns the encoded page. At the first hit it is copied into one buffer, which is sent
    /// without further copies.
    pub fn get(&self, page: FirstPage<'_>) -> Option<BodyChunks> {
        let mut bodies = self.bodies.lock();
        let cached = bodies.iter_mut().find(|cached| cached.page() == page)?;
        cached.body = BodyChunks::One(cached.body.to_bytes());
        Some(cached.body.clone())
    }

    /// Caches a body of suitable size. The cache holds at most one body per key prefix, so the new
    /// body replaces any body with the same prefix. Otherwise, if the cache is full, it replaces
    /// the oldest body.
    pub fn put(&self, page: FirstPage<'_>, body: &BodyChunks) {
        if !(MIN_BODY_BYTES..=MAX_BODY_BYTES).contains(&body.len()) {
            return;
        }

        let mut bodies = self.bodies.lock();
        bodies.retain(|cached| cached.prefix != page.prefix);
        if bodies.len() >= CACHE_SIZE {
            bodies.remove(0);
        }
        bodies.push(CachedList {
            prefix: page.prefix.to_owned(),
            version: page.version.to_owned(),
            limit: page.limit,
            revision: page.revision,
            body: body.clone(),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hits_share_one_buffer() {
        let page = FirstPage {
            prefix: "/core/pods/",
            version: "v1",
            limit: 500,
            revision: 7,
        };
        let cache = ListCache::default();
        let chunk = bytes::Bytes::from(vec![0; MIN_BODY_BYTES]);
        cache.put(
            page,
            &BodyChunks::Many([chunk.clone().into(), chunk.into()].into()),
        );
        let [first, second] = [(); 2].map(|()| cache.get(page).expect("cached").to_bytes());
        assert_eq!(
            (first.as_ptr(), first.len()),
            (second.as_ptr(), 2 * MIN_BODY_BYTES)
        );
    }

    #[test]
    fn only_the_same_page_is_found() {
        let page = FirstPage {
            prefix: "/core/pods/",
            version: "v1",
            limit: 500,
            revision: 7,
        };
        let cache = ListCache::default();
        cache.put(page, &BodyChunks::One(vec![0; MIN_BODY_BYTES].into()));
        assert!(cache.get(page).is_some());
        for other in [
            FirstPage {
                prefix: "/core/pods/a/",
                ..page
            },
            FirstPage {
                version: "v2",
                ..page
            },
            FirstPage {
                limit: usize::MAX,
                ..page
            },
            FirstPage {
                revision: 8,
                ..page
            },
        ] {
            assert!(cache.get(other).is_none());
        }
    }
}
