//! Objects and tokens that each pod has needed, in the disk cache. They stand in for the API while
//! no server is available, also after a reboot.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_typed::object::{Object as _, TypedObject};
use client::disk_cache::{DiskCache, Priority};
use client::{Client, ClientError};
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

/// Text of an optional object that does not exist.
const ABSENT: &str = "null";

/// Saved texts of one pod, by key.
type Texts = Mutex<BTreeMap<String, Arc<str>>>;

/// Saved objects of all pods. Each pod has one entry in the disk cache, which is removed with the
/// pod.
pub(crate) struct SavedObjects {
    client: Client,
    /// `None`: nothing is saved.
    cache: Option<DiskCache>,
    /// Texts by pod uid. They are read on first use, so that what an earlier agent has saved is
    /// kept.
    pods: Mutex<BTreeMap<String, Arc<OnceCell<Texts>>>>,
}

/// Conversion between a value and its saved text. Both functions return `None` if they fail.
pub(crate) struct Codec<T> {
    pub(crate) encode: fn(&T) -> Option<String>,
    pub(crate) decode: fn(&str) -> Option<T>,
}

fn entry_name(uid: &str) -> String {
    format!("pod-{uid}")
}

fn key<K: TypedObject>(namespace: Option<&str>, name: &str) -> String {
    format!("{}/{}/{name}", K::kind(&()), namespace.unwrap_or_default())
}

fn encode<K: TypedObject>(object: &K) -> Option<String> {
    String::from_utf8(object.to_json().ok()?).ok()
}

/// Decodes a saved object. An invalid copy counts as not saved.
fn decode<K: TypedObject>(text: &str) -> Option<K> {
    // The error itself is not logged, because it could quote a Secret.
    K::from_json(text)
        .inspect_err(|_| tracing::warn!(kind = %K::kind(&()), "ignoring an invalid saved object"))
        .ok()
}

impl SavedObjects {
    pub(crate) fn new(client: Client, cache: Option<DiskCache>) -> Arc<Self> {
        Arc::new(Self {
            client,
            cache,
            pods: Mutex::default(),
        })
    }

    /// Reads an object that a pod needs from the API. See [`SavedObjects::fetch`].
    pub(crate) async fn get<K: TypedObject>(
        &self,
        pod: &Pod,
        namespace: Option<&str>,
        name: &str,
    ) -> Result<K, ClientError> {
        let codec = Codec::<K> { encode, decode };
        self.fetch(
            pod,
            key::<K>(namespace, name),
            codec,
            self.client.get(namespace, name),
        )
        .await
    }

    /// Returns the response to a request for an object that need not exist. See
    /// [`SavedObjects::fetch`].
    pub(crate) async fn fetch_optional<K: TypedObject>(
        &self,
        pod: &Pod,
        (namespace, name): (Option<&str>, &str),
        request: impl Future<Output = Result<Option<Arc<K>>, ClientError>>,
    ) -> Result<Option<Arc<K>>, ClientError> {
        let codec = Codec::<Option<Arc<K>>> {
            encode: |object| match object {
                Some(object) => encode::<K>(object),
                None => Some(ABSENT.to_owned()),
            },
            decode: |text| {
                if text == ABSENT {
                    // The saved copy is valid, and says that the object did not exist.
                    return Some(None);
                }
                let object = decode::<K>(text)?;
                Some(Some(Arc::new(object)))
            },
        };
        self.fetch(pod, key::<K>(namespace, name), codec, request)
            .await
    }

    /// Returns the response to a request, and saves it for the pod. If no server is available,
    /// returns the saved one.
    pub(crate) async fn fetch<T>(
        &self,
        pod: &Pod,
        key: String,
        codec: Codec<T>,
        request: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        let Some(cache) = &self.cache else {
            return request.await;
        };
        let saved = self.text(pod.uid(), &key).await;

        // A request to a server that is switched off can take long to fail.
        if self.client.servers_are_unavailable()
            && let Some(value) = saved.as_deref().and_then(codec.decode)
        {
            tracing::debug!(key, "no server is available; using the saved copy");
            return Ok(value);
        }

        let value = match request.await {
            Err(error) if error.is_transient() => {
                tracing::debug!(key, "a request failed; using the saved copy, if any");
                return saved.as_deref().and_then(codec.decode).ok_or(error);
            }
            response => response?,
        };

        if let Some(text) = (codec.encode)(&value)
            && saved.as_deref() != Some(text.as_str())
        {
            self.save(cache, pod.uid(), key, text);
        }
        Ok(value)
    }

    /// Returns an object as it was saved for a pod.
    pub(crate) async fn saved<K: TypedObject>(
        &self,
        pod: &Pod,
        namespace: Option<&str>,
        name: &str,
    ) -> Option<K> {
        let text = self.text(pod.uid(), &key::<K>(namespace, name)).await?;
        decode(&text)
    }

    async fn text(&self, uid: &str, key: &str) -> Option<Arc<str>> {
        let cache = self.cache.as_ref()?;
        let cell = self.pods.lock().entry(uid.to_owned()).or_default().clone();
        let load = || async {
            let Some(entry) = cache.load(&entry_name(uid)).await else {
                return Texts::default();
            };
            // The error itself is not logged, because it could quote a Secret.
            let texts = serde_json::from_slice(&entry)
                .inspect_err(|_| tracing::warn!(uid, "ignoring the damaged saved objects of a pod"))
                .unwrap_or_default();
            Texts::new(texts)
        };
        cell.get_or_init(load).await.lock().get(key).cloned()
    }

    fn save(&self, cache: &DiskCache, uid: &str, key: String, text: String) {
        // Locked until the end, so that the entry of a pod that is forgotten meanwhile does not
        // come back.
        let pods = self.pods.lock();
        let Some(texts) = pods.get(uid).and_then(|cell| cell.get()) else {
            return;
        };
        let mut texts = texts.lock();
        texts.insert(key, text.into());
        let snapshot = texts.clone();
        cache.save(&entry_name(uid), Priority::Normal, move || {
            serde_json::to_vec(&snapshot)
        });
    }

    /// Removes the objects of a pod from the memory and the disk.
    pub(crate) fn forget(&self, uid: &str) {
        let mut pods = self.pods.lock();
        pods.remove(uid);
        if let Some(cache) = &self.cache {
            cache.remove(&entry_name(uid));
        }
    }

    /// Returns the uids of the pods whose objects were used.
    pub(crate) fn pod_uids(&self) -> Vec<String> {
        self.pods.lock().keys().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use bytes::Bytes;
    use client::kube::client::Body;
    use http_body_util::Full;
    use k8s_openapi::api::core::v1::Secret;

    use super::*;

    /// Returns the objects of an agent whose server answers all requests with this code.
    fn agent(cache: &DiskCache, code: u16) -> Arc<SavedObjects> {
        let service = tower::service_fn(move |_: http::Request<Body>| async move {
            let body = Bytes::from_static(
                br#"{"apiVersion":"v1","kind":"Secret","metadata":{"name":"s"}}"#,
            );
            Ok::<_, Infallible>(
                http::Response::builder()
                    .status(code)
                    .body(Full::new(body))
                    .unwrap(),
            )
        });
        SavedObjects::new(Client::in_process(service, |_| {}), Some(cache.clone()))
    }

    #[tokio::test]
    async fn objects_outlast_restarts_until_their_pod_is_removed() {
        let folder = tempfile::tempdir().unwrap();
        let cache = DiskCache::new(folder.path().join("cache"), "node");
        let pod = Pod::default();
        let get = async |code, name: &str| {
            let found = agent(&cache, code)
                .get::<Secret>(&pod, Some("d"), name)
                .await
                .is_ok();
            cache.flush().await;
            found
        };
        assert!(get(200, "a").await && get(200, "b").await);
        assert!(get(503, "a").await && get(503, "b").await && !get(503, "c").await);
        assert!(!get(403, "a").await, "an answer of the server counts");
        agent(&cache, 200).forget(pod.uid());
        cache.flush().await;
        assert!(!get(503, "a").await);
    }
}
