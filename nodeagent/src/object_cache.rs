//! TTL cache of the ConfigMaps and Secrets that the node's pods use. They are fetched individually.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api_typed::object::TypedObject;
use client::Client;
use client::disk_cache::DiskCache;
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret};
use parking_lot::Mutex;

use crate::saved_objects::SavedObjects;

const CACHE_TTL: Duration = Duration::from_secs(45);
/// Time for which an entry is kept as a fallback for an unavailable API.
const RETENTION: Duration = CACHE_TTL.saturating_mul(10);

/// Time of the request, and the object. `None` if it did not exist.
type CacheEntry<K> = (Instant, Option<Arc<K>>);

/// TTL cache of one kind of object.
pub(crate) struct ObjectCache<K> {
    client: Client,
    saved: Arc<SavedObjects>,
    entries: Mutex<BTreeMap<(String, String), CacheEntry<K>>>,
}

/// Caches of the kinds to which pods refer.
pub(crate) struct ReferencedObjects {
    pub(crate) config_maps: ObjectCache<ConfigMap>,
    pub(crate) secrets: ObjectCache<Secret>,
    pub(crate) saved: Arc<SavedObjects>,
}

// === impl ReferencedObjects ===

impl ReferencedObjects {
    pub(crate) fn new(client: &Client, disk_cache: Option<DiskCache>) -> Self {
        let saved = SavedObjects::new(client.clone(), disk_cache);
        Self {
            config_maps: ObjectCache::new(client, &saved),
            secrets: ObjectCache::new(client, &saved),
            saved,
        }
    }
}

// === impl ObjectCache ===

impl<K: TypedObject> ObjectCache<K> {
    fn new(client: &Client, saved: &Arc<SavedObjects>) -> Self {
        Self {
            client: client.clone(),
            saved: saved.clone(),
            entries: Mutex::default(),
        }
    }

    /// Returns an object for a pod, or `None` if it does not exist. A cached object must have been
    /// fetched at or after `since` and within the TTL; but if the API is not available, any cached
    /// or saved object is returned.
    pub(crate) async fn get(
        &self,
        pod: &Pod,
        namespace: &str,
        name: &str,
        since: Option<Instant>,
    ) -> Result<Option<Arc<K>>, client::ClientError> {
        self.saved
            .fetch_optional(
                pod,
                (Some(namespace), name),
                self.fetch(namespace, name, since),
            )
            .await
    }

    async fn fetch(
        &self,
        namespace: &str,
        name: &str,
        since: Option<Instant>,
    ) -> Result<Option<Arc<K>>, client::ClientError> {
        let key = (namespace.to_owned(), name.to_owned());
        let cached = self.entries.lock().get(&key).cloned();
        let requested_at = Instant::now();
        if let Some((fetched_at, Some(object))) = &cached
            && is_fresh(*fetched_at, since, requested_at)
        {
            return Ok(Some(object.clone()));
        }

        let object = match self.client.get_opt::<K>(Some(namespace), name).await {
            Ok(object) => object.map(Arc::new),
            Err(error) => match cached {
                Some((_, Some(object))) if error.is_transient() => {
                    // The error is left out, because it could quote a Secret.
                    tracing::debug!(
                        namespace,
                        name,
                        "the API is unavailable; using a cached object"
                    );
                    return Ok(Some(object));
                }
                _ => return Err(error),
            },
        };

        let mut entries = self.entries.lock();
        entries.retain(|_, (fetched_at, _)| fetched_at.elapsed() < RETENTION);
        // A late response must not replace a newer one: volumes must not go back to older content.
        if entries
            .get(&key)
            .is_none_or(|(fetched_at, _)| *fetched_at <= requested_at)
        {
            entries.insert(key, (requested_at, object.clone()));
        }
        Ok(object)
    }
}

/// Whether an object requested at `requested_at` is within the TTL and not older than `since`.
fn is_fresh(requested_at: Instant, since: Option<Instant>, now: Instant) -> bool {
    now.saturating_duration_since(requested_at) < CACHE_TTL
        && since.is_none_or(|since| requested_at >= since)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_cached_before_pod_creation_are_refetched() {
        let before = Instant::now();
        let pod_created = before + Duration::from_secs(10);
        let now = pod_created + Duration::from_secs(10);
        assert!(!is_fresh(before, Some(pod_created), now));
        assert!(is_fresh(before, None, now));
        assert!(is_fresh(pod_created, Some(pod_created), now));
        assert!(!is_fresh(
            pod_created,
            Some(pod_created),
            pod_created + CACHE_TTL
        ));
    }
}
