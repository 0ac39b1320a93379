//! Reads the body of a response from a registry or an API server, with limits of size and time.

use std::error::Error;
use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use http::header::{ACCEPT, RANGE};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Body;
use registry_client::root_cause;

use crate::manifest::MAX_DOCUMENT_BYTES;
use crate::{ImageError, disk_space};

/// Time without data after which a request to a registry fails.
pub const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Minimum rate of a response body. Slower downloads would keep the download slots from other pulls.
const MIN_BYTES_PER_MINUTE: usize = 64 * 1024;
/// Maximum number of characters of a registry's error message.
const MAX_MESSAGE: usize = 500;

type BoxError = Box<dyn Error + Send + Sync>;

/// Body that is arriving.
pub struct Download {
    /// The server, for messages.
    origin: String,
    /// Whether the server has obeyed the `Range` header.
    is_partial: bool,
    body: BoxStream<'static, Result<Bytes, BoxError>>,
    read_timeout: Duration,
    progress: Progress,
}

/// Progress of a download since it last completed [`MIN_BYTES_PER_MINUTE`].
struct Progress {
    since: Instant,
    bytes: usize,
}

// === impl Progress ===

impl Progress {
    fn new(now: Instant) -> Progress {
        Progress {
            since: now,
            bytes: 0,
        }
    }

    /// Counts received bytes. Returns whether the download is fast enough.
    fn advance(&mut self, bytes: usize, now: Instant) -> bool {
        self.bytes += bytes;
        if self.bytes >= MIN_BYTES_PER_MINUTE {
            *self = Progress::new(now);
        }
        now.duration_since(self.since) <= Duration::from_secs(60)
    }
}

// === impl Download ===

impl Download {
    /// Starts to read a response. It fails after `read_timeout` without data.
    pub fn new<B>(origin: String, response: Response<B>, read_timeout: Duration) -> Download
    where
        B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        let is_partial = response.status() == StatusCode::PARTIAL_CONTENT;
        let body = response
            .into_body()
            .map_err(Into::<BoxError>::into)
            .into_data_stream()
            .boxed();
        Download {
            origin,
            is_partial,
            body,
            read_timeout,
            progress: Progress::new(Instant::now()),
        }
    }

    /// Reads a body that must fit into memory.
    pub async fn document(mut self) -> Result<Vec<u8>, ImageError> {
        let mut bytes = Vec::new();
        while let Some(chunk) = self.next_chunk().await? {
            bytes.extend_from_slice(&chunk);
            if bytes.len() as u64 > MAX_DOCUMENT_BYTES {
                return Err(ImageError::Malformed(format!(
                    "a document from {} is too large",
                    self.origin
                )));
            }
        }
        Ok(bytes)
    }

    /// Returns the message in an error response of the distribution API, after a colon. Other bodies are not shown: the
    /// image name can point to any server that the node reaches.
    pub async fn error_suffix(self) -> String {
        // Error ignored: without the body, the status remains to be reported.
        let body = self.document().await.unwrap_or_default();
        // Error ignored: other bodies are not shown.
        let body: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
        body["errors"][0]["message"]
            .as_str()
            .map(|text| format!(": {text:.MAX_MESSAGE$}"))
            .unwrap_or_default()
    }

    /// Writes a layer of `size` bytes (0 if unknown) to a file. If the body is the requested part, it is appended to the
    /// `offset` bytes that the file has.
    pub async fn save(mut self, path: &Path, offset: u64, size: u64) -> Result<(), ImageError> {
        let failed = || ImageError::io("write the layer download");
        let mut length = if self.is_partial { offset } else { 0 };
        let mut file = hostfs::blocking::run(|| {
            let file = File::options().create(true).append(true).open(path)?;
            file.set_len(length)?;
            Ok::<_, std::io::Error>(file)
        })
        .map_err(failed())?;
        while let Some(chunk) = self.next_chunk().await? {
            length += chunk.len() as u64;
            if size > 0 && length > size {
                return Err(ImageError::Malformed(
                    "a layer is larger than its manifest says".to_owned(),
                ));
            }
            let missing = size.saturating_sub(length) + chunk.len() as u64;
            hostfs::blocking::run(|| {
                disk_space::check(&file, missing).and_then(|()| file.write_all(&chunk))
            })
            .map_err(failed())?;
        }
        Ok(())
    }

    /// Returns the next part, or `None` at the end. Fails if the body arrives too slowly.
    async fn next_chunk(&mut self) -> Result<Option<Bytes>, ImageError> {
        let chunk = tokio::time::timeout(self.read_timeout, self.body.next()).await;
        let chunk = chunk
            .unwrap_or_else(|_| Some(Err("no data arrives".into())))
            .transpose()
            .map_err(|error| {
                ImageError::Registry(format!(
                    "the download from {} failed: {}",
                    self.origin,
                    root_cause(error.as_ref())
                ))
            })?;
        if chunk
            .as_ref()
            .is_some_and(|bytes| !self.progress.advance(bytes.len(), Instant::now()))
        {
            // Unlike after a `Registry` error, the download is not resumed, so its slot is released.
            return Err(ImageError::Io {
                what: format!("download from {}", self.origin),
                detail: format!(
                    "less than {} KiB arrived in a minute",
                    MIN_BYTES_PER_MINUTE / 1024
                ),
            });
        }
        Ok(chunk)
    }
}

/// Returns the headers of a request for a manifest, or for a blob from byte `offset` on.
pub fn headers(offset: u64) -> HeaderMap {
    let accept = format!("{}, */*", oci::media_type::MANIFESTS.join(", "));
    let range = (offset > 0).then(|| (RANGE, format!("bytes={offset}-")));

    // Both texts are ASCII, so they are valid values.
    let headers = [(ACCEPT, accept)].into_iter().chain(range);
    headers
        .filter_map(|(name, text)| Some((name, HeaderValue::try_from(text).ok()?)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn downloads_must_progress_in_every_minute() {
        let start = Instant::now();
        let mut progress = Progress::new(start);
        for (second, bytes, expected) in [
            (50, 9 * MIN_BYTES_PER_MINUTE, true),
            (100, 1, true),
            (111, 1, false),
        ] {
            assert_eq!(
                progress.advance(bytes, start + Duration::from_secs(second)),
                expected
            );
        }
    }
}
