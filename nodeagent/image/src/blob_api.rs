//! The HTTP API with which API servers read and write the blobs of a node: see [`registry_core::node_api`].

use std::io;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt as _, TryStreamExt as _};
use http::header::{CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, RANGE};
use http::{HeaderValue, Request, Response, StatusCode, Uri};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::{Body as _, Frame, Incoming};
use oci::Digest;
use registry_core::node_api::{self, UploadSize, parse_range};

use crate::blob_file::{BlobFile, CHUNK_BYTES};
use crate::blob_store::{BlobError, BlobStore, BlobWriter};
use crate::layer_cache::LayerState;

/// First segment of the paths of blobs and uploads.
const NAMESPACES: &str = "namespaces";

/// Time without data after which a request loses its upload to others.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// Response of the blob API.
pub type BlobResponse = Response<UnsyncBoxBody<Bytes, io::Error>>;

impl BlobStore {
    /// Answers one request of the blob API. The peer must be an authenticated API server.
    pub fn handle(self: &Arc<Self>, request: Request<Incoming>) -> BoxFuture<'_, BlobResponse> {
        Box::pin(self.route(request))
    }

    async fn route(self: &Arc<Self>, request: Request<Incoming>) -> BlobResponse {
        let path = request.uri().path().to_owned();
        let outcome = match path.split('/').skip(1).collect::<Vec<_>>()[..] {
            _ if path == node_api::INVENTORY_PATH && request.method() == "GET" => {
                self.blocking(|store| json(&store.inventory()?)).await
            }
            [NAMESPACES, namespace, "blobs", digest] => self.blob(namespace, digest, request).await,
            [NAMESPACES, namespace, "blobs", digest, "verify"] if request.method() == "POST" => {
                self.verify(namespace, digest).await
            }
            [NAMESPACES, namespace, "uploads", id] => self.upload(namespace, id, request).await,
            ["cache", digest] => self.cached_layer(digest, request).await,
            _ => Ok(text(
                StatusCode::NOT_IMPLEMENTED,
                "the node does not know this request; upgrade it",
            )),
        };
        outcome.unwrap_or_else(|error| {
            if let BlobError::Io(_) = error {
                tracing::warn!(path, %error, "a request to the blob API has failed");
            }
            text(status_of(&error), error.to_string())
        })
    }

    async fn blob(
        self: &Arc<Self>,
        namespace: &str,
        digest: &str,
        request: Request<Incoming>,
    ) -> Result<BlobResponse, BlobError> {
        let namespace = namespace.to_owned();
        let digest = parse_digest(digest)?;
        let (head, body) = request.into_parts();
        match head.method.as_str() {
            "HEAD" => self
                .blocking(move |store| store.touch(&namespace, &digest))
                .await
                .map(length_only),
            "GET" => {
                self.blocking(move |store| {
                    content(
                        store.open_blob(&namespace, &digest)?,
                        head.headers.get(RANGE),
                    )
                })
                .await
            }
            "PUT" => {
                let size = body.size_hint().lower();
                let writer = self
                    .blocking(move |store| store.write_blob(&namespace, size))
                    .await?;
                self.receive(writer, body, Some(digest)).await
            }
            "DELETE" => {
                let min_age =
                    Duration::from_secs(parameter(&head.uri, "minAgeSeconds")?.unwrap_or(0));
                self.blocking(move |store| store.delete(&namespace, &digest, min_age))
                    .await?;
                Ok(text(StatusCode::OK, ""))
            }
            _ => Ok(text(StatusCode::METHOD_NOT_ALLOWED, "")),
        }
    }

    async fn verify(
        self: &Arc<Self>,
        namespace: &str,
        digest: &str,
    ) -> Result<BlobResponse, BlobError> {
        let namespace = namespace.to_owned();
        let digest = parse_digest(digest)?;
        self.blocking(move |store| {
            Ok(store
                .open_blob(&namespace, &digest)?
                .into_verified()
                .map(drop)?)
        })
        .await?;
        Ok(text(StatusCode::OK, ""))
    }

    async fn upload(
        self: &Arc<Self>,
        namespace: &str,
        id: &str,
        request: Request<Incoming>,
    ) -> Result<BlobResponse, BlobError> {
        let namespace = namespace.to_owned();
        let id = id.to_owned();
        let (head, body) = request.into_parts();
        let size = match head.method.as_str() {
            "POST" => {
                self.blocking(move |store| store.create_upload(&namespace, &id))
                    .await?
            }
            "GET" => {
                self.blocking(move |store| store.upload_size(&namespace, &id))
                    .await?
            }
            "DELETE" => {
                self.blocking(move |store| store.delete_upload(&namespace, &id))
                    .await?
            }
            method @ ("PATCH" | "PUT") => {
                let offset = parameter(&head.uri, "offset")?;
                let digest = parameter(&head.uri, "digest")?;
                if digest.is_some() != (method == "PUT") {
                    return Err(BlobError::Invalid(
                        "PUT needs a digest, and PATCH takes none".to_owned(),
                    ));
                }
                let writer = self
                    .blocking(move |store| store.continue_upload(&namespace, &id, offset))
                    .await?;
                return self.receive(writer, body, digest).await;
            }
            _ => return Ok(text(StatusCode::METHOD_NOT_ALLOWED, "")),
        };
        json(&UploadSize { size })
    }

    async fn cached_layer(
        self: &Arc<Self>,
        digest: &str,
        request: Request<Incoming>,
    ) -> Result<BlobResponse, BlobError> {
        let digest = parse_digest(digest)?;
        let head = request.into_parts().0;
        let cache = Arc::clone(self.layer_cache.get().ok_or(BlobError::NotFound)?);
        self.blocking(move |_| {
            // The state is read first, because a download is announced until its file is there.
            let state = cache.state(&digest);
            match (head.method.as_str(), cache.open(&digest), state) {
                ("GET", file, _) => content(file?, head.headers.get(RANGE)),
                ("HEAD", Err(_), Some(state)) => Ok(announced(state)),
                ("HEAD", file, _) => Ok(length_only(file?.size())),
                _ => Ok(text(StatusCode::METHOD_NOT_ALLOWED, "")),
            }
        })
        .await
    }

    /// Appends a body, and commits the blob if there is a digest.
    async fn receive(
        self: &Arc<Self>,
        mut writer: BlobWriter,
        body: Incoming,
        digest: Option<Digest>,
    ) -> Result<BlobResponse, BlobError> {
        let mut body = body.into_data_stream();
        loop {
            let chunk = next_chunk(&mut body).await;
            if let Ok(chunk) = &chunk
                && chunk.is_empty()
            {
                break;
            }
            // The error passes through the other thread too, because dropping the writer deletes its file.
            writer = self
                .blocking(move |_| writer.write(&chunk?).map(|()| writer))
                .await?;
        }
        let size = self.blocking(move |_| match digest {
            Some(digest) => writer.commit(&digest),
            None => Ok(writer.size()),
        });
        json(&UploadSize { size: size.await? })
    }
}

/// Collects enough of a body for one write. The result is empty at its end.
async fn next_chunk(
    body: &mut http_body_util::BodyDataStream<Incoming>,
) -> Result<Vec<u8>, BlobError> {
    let mut chunk = Vec::new();
    while (chunk.len() as u64) < CHUNK_BYTES {
        match tokio::time::timeout(BODY_TIMEOUT, body.next()).await {
            Ok(Some(Ok(bytes))) => chunk.extend_from_slice(&bytes),
            Ok(None) => break,
            Ok(Some(Err(error))) => {
                return Err(BlobError::Invalid(format!(
                    "the body is incomplete: {error}"
                )));
            }
            Err(_) => {
                return Err(BlobError::Invalid(
                    "no data has arrived for a minute".to_owned(),
                ));
            }
        }
    }
    Ok(chunk)
}

/// Returns the response with a blob or a part of it. Blocks.
fn content(mut file: BlobFile, range: Option<&HeaderValue>) -> Result<BlobResponse, BlobError> {
    let size = file.size();
    let range = range.and_then(|range| parse_range(range.to_str().ok()?, size));
    let (status, content_range) = match &range {
        None => (StatusCode::OK, None),
        Some(range) if range.is_empty() => {
            (StatusCode::RANGE_NOT_SATISFIABLE, Some("*".to_owned()))
        }
        Some(range) => (
            StatusCode::PARTIAL_CONTENT,
            Some(format!("{}-{}", range.start, range.end - 1)),
        ),
    };
    let range = range.unwrap_or(0..size);
    file.select(&range)?;
    // This comes before the status, so that the server can turn to another node if a small blob is corrupt.
    let first = file.read_chunk()?;
    let rest = futures::stream::try_unfold(file, |mut file| async move {
        if file.is_at_end() {
            return Ok(None);
        }
        let read =
            tokio::task::spawn_blocking(move || file.read_chunk().map(|chunk| Some((chunk, file))));
        read.await.map_err(io::Error::other)?
    });
    let frames = futures::stream::iter([Ok(first)])
        .chain(rest)
        .map_ok(Frame::data);
    let mut response = Response::builder()
        .status(status)
        .header(CONTENT_TYPE, "application/octet-stream")
        .header(CONTENT_LENGTH, range.end.saturating_sub(range.start));
    if let Some(part) = content_range {
        response = response.header(CONTENT_RANGE, format!("bytes {part}/{size}"));
    }
    Ok(response
        .body(StreamBody::new(frames).boxed_unsync())
        .map_err(io::Error::other)?)
}

fn parse_digest(text: &str) -> Result<Digest, BlobError> {
    text.parse::<Digest>()
        .map_err(|error| BlobError::Invalid(error.to_string()))
}

fn parameter<T: FromStr>(uri: &Uri, name: &str) -> Result<Option<T>, BlobError> {
    let found = url::form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes())
        .find(|(key, _)| key == name);
    found
        .map(|(_, value)| {
            value
                .parse()
                .map_err(|_| BlobError::Invalid(format!("invalid {name}")))
        })
        .transpose()
}

fn status_of(error: &BlobError) -> StatusCode {
    match error {
        BlobError::Invalid(_) | BlobError::WrongDigest { .. } => StatusCode::BAD_REQUEST,
        BlobError::NotFound => StatusCode::NOT_FOUND,
        BlobError::WrongOffset { .. } => StatusCode::RANGE_NOT_SATISFIABLE,
        BlobError::Busy => StatusCode::CONFLICT,
        BlobError::RecentlyUsed => StatusCode::PRECONDITION_FAILED,
        BlobError::TooManyUploads => StatusCode::TOO_MANY_REQUESTS,
        BlobError::DiskFull(_) => StatusCode::INSUFFICIENT_STORAGE,
        BlobError::Io(_) => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

fn text(status: StatusCode, body: impl Into<Bytes>) -> BlobResponse {
    let mut response = Response::new(
        Full::new(body.into())
            .map_err(|never| match never {})
            .boxed_unsync(),
    );
    *response.status_mut() = status;
    response
}

fn json(value: &impl serde::Serialize) -> Result<BlobResponse, BlobError> {
    let mut response = text(
        StatusCode::OK,
        serde_json::to_vec(value).map_err(io::Error::other)?,
    );
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    Ok(response)
}

fn length_only(size: u64) -> BlobResponse {
    let mut response = text(StatusCode::OK, "");
    response.headers_mut().insert(CONTENT_LENGTH, size.into());
    response
}

fn announced(state: LayerState) -> BlobResponse {
    let state = match state {
        LayerState::Wanted => node_api::WANTED,
        LayerState::Downloading => node_api::DOWNLOADING,
    };
    let mut response = text(StatusCode::ACCEPTED, "");
    response
        .headers_mut()
        .insert(node_api::STATE_HEADER, HeaderValue::from_static(state));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_limited_to_the_blob() {
        for (header, expected) in [
            ("2-4", Some(2..5)),
            ("2-", Some(2..10)),
            ("-3", Some(7..10)),
            ("-30", Some(0..10)),
            ("2-18446744073709551615", Some(2..10)),
            ("20-", Some(10..10)),
            ("1-2,4-5", None),
            ("-", None),
        ] {
            assert_eq!(
                parse_range(&format!("bytes={header}"), 10),
                expected,
                "{header}"
            );
        }
    }
}
