//! Requests to the registry of the cluster, which the API servers serve: its images, and the layers
//! of other nodes.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::header::RETRY_AFTER;
use http::{Request, Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use oci::Digest;

use crate::ImageError;
use crate::download::{self, Download};

/// Name of the registry in messages.
const ORIGIN: &str = "the cluster's registry";

/// Time without a response or data after which a request for an image of the cluster fails.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The same for a layer of another node. It is short, because the layer's registry has it too.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);

/// Longest time for which a pod whose image is cached waits for an answer about it.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Delays between requests that are forbidden. A server may learn of a pod a moment later than the
/// pod's node.
const FORBIDDEN_DELAYS: [Duration; 3] = [
    Duration::from_millis(50),
    Duration::from_millis(200),
    Duration::from_millis(500),
];

/// Longest delay between requests for a layer that another node is downloading.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Response of an API server.
pub type ApiResponse = Response<UnsyncBoxBody<Bytes, Box<dyn std::error::Error + Send + Sync>>>;

/// The API servers of the cluster, reached with the identity of the node. The URI of a request is a
/// path.
pub trait ApiServer: Send + Sync {
    /// Sends a request to a server that is reachable. Fails only if there is no response.
    fn send(&self, request: Request<()>) -> BoxFuture<'_, io::Result<ApiResponse>>;

    /// Sends a request to the current server, and fails at once if none is available. Neither a 503
    /// nor a slow response counts as a fault of that server.
    fn send_without_failover(&self, request: Request<()>)
    -> BoxFuture<'_, io::Result<ApiResponse>>;
}

/// Client for the cluster's registry.
#[derive(Clone)]
pub struct ClusterClient(pub Arc<dyn ApiServer>);

impl ClusterClient {
    /// Requests a path below `/v2/` from byte `offset` on.
    pub async fn get(&self, path: &str, offset: u64) -> Result<Download, ImageError> {
        Self::download(path, self.send(path, offset).await?).await
    }

    /// Returns whether a path below `/v2/` exists. Only 404 means that it does not.
    pub async fn exists(&self, path: &str) -> Result<bool, ImageError> {
        let response = self.send(path, 0).await?;
        if response.status() == StatusCode::NOT_FOUND {
            return Ok(false);
        }
        Self::download(path, response).await.map(|_| true)
    }

    /// Returns the UID of a namespace in which the node has a pod.
    pub async fn namespace_uid(&self, namespace: &str) -> Result<String, ImageError> {
        let path = format!("_namespaces/{namespace}");
        Self::text(self.get(&path, 0).await?).await
    }

    /// Returns the text at a path below `/v2/`, for a pod that can start without it.
    /// [`ImageError::Unreachable`] unless a server answers or refuses within a short time.
    pub async fn text_soon(&self, path: &str) -> Result<String, ImageError> {
        let ask = async {
            let response =
                Self::send_with(path, 0, |request| self.0.send_without_failover(request)).await?;
            let is_refused = matches!(
                response.status(),
                StatusCode::FORBIDDEN | StatusCode::NOT_FOUND
            );
            let text = async { Self::text(Self::download(path, response).await?).await }.await;
            text.map_err(|error| {
                if is_refused {
                    error
                } else {
                    ImageError::Unreachable(error.to_string())
                }
            })
        };
        let silent = |_| Err(ImageError::Unreachable(format!("{ORIGIN} does not answer")));
        tokio::time::timeout(CHECK_TIMEOUT, ask)
            .await
            .unwrap_or_else(silent)
    }

    async fn text(download: Download) -> Result<String, ImageError> {
        Ok(String::from_utf8_lossy(&download.document().await?).into_owned())
    }

    async fn send(&self, path: &str, offset: u64) -> Result<ApiResponse, ImageError> {
        Self::send_with(path, offset, |request| self.0.send(request)).await
    }

    async fn send_with<'a>(
        path: &str,
        offset: u64,
        send: impl Fn(Request<()>) -> BoxFuture<'a, io::Result<ApiResponse>>,
    ) -> Result<ApiResponse, ImageError> {
        let mut delays = FORBIDDEN_DELAYS.into_iter();
        loop {
            let response = within(TIMEOUT, send(request(path, offset)?)).await?;
            if response.status() != StatusCode::FORBIDDEN {
                return Ok(response);
            }
            match delays.next() {
                Some(delay) => tokio::time::sleep(delay).await,
                None => return Ok(response),
            }
        }
    }

    async fn download(path: &str, response: ApiResponse) -> Result<Download, ImageError> {
        let status = response.status();
        let download = Download::new(ORIGIN.to_owned(), response, TIMEOUT);
        if status.is_success() {
            return Ok(download);
        }
        let text = format!(
            "{ORIGIN} answers {status} for {path}{}",
            download.error_suffix().await
        );
        Err(match status.as_u16() {
            404 => ImageError::Registry(format!(
                "{text}; `orlop image ls` lists the images of a namespace"
            )),
            502..=504 => ImageError::Unreachable(text),
            _ => ImageError::Registry(text),
        })
    }

    /// Requests a public layer from the other nodes. Waits while one of them downloads it, but at
    /// most for `max_wait`.
    pub async fn get_from_peer(
        &self,
        digest: &Digest,
        max_wait: Duration,
    ) -> Result<Download, ImageError> {
        let started_at = Instant::now();
        let path = format!("_cache/{digest}");
        let mut delay = Duration::from_millis(50);
        loop {
            let response = within(
                PEER_TIMEOUT,
                self.0.send_without_failover(request(&path, 0)?),
            )
            .await?;
            let status = response.status();
            if status == StatusCode::OK {
                return Ok(Download::new(
                    "another node".to_owned(),
                    response,
                    PEER_TIMEOUT,
                ));
            }
            let is_coming = status == StatusCode::SERVICE_UNAVAILABLE
                && response.headers().contains_key(RETRY_AFTER);
            if !is_coming || started_at.elapsed() >= max_wait {
                return Err(ImageError::Registry(format!("{ORIGIN} answers {status}")));
            }
            drop(response);
            tokio::time::sleep(delay).await;
            delay = MAX_POLL_INTERVAL.min(delay * 2);
        }
    }
}

fn request(path: &str, offset: u64) -> Result<Request<()>, ImageError> {
    let request = Request::get(format!("/v2/{path}")).body(());
    let mut request = request.map_err(ImageError::io(format!("request {path}")))?;
    *request.headers_mut() = download::headers(offset);
    Ok(request)
}

async fn within(
    timeout: Duration,
    response: BoxFuture<'_, io::Result<ApiResponse>>,
) -> Result<ApiResponse, ImageError> {
    let response = tokio::time::timeout(timeout, response)
        .await
        .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    response.map_err(|error| {
        ImageError::Unreachable(format!("cannot reach an API server for {ORIGIN}: {error}"))
    })
}
