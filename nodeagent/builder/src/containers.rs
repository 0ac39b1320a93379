//! The part of a node's blob API that reads containers, for `orlop image commit`, `export` and
//! `prune`.
//!
//! `GET /namespaces/NAMESPACE/pods/POD/containers/NAME/…` returns a [`ContainerPart`]. Containers
//! are not paused.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cri::build::ContainerFiles;
use cri::{AuthConfig, RuntimeError};
use futures::future::BoxFuture;
use futures::{StreamExt as _, TryStreamExt as _};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::server::conn::http1;
use image_store::BlobStore;
use layers::{Budget, LayerError, LayerStack, MemoryAccount};
use registry_core::node_api::{ContainerPart, ContainerPath, TAG_PATH, TagQuery, UploadSize};
use tokio::io::DuplexStream;
use tokio::sync::mpsc;

use crate::claims::{Claims, Want};
use crate::session::Builder;

/// Maximum number of archives that a node writes at once. Each takes a thread.
const MAX_ARCHIVES: usize = 8;

/// The same for one namespace, whose clients may read slowly.
const MAX_ARCHIVES_OF_NAMESPACE: usize = 2;

/// Time after which an archive is given up if the client does not read.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

const MAX_QUERY_BYTES: usize = 1 << 20;

type Body = UnsyncBoxBody<Bytes, io::Error>;

/// The containers of a node.
pub trait Containers: Send + Sync {
    /// Returns the latest container of this name in a pod, whether it runs or has exited.
    ///
    /// # Errors
    /// [`RuntimeError::NotFound`] if there is none, also from the moment at which its removal
    /// begins.
    fn find<'a>(
        &'a self,
        namespace: &'a str,
        pod: &'a str,
        name: &'a str,
    ) -> BoxFuture<'a, Result<ContainerFiles, RuntimeError>>;

    /// Returns whether a container has the image with this id as its own or as a volume.
    fn uses_image(&self, id: &str) -> bool;
}

/// The blob API of a node, with the routes for containers.
pub struct ContainerApi {
    containers: Arc<dyn Containers>,
    blobs: Arc<BlobStore>,
    builder: Option<Arc<Builder>>,
    archives: Arc<Claims>,
}

impl ContainerApi {
    /// Creates the API. Requests that are not for containers go to `blobs`. Pruning needs a
    /// builder.
    pub fn new(
        containers: Arc<dyn Containers>,
        blobs: Arc<BlobStore>,
        builder: Option<Arc<Builder>>,
    ) -> Arc<ContainerApi> {
        Arc::new(ContainerApi {
            containers,
            blobs,
            builder,
            archives: Arc::default(),
        })
    }

    /// Serves an HTTP/1.1 connection, until that ends. The peer must be an authenticated API
    /// server.
    pub fn serve(self: Arc<Self>, io: DuplexStream) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let connection = hosthttp::serve(&http1::Builder::new(), io, move |request| {
                Arc::clone(&self).handle(request)
            });
            if let Err(error) = connection.await {
                tracing::debug!(%error, "a connection to the blob API has failed");
            }
        })
    }

    async fn handle(self: Arc<Self>, request: Request<Incoming>) -> Response<Body> {
        if request.uri().path() == TAG_PATH && request.method() == Method::POST {
            return match self.resolve_tag(request.into_body()).await {
                Ok(digest) => text(StatusCode::OK, serde_json::json!(digest)),
                Err(error) => text(StatusCode::BAD_GATEWAY, error),
            };
        }

        match ContainerPath::parse(request.uri().path()) {
            Some(path) if request.method() == Method::GET => self.get(path).await,
            _ => match self
                .prune(request.method().clone(), request.uri().clone())
                .await
            {
                Some(Ok(size)) => text(StatusCode::OK, serde_json::json!(UploadSize { size })),
                Some(Err(error)) => text(StatusCode::INTERNAL_SERVER_ERROR, error),
                None => self.blobs.handle(request).await,
            },
        }
    }

    /// Answers a [`TagQuery`].
    async fn resolve_tag(&self, body: Incoming) -> io::Result<oci::Digest> {
        let builder = self.builder.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        let body = Limited::new(body, MAX_QUERY_BYTES)
            .collect()
            .await
            .map_err(io::Error::other)?;
        let TagQuery {
            namespace,
            reference,
            credentials,
        } = serde_json::from_slice(&body.to_bytes())?;

        let credentials = credentials
            .into_iter()
            .map(|(username, password)| AuthConfig { username, password });
        let image = builder
            .images
            .resolve(&namespace, &reference, credentials.collect())
            .await;
        Ok(image
            .map_err(|error| io::Error::other(error.to_string()))?
            .digest)
    }

    /// Serves a [`prune_path`](registry_core::node_api::prune_path). Returns `None` for other
    /// requests.
    async fn prune(&self, method: Method, uri: Uri) -> Option<io::Result<u64>> {
        let (namespace, seconds) = uri
            .path()
            .strip_prefix("/namespaces/")?
            .split_once("/prune/")?;
        let min_age = Duration::from_secs(seconds.parse().ok()?);
        let namespace = namespace.to_owned();
        let is_dry_run = uri.query().is_some();
        if method != Method::POST {
            return None;
        }

        let builder = self.builder.clone()?;
        let containers = Arc::clone(&self.containers);
        let prune = move || {
            builder.prune(&namespace, min_age, is_dry_run, &|id| {
                containers.uses_image(id)
            })
        };
        Some(
            tokio::task::spawn_blocking(prune)
                .await
                .unwrap_or_else(|error| Err(error.into())),
        )
    }

    async fn get(&self, path: ContainerPath) -> Response<Body> {
        let files = match self
            .containers
            .find(&path.namespace, &path.pod, &path.container)
            .await
        {
            Ok(files) => files,
            Err(error @ RuntimeError::NotFound { .. }) => {
                return text(StatusCode::NOT_FOUND, error);
            }
            Err(error) => return text(StatusCode::INTERNAL_SERVER_ERROR, error),
        };
        if path.part != ContainerPart::Image {
            return self.archive(path, files).await;
        }
        match serde_json::from_slice::<serde_json::Value>(&files.config) {
            Ok(config) => {
                let image = serde_json::json!({"config": config, "reference": files.reference});
                response(StatusCode::OK, "application/json", full(image.to_string()))
            }
            Err(error) => text(
                StatusCode::INTERNAL_SERVER_ERROR,
                format!("invalid image configuration: {error}"),
            ),
        }
    }

    /// Streams an archive. An error after its first part aborts the body.
    async fn archive(&self, path: ContainerPath, files: ContainerFiles) -> Response<Body> {
        let own = Want::one_of(
            &format!("{}/archive", path.namespace),
            MAX_ARCHIVES_OF_NAMESPACE,
        );
        let Some(permit) = self
            .archives
            .try_claim(&[Want::one_of("archive", MAX_ARCHIVES), own])
        else {
            let message = format!(
                "the node packs at most {MAX_ARCHIVES} containers at once, and {MAX_ARCHIVES_OF_NAMESPACE} of one namespace; \
                 try again later"
            );
            return text(StatusCode::TOO_MANY_REQUESTS, message);
        };
        let (sender, mut receiver) = mpsc::channel(2);
        let containers = Arc::clone(&self.containers);
        let task = tokio::spawn(async move {
            let output = ChannelWriter {
                sender: sender.clone(),
                runtime: tokio::runtime::Handle::current(),
            };
            let result = write_archive(containers.as_ref(), &path, files, output).await;
            drop(permit);
            if let Err(error) = &result
                && !sender.is_closed()
            {
                tracing::warn!(path.namespace, path.pod, path.container, %error, "cannot pack a container");
            }
            result
        });
        let outcome = async { task.await.map_err(io::Error::other)?.map(|()| Bytes::new()) };
        let chunks = futures::stream::poll_fn(move |context| receiver.poll_recv(context)).map(Ok);
        let mut chunks = chunks.chain(futures::stream::once(outcome)).boxed();
        match chunks.next().await {
            Some(Err(error)) => text(StatusCode::INTERNAL_SERVER_ERROR, error),
            first => {
                let frames = futures::stream::iter(first)
                    .chain(chunks)
                    .map_ok(Frame::data);
                response(
                    StatusCode::OK,
                    "application/x-tar",
                    StreamBody::new(frames).boxed_unsync(),
                )
            }
        }
    }
}

async fn write_archive(
    containers: &dyn Containers,
    path: &ContainerPath,
    files: ContainerFiles,
    output: ChannelWriter,
) -> io::Result<()> {
    let part = path.part;
    let upper = files.upper.clone();
    let budget = Budget {
        memory: MemoryAccount::new(&path.namespace),
        ..Budget::default()
    };
    let packed = tokio::task::spawn_blocking(move || pack(part, &files, output, &budget));
    packed
        .await
        .map_err(io::Error::other)?
        .map_err(io::Error::other)?;
    // The removal of a container looks like deleted files, so the archive could be incomplete
    // without an error.
    let current = containers
        .find(&path.namespace, &path.pod, &path.container)
        .await;
    if current.is_ok_and(|current| current.upper == upper) {
        Ok(())
    } else {
        Err(io::Error::other(
            "the container was removed or restarted while it was packed; try again",
        ))
    }
}

fn pack(
    part: ContainerPart,
    files: &ContainerFiles,
    output: ChannelWriter,
    budget: &Budget,
) -> Result<(), LayerError> {
    let ContainerFiles {
        layers: lower,
        upper,
        id_mapping,
        mount_targets,
        ..
    } = files;
    if part == ContainerPart::Changes {
        layers::pack_changes(upper, lower, *id_mapping, mount_targets, output, budget)
    } else {
        layers::export(
            &LayerStack::with_upper(lower, upper, *id_mapping)?,
            output,
            budget,
        )
    }
}

/// Passes what a blocking thread writes to the body of a response.
struct ChannelWriter {
    sender: mpsc::Sender<Bytes>,
    runtime: tokio::runtime::Handle,
}

impl Write for ChannelWriter {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let sent = self.runtime.block_on(
            self.sender
                .send_timeout(Bytes::copy_from_slice(data), WRITE_TIMEOUT),
        );
        sent.map(|()| data.len())
            .map_err(|_| io::Error::other("the client has stopped reading"))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn full(text: String) -> Body {
    Full::from(text)
        .map_err(|never| match never {})
        .boxed_unsync()
}

fn text(status: StatusCode, message: impl ToString) -> Response<Body> {
    response(status, "text/plain", full(message.to_string()))
}

fn response(status: StatusCode, content_type: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    /// The container `web`, which is removed after a number of lookups.
    struct OneContainer(ContainerFiles, AtomicUsize);

    impl Containers for OneContainer {
        fn find<'a>(
            &'a self,
            _: &'a str,
            _: &'a str,
            name: &'a str,
        ) -> BoxFuture<'a, Result<ContainerFiles, RuntimeError>> {
            let exists = name == "web" && self.1.fetch_sub(1, Ordering::Relaxed) > 0;
            let files = exists
                .then(|| self.0.clone())
                .ok_or(RuntimeError::NotFound { what: name.into() });
            Box::pin(async { files })
        }

        fn uses_image(&self, _: &str) -> bool {
            true
        }
    }

    /// Returns the status and the body of a request. `None` if the response is aborted.
    async fn get(path: &str, upper_file: &str, lookups: usize) -> Option<(u16, Bytes)> {
        let directory = tempfile::tempdir().unwrap();
        let [lower, upper] = [("lower", "base"), ("upper", upper_file)].map(|(layer, file)| {
            let layer = directory.path().join(layer);
            std::fs::create_dir(&layer)
                .and_then(|()| std::fs::write(layer.join(file), "1"))
                .unwrap();
            layer
        });
        std::fs::create_dir(upper.join("volume")).unwrap();
        let files = ContainerFiles {
            layers: vec![lower],
            upper,
            id_mapping: None,
            mount_targets: vec!["/volume".into()],
            config: br#"{"os":"linux"}"#.to_vec(),
            reference: None,
        };
        let blobs = BlobStore::open(&directory.path().join("blobs")).unwrap();
        let api = ContainerApi::new(Arc::new(OneContainer(files, lookups.into())), blobs, None);
        let (client, server) = tokio::io::duplex(4096);
        tokio::spawn(api.serve(server));
        let (mut client, connection) =
            hyper::client::conn::http1::handshake(hyper_util::rt::TokioIo::new(client))
                .await
                .unwrap();
        tokio::spawn(connection);
        let path = path.replace("POD", "/namespaces/shop/pods/a/containers");
        let response = client
            .send_request(Request::get(path).body(String::new()).unwrap())
            .await
            .ok()?;
        Some((
            response.status().as_u16(),
            response.into_body().collect().await.ok()?.to_bytes(),
        ))
    }

    #[tokio::test]
    async fn serves_archives_and_the_image() {
        for (part, expected) in [("changes", "new"), ("export", "base new volume/")] {
            let (_, body) = get(&format!("POD/web/{part}"), "new", 2).await.unwrap();
            let mut archive = tar::Archive::new(&body[..]);
            let names = archive
                .entries()
                .unwrap()
                .map(|entry| entry.unwrap().path().unwrap().display().to_string());
            assert_eq!(names.collect::<Vec<_>>().join(" "), expected);
        }
        let image = get("POD/web/image", "new", 1).await.unwrap();
        assert_eq!(
            image,
            (200, r#"{"config":{"os":"linux"},"reference":null}"#.into())
        );
        assert_eq!(get("POD/other/export", "new", 1).await.unwrap().0, 404);
        assert_eq!(get("/blobs", "new", 1).await.unwrap().0, 200);
    }

    #[tokio::test]
    async fn slow_readers_hold_up_only_their_namespace() {
        let directory = tempfile::tempdir().unwrap();
        let upper = directory.path().join("upper");
        std::fs::create_dir(&upper).unwrap();
        std::fs::File::create(upper.join("large"))
            .unwrap()
            .set_len(64 << 20)
            .unwrap();
        let (layers, mount_targets, config) = Default::default();
        let files = ContainerFiles {
            layers,
            upper,
            id_mapping: None,
            mount_targets,
            config,
            reference: None,
        };
        let blobs = BlobStore::open(&directory.path().join("blobs")).unwrap();
        let api = ContainerApi::new(Arc::new(OneContainer(files, 100.into())), blobs, None);
        let mut unread = Vec::new();
        for namespace in ["slow", "slow", "slow", "shop"] {
            let path = format!("/namespaces/{namespace}/pods/a/containers/web/export");
            unread.push(api.get(ContainerPath::parse(&path).unwrap()).await);
        }
        assert_eq!(
            unread
                .iter()
                .map(|response| response.status().as_u16())
                .collect::<Vec<_>>(),
            [200, 200, 429, 200]
        );
    }

    #[tokio::test]
    async fn an_incomplete_archive_is_no_success() {
        assert_eq!(get("POD/web/export", "new", 1).await, None);
        let (status, message) = get("POD/web/changes", ".wh.base", 2).await.unwrap();
        assert!(status == 500 && String::from_utf8_lossy(&message).contains("rename it"));
    }
}
