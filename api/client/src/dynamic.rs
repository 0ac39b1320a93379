//! Requests for resources that are known only at run time, with JSON documents.

use bytes::Bytes;
use client_core::object::{ObjectRef, RestMapping};
use client_core::writes::ApiWrite;
use futures::future::BoxFuture;
use http::{Method, Request, header};
use kube::client::Body;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::event_recorder::EventRecorder;
use crate::params::{DeleteOptions, ListParams, Patch, Query, WriteParams};
use crate::{Client, ClientError};

// === impl Client ===

impl Client {
    /// Returns a request without a body.
    ///
    /// # Errors
    /// [`ClientError::Request`] if the path is invalid.
    pub fn new_request(method: Method, path: &str) -> Result<Request<Body>, ClientError> {
        Request::builder()
            .method(method)
            .uri(path)
            .header(header::ACCEPT, "application/json")
            .body(Body::empty())
            .map_err(ClientError::request)
    }

    /// Returns a request with a body.
    ///
    /// # Errors
    /// [`ClientError::Request`] if the path or the content type is invalid.
    pub fn new_request_with_body(
        method: Method,
        path: &str,
        content_type: &str,
        body: impl Into<Bytes>,
    ) -> Result<Request<Body>, ClientError> {
        Request::builder()
            .method(method)
            .uri(path)
            .header(header::ACCEPT, "application/json")
            .header(header::CONTENT_TYPE, content_type)
            .body(Body::from(body.into()))
            .map_err(ClientError::request)
    }

    /// Reads any path that returns JSON.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn get_path<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        serde_json::from_slice(&self.get_bytes(path).await?).map_err(ClientError::Decode)
    }

    /// Reads one object.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn get_object(&self, target: &ObjectRef) -> Result<Value, ClientError> {
        self.get_path(&target.path(None)).await
    }

    /// Reads one page of a collection, as a complete `List` document. Adds `apiVersion` and `kind` to the items, which
    /// the server omits for built-in kinds.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_page(
        &self,
        resource: &RestMapping,
        namespace: Option<&str>,
        params: &ListParams,
    ) -> Result<Value, ClientError> {
        let mut page: Value = self
            .get_path(&params.append_to(resource.collection_path(namespace)))
            .await?;
        let items = page
            .get_mut("items")
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten();
        for item in items.filter_map(Value::as_object_mut) {
            item.entry("apiVersion")
                .or_insert_with(|| Value::String(resource.api_version()));
            item.entry("kind")
                .or_insert_with(|| Value::String(resource.kind.to_string()));
        }
        Ok(page)
    }

    /// Creates an object.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn create_object(
        &self,
        resource: &RestMapping,
        namespace: Option<&str>,
        object: &Value,
        params: &WriteParams,
    ) -> Result<Value, ClientError> {
        self.send_document(
            Method::POST,
            resource.collection_path(namespace),
            object,
            params,
        )
        .await
    }

    /// Replaces an object or one of its subresources.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn replace_object(
        &self,
        target: &ObjectRef,
        subresource: Option<&str>,
        object: &Value,
        params: &WriteParams,
    ) -> Result<Value, ClientError> {
        self.send_document(Method::PUT, target.path(subresource), object, params)
            .await
    }

    /// Patches an object or one of its subresources.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn patch_object(
        &self,
        target: &ObjectRef,
        patch: &Patch,
    ) -> Result<Value, ClientError> {
        let bytes = self.patch_bytes(target, patch).await?;
        serde_json::from_slice(&bytes).map_err(ClientError::Decode)
    }

    /// Deletes an object. Returns its last state or a `Status`.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn delete_object(
        &self,
        target: &ObjectRef,
        options: &DeleteOptions,
    ) -> Result<Value, ClientError> {
        let bytes = self.delete_bytes(&target.path(None), options).await?;
        serde_json::from_slice(&bytes).map_err(ClientError::Decode)
    }

    /// Deletes all selected objects of a collection.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn delete_collection(
        &self,
        resource: &RestMapping,
        namespace: Option<&str>,
        params: &ListParams,
        options: &DeleteOptions,
    ) -> Result<Value, ClientError> {
        let path = params.append_to(resource.collection_path(namespace));
        let bytes = self.delete_bytes(&path, options).await?;
        serde_json::from_slice(&bytes).map_err(ClientError::Decode)
    }

    /// Executes a planned write. Events go to the recorder and never fail. Returns the response body (empty for
    /// events).
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn write(
        &self,
        write: ApiWrite,
        recorder: &EventRecorder,
    ) -> Result<Bytes, ClientError> {
        let (method, path, object) = match write {
            ApiWrite::Create {
                resource,
                namespace,
                object,
            } => (
                Method::POST,
                resource.collection_path(Some(&namespace)),
                object,
            ),
            ApiWrite::CreateSubresource {
                target,
                subresource,
                object,
            } => (Method::POST, target.path(Some(subresource)), object),
            ApiWrite::ReplaceSubresource {
                target,
                subresource,
                object,
            } => (Method::PUT, target.path(Some(subresource)), object),
            ApiWrite::Patch {
                target,
                subresource,
                precondition,
                kind,
                mut body,
            } => {
                precondition.add_to_patch(kind, &mut body);
                let mut patch = Patch::new(kind, body);
                patch.subresource = subresource.map(str::to_owned);
                return self.patch_bytes(&target, &patch).await;
            }
            ApiWrite::Delete {
                target,
                precondition,
                grace_period_seconds,
                propagation,
            } => {
                let options = DeleteOptions {
                    precondition,
                    grace_period_seconds,
                    propagation,
                    dry_run: false,
                };
                return self.delete_bytes(&target.path(None), &options).await;
            }
            ApiWrite::Event(event) => {
                recorder.record(event);
                return Ok(Bytes::new());
            }
        };
        self.send_bytes(
            method,
            path,
            object.to_string().into_bytes(),
            &WriteParams::default(),
        )
        .await
    }

    pub(crate) fn get_bytes<'a>(
        &'a self,
        path: &'a str,
    ) -> BoxFuture<'a, Result<Bytes, ClientError>> {
        Box::pin(async move {
            self.request_bytes(Self::new_request(Method::GET, path)?)
                .await
        })
    }

    pub(crate) fn patch_bytes<'a>(
        &'a self,
        target: &'a ObjectRef,
        patch: &'a Patch,
    ) -> BoxFuture<'a, Result<Bytes, ClientError>> {
        Box::pin(async move {
            let mut query =
                Query::new(target.path(patch.subresource.as_deref()) + &patch.kind.query());
            patch.params.add_to(&mut query, self.field_manager());
            let body = serde_json::to_vec(&patch.body).map_err(ClientError::request)?;
            let request = Self::new_request_with_body(
                Method::PATCH,
                &query.finish(),
                patch.kind.content_type(),
                body,
            )?;
            self.request_bytes(request).await
        })
    }

    pub(crate) fn delete_bytes<'a>(
        &'a self,
        path: &'a str,
        options: &'a DeleteOptions,
    ) -> BoxFuture<'a, Result<Bytes, ClientError>> {
        Box::pin(async move {
            let body = options.to_json().to_string();
            self.request_bytes(Self::new_request_with_body(
                Method::DELETE,
                path,
                "application/json",
                body,
            )?)
            .await
        })
    }

    pub(crate) fn send_bytes<'a>(
        &'a self,
        method: Method,
        path: String,
        body: Vec<u8>,
        params: &'a WriteParams,
    ) -> BoxFuture<'a, Result<Bytes, ClientError>> {
        Box::pin(async move {
            let mut query = Query::new(path);
            params.add_to(&mut query, self.field_manager());
            let request =
                Self::new_request_with_body(method, &query.finish(), "application/json", body)?;
            self.request_bytes(request).await
        })
    }

    async fn send_document(
        &self,
        method: Method,
        path: String,
        document: &Value,
        params: &WriteParams,
    ) -> Result<Value, ClientError> {
        let bytes = self
            .send_bytes(method, path, document.to_string().into_bytes(), params)
            .await?;
        serde_json::from_slice(&bytes).map_err(ClientError::Decode)
    }
}
