//! Client of the blob API of nodes.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use futures::StreamExt as _;
use http::{Method, Request, Response, StatusCode, header};
use oci::Digest;
use registry_core::node_api::{self, Inventory};
use serde::de::DeserializeOwned;
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

use crate::body;
use crate::clock::timeout;
use crate::cluster::{Cluster, Session};

/// How long a node has to accept a connection, and to answer a request that needs no work.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a node has to hash and sync a blob of unknown size.
const SYNC_TIMEOUT: Duration = Duration::from_secs(300);

/// How long a node has to sync a blob of this size, on a slow and busy disk.
pub(crate) fn sync_timeout(size: u64) -> Duration {
    Duration::from_secs(30 + size / (5 << 20)).min(SYNC_TIMEOUT)
}

/// Runs the transfer of a blob, and fails if it is slower than 128 KiB/s. Otherwise a node that sends a byte now and
/// then would stop the repair and the garbage collection of the whole cluster.
pub(crate) async fn transfer<T>(
    node: &str,
    size: u64,
    work: impl Future<Output = Result<T, NodeError>>,
) -> Result<T, NodeError> {
    let limit = 2 * sync_timeout(size) + Duration::from_secs(size.min(1 << 40) >> 17);
    let message = || format!("{size} bytes were not transferred in {} s", limit.as_secs());
    timeout(limit, work)
        .await
        .map_err(|_| NodeError::new(node, message()))?
}

const MAX_JSON_BYTES: usize = 64 << 20;
const MAX_ERROR_BYTES: usize = 4096;

/// Why a request to a node has failed.
#[derive(Debug, Clone, thiserror::Error)]
#[error("node {node}: {message}")]
pub(crate) struct NodeError {
    pub(crate) node: String,
    /// The status of the answer, if there was one.
    pub(crate) status: Option<StatusCode>,
    pub(crate) message: String,
}

/// Sends each request on a connection of its own, so that nothing stays open while the registry is idle.
pub(crate) struct Nodes {
    cluster: Arc<dyn Cluster>,
}

/// Returns the `Content-Length`.
pub(crate) fn content_length(headers: &http::HeaderMap) -> Option<u64> {
    headers
        .get(header::CONTENT_LENGTH)?
        .to_str()
        .ok()?
        .parse()
        .ok()
}

// === impl NodeError ===

impl NodeError {
    pub(crate) fn new(node: &str, message: impl ToString) -> Self {
        Self {
            node: node.to_owned(),
            status: None,
            message: message.to_string(),
        }
    }

    pub(crate) fn is_not_found(&self) -> bool {
        self.status == Some(StatusCode::NOT_FOUND)
    }

    /// Returns the first few errors as one message.
    pub(crate) fn join(errors: &[Self]) -> String {
        errors
            .iter()
            .take(4)
            .map(Self::to_string)
            .collect::<Vec<_>>()
            .join("; ")
    }
}

// === impl Nodes ===

impl Nodes {
    pub(crate) fn new(cluster: Arc<dyn Cluster>) -> Self {
        Self { cluster }
    }

    /// Sends a request without a body. An answer that is no success is an error.
    pub(crate) async fn call(
        &self,
        node: &str,
        method: Method,
        path: &str,
    ) -> Result<Response<Body>, NodeError> {
        self.send(node, Request::builder().method(method).uri(path), None)
            .await
    }

    /// Sends a request with a body of this length, if it is known.
    pub(crate) async fn write(
        &self,
        node: &str,
        method: Method,
        path: &str,
        (body, length): (Body, Option<u64>),
    ) -> Result<Response<Body>, NodeError> {
        let request = Request::builder().method(method).uri(path);
        let request = length.into_iter().fold(request, |request, length| {
            request.header(header::CONTENT_LENGTH, length)
        });
        self.send(node, request, Some((body, SYNC_TIMEOUT))).await
    }

    /// Returns the size of a copy, and protects it from the next sweep.
    pub(crate) async fn touch(
        &self,
        node: &str,
        namespace: &str,
        digest: &Digest,
    ) -> Result<u64, NodeError> {
        let response = self
            .call(node, Method::HEAD, &node_api::blob_path(namespace, digest))
            .await?;
        content_length(response.headers())
            .ok_or_else(|| NodeError::new(node, "the answer has no Content-Length"))
    }

    /// Deletes a copy, unless it was written or touched within `min_age`. Returns whether it did.
    pub(crate) async fn delete(
        &self,
        node: &str,
        namespace: &str,
        digest: &Digest,
        min_age: Duration,
    ) -> Result<bool, NodeError> {
        let path = format!(
            "{}?minAgeSeconds={}",
            node_api::blob_path(namespace, digest),
            min_age.as_secs()
        );
        match self.call(node, Method::DELETE, &path).await {
            Err(NodeError {
                status: Some(StatusCode::NOT_FOUND | StatusCode::PRECONDITION_FAILED),
                ..
            }) => Ok(false),
            result => result.map(|_| true),
        }
    }

    pub(crate) async fn inventory(&self, node: &str) -> Result<Inventory, NodeError> {
        let exchange = async {
            Self::json(
                node,
                self.call(node, Method::GET, node_api::INVENTORY_PATH)
                    .await?,
            )
            .await
        };
        timeout(ANSWER_TIMEOUT, exchange)
            .await
            .map_err(|_| NodeError::new(node, "no list of its blobs in 10 s"))?
    }

    /// Reads the JSON of an answer.
    pub(crate) async fn json<T: DeserializeOwned>(
        node: &str,
        response: Response<Body>,
    ) -> Result<T, NodeError> {
        let bytes = body::read(response.into_body(), MAX_JSON_BYTES)
            .await
            .map_err(|error| NodeError::new(node, error))?;
        serde_json::from_slice(&bytes)
            .map_err(|error| NodeError::new(node, format!("invalid answer: {error}")))
    }

    /// Sends a request. One with a body may take any time, unless it makes no progress for the given duration.
    pub(crate) async fn send(
        &self,
        node: &str,
        request: http::request::Builder,
        body: Option<(Body, Duration)>,
    ) -> Result<Response<Body>, NodeError> {
        let max_wait = body
            .as_ref()
            .map_or(ANSWER_TIMEOUT, |(_, max_wait)| *max_wait);
        let progress = Arc::new(Notify::new());
        let body = body.map_or_else(Body::empty, |(body, _)| {
            let progress = progress.clone();
            Body::from_stream(
                body.into_data_stream()
                    .inspect(move |_| progress.notify_one()),
            )
        });
        let request = request
            .header(header::HOST, "node")
            .body(body)
            .map_err(|error| NodeError::new(node, error))?;
        let stream = timeout(ANSWER_TIMEOUT, self.cluster.connect(node, Session::Blobs)).await;
        let stream = stream.map_err(|_| NodeError::new(node, "no connection in 10 s"))?;
        let stream = stream.map_err(|error| NodeError::new(node, error))?;
        let failed = |error: hyper::Error| match std::error::Error::source(&error) {
            Some(cause) => NodeError::new(node, format!("{error}: {cause}")),
            None => NodeError::new(node, error),
        };
        let (mut sender, connection) = hosthttp::connect(stream).await.map_err(failed)?;
        let connection = AbortOnDropHandle::new(tokio::spawn(connection));
        let stalled = async { while timeout(max_wait, progress.notified()).await.is_ok() {} };
        let response = tokio::select! {
            response = sender.send_request(request.map(hosthttp::box_body)) => response.map_err(failed)?,
            () = stalled => return Err(NodeError::new(node, format!("no answer in {} s", max_wait.as_secs()))),
        };
        let response = response.map(|body| body::with_idle_timeout(Body::new(body), connection));
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        // The status alone will do if the text cannot be read.
        let text = timeout(
            ANSWER_TIMEOUT,
            body::read(response.into_body(), MAX_ERROR_BYTES),
        )
        .await;
        let text = text.ok().and_then(Result::ok).unwrap_or_default();
        let message = if text.is_empty() {
            status.to_string()
        } else {
            String::from_utf8_lossy(&text).trim().to_owned()
        };
        Err(NodeError {
            node: node.to_owned(),
            status: Some(status),
            message,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transfer_ends_even_if_the_node_never_completes_it() {
        crate::clock::simulate(async {
            let error = transfer::<()>("a", 1 << 20, std::future::pending())
                .await
                .unwrap_err();
            assert_eq!(error.message, "1048576 bytes were not transferred in 68 s");
        });
    }
}
