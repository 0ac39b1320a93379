//! Requests for typed objects. The generic functions only encode and decode, so that the rest is compiled once.

use api_typed::json::FromJson;
use api_typed::object::{ObjectKey, TypedObject};
use client_core::object::{ObjectRef, RestMapping};
use futures::future::BoxFuture;
use http::Method;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ListMeta;
use serde::Deserialize;
use serde_json::json;
use serde_json::value::RawValue;

use crate::params::{DeleteOptions, ListParams, Patch, WriteParams};
use crate::{Client, ClientError};

/// All objects of a collection.
#[derive(Debug)]
pub struct ObjectList<K> {
    /// Resource version of the collection.
    pub resource_version: String,
    /// Objects of the collection.
    pub items: Vec<K>,
}

#[derive(Deserialize)]
struct ListPage<'a> {
    #[serde(default)]
    metadata: ListMeta,
    #[serde(borrow, default)]
    items: Vec<&'a RawValue>,
}

// === impl Client ===

impl Client {
    /// Reads one object. `namespace` is ignored for cluster-scoped kinds.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn get<K: TypedObject>(
        &self,
        namespace: Option<&str>,
        name: &str,
    ) -> Result<K, ClientError> {
        let path = RestMapping::of::<K>().object_path(namespace, name, None);
        decode(&self.get_bytes(&path).await?)
    }

    /// Reads one object; returns `None` if it does not exist.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn get_opt<K: TypedObject>(
        &self,
        namespace: Option<&str>,
        name: &str,
    ) -> Result<Option<K>, ClientError> {
        crate::unless_missing(self.get(namespace, name).await)
    }

    /// Reads all pages of a collection, in one namespace or in all.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list<K: TypedObject>(
        &self,
        namespace: Option<&str>,
        params: &ListParams,
    ) -> Result<ObjectList<K>, ClientError> {
        let path = RestMapping::of::<K>().collection_path(namespace);
        let mut items = Vec::new();
        let mut add = |json: &str| K::from_json(json).map(|object| items.push(object));
        let resource_version = self.list_items(path, params.clone(), &mut add).await?;
        Ok(ObjectList {
            resource_version,
            items,
        })
    }

    /// Calls `add` with the JSON of each object of a collection. Returns its resource version.
    fn list_items<'a>(
        &'a self,
        path: String,
        mut params: ListParams,
        add: &'a mut (dyn FnMut(&str) -> serde_json::Result<()> + Send),
    ) -> BoxFuture<'a, Result<String, ClientError>> {
        params
            .limit
            .get_or_insert(client_core::reflector::PAGE_SIZE);
        Box::pin(async move {
            loop {
                let request = Self::new_request(Method::GET, &params.append_to(path.clone()))?;
                let body = self.request_bytes(request).await?;
                let page: ListPage<'_> =
                    serde_json::from_slice(&body).map_err(ClientError::Decode)?;
                for item in page.items {
                    add(item.get()).map_err(ClientError::Decode)?;
                }

                let Some(token) = page.metadata.continue_.filter(|token| !token.is_empty()) else {
                    return Ok(page.metadata.resource_version.unwrap_or_default());
                };
                params.continue_token = Some(token);
                params.resource_version = None;
            }
        })
    }

    /// Creates an object in its own namespace.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn create<K: TypedObject>(&self, object: &K) -> Result<K, ClientError> {
        let path = RestMapping::of::<K>().collection_path(
            api_typed::object::Object::metadata(object)
                .namespace
                .as_deref(),
        );
        let body = object.to_json().map_err(ClientError::request)?;
        decode(
            &self
                .send_bytes(Method::POST, path, body, &WriteParams::default())
                .await?,
        )
    }

    /// Replaces an object, if its resource version has not changed. Unknown fields are lost, so use this only for
    /// kinds that other programs do not extend, such as Leases.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn replace<K: TypedObject>(&self, object: &K) -> Result<K, ClientError> {
        let path = ObjectRef::to(object).path(None);
        let body = object.to_json().map_err(ClientError::request)?;
        decode(
            &self
                .send_bytes(Method::PUT, path, body, &WriteParams::default())
                .await?,
        )
    }

    /// Patches an object or one of its subresources.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn patch<K: TypedObject>(
        &self,
        namespace: Option<&str>,
        name: &str,
        patch: &Patch,
    ) -> Result<K, ClientError> {
        decode(
            &self
                .patch_bytes(&target::<K>(namespace, name), patch)
                .await?,
        )
    }

    /// Deletes an object.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn delete<K: TypedObject>(
        &self,
        namespace: Option<&str>,
        name: &str,
        options: &DeleteOptions,
    ) -> Result<(), ClientError> {
        self.delete_bytes(&target::<K>(namespace, name).path(None), options)
            .await
            .map(drop)
    }

    /// Evicts a pod: deletes it unless a disruption budget forbids that.
    ///
    /// # Errors
    /// See [`ClientError`]; code 429 if a disruption budget forbids the eviction.
    pub async fn evict(&self, pod: &ObjectKey, options: &DeleteOptions) -> Result<(), ClientError> {
        let eviction = json!({
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": {"namespace": &*pod.namespace, "name": &*pod.name},
            "deleteOptions": options.to_json(),
        });
        let path = ObjectRef::of::<Pod>(pod.clone()).path(Some("eviction"));
        let body = eviction.to_string().into_bytes();
        self.send_bytes(Method::POST, path, body, &WriteParams::default())
            .await
            .map(drop)
    }
}

fn target<K: TypedObject>(namespace: Option<&str>, name: &str) -> ObjectRef {
    ObjectRef::of::<K>(ObjectKey::new(namespace.unwrap_or_default(), name))
}

fn decode<T: FromJson>(body: &[u8]) -> Result<T, ClientError> {
    api_typed::json::decode(body).map_err(ClientError::Decode)
}
