//! Download of a binary from a server.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::path::Path;
use std::time::{Duration, Instant};

use client::Client;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use http::{HeaderValue, Method, header};
use http_body_util::BodyExt as _;
use upgrade_core::api::{BINARIES, Binary, Order};
use upgrade_core::gzip;

use crate::installation::has_digest;

/// Time limit of one chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);
/// Time after which a download pauses, so that the host reports that it advances and not an earlier error.
const ATTEMPT_TIME: Duration = Duration::from_secs(30);
/// Time in which a server must say whether it has a binary.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// One way to a server.
pub(crate) struct Source {
    /// Its name in errors.
    pub(crate) name: String,
    /// Client that uses it.
    pub(crate) client: Client,
}

/// Errors of a download.
#[derive(Debug)]
pub(crate) enum DownloadError {
    /// The download has advanced, and the next attempt continues it.
    Paused,
    /// Another attempt or another server may succeed.
    Server(String),
    /// The disk of this host has failed or is full.
    Disk(io::Error),
}

/// Makes sure that `dir` has the binary, under its digest. Continues an interrupted download.
pub(crate) async fn fetch(
    sources: &[Source],
    binary: &Binary,
    dir: &Path,
) -> Result<(), DownloadError> {
    // All sources are asked at once, because packets to an address in another network are dropped silently.
    let mut probes = FuturesUnordered::new();
    for source in sources {
        probes.push(async move {
            (
                source,
                chunk(&source.client, binary, binary.size, PROBE_TIMEOUT).await,
            )
        });
    }

    let mut errors = Vec::new();
    while let Some((source, probe)) = probes.next().await {
        let result = match probe {
            Ok(_) => fetch_from(&source.client, binary, dir).await,
            Err(error) => Err(error),
        };
        let Err(DownloadError::Server(error)) = result else {
            return result;
        };
        errors.push(format!("{}: {error}", source.name));
    }

    // Each report with another text is a write to the store.
    errors.sort();
    Err(DownloadError::Server(errors.join("; ")))
}

async fn fetch_from(client: &Client, binary: &Binary, dir: &Path) -> Result<(), DownloadError> {
    let target = dir.join(&binary.digest);
    let partial = dir.join(format!("{}.partial", binary.digest));
    let file = if target.exists() {
        target.clone()
    } else {
        partial
    };
    let mut offset = file.metadata().map_or(0, |metadata| metadata.len());
    let started = Instant::now();
    while offset < binary.size {
        if started.elapsed() > ATTEMPT_TIME {
            return Err(DownloadError::Paused);
        }
        let chunk = chunk(client, binary, offset, CHUNK_TIMEOUT).await?;
        if chunk.is_empty() {
            return Err(DownloadError::Server(
                "the file of the server is too short".to_owned(),
            ));
        }
        offset += chunk.len() as u64;
        let file = file.clone();
        on_disk(move || {
            let mut file = OpenOptions::new().create(true).append(true).open(file)?;
            file.write_all(&chunk)?;
            // Otherwise the next sync of the Raft log could wait for the whole binary.
            file.sync_data()
        })
        .await?;
    }
    let digest = binary.digest.clone();
    let verified = on_disk(move || {
        if has_digest(&file, &digest) {
            fs::rename(file, &target).map(Some)
        } else {
            fs::remove_file(file).map(|()| None)
        }
    });
    verified
        .await?
        .ok_or_else(|| DownloadError::Server("the file does not match its digest".to_owned()))
}

async fn chunk(
    client: &Client,
    binary: &Binary,
    offset: u64,
    limit: Duration,
) -> Result<Vec<u8>, DownloadError> {
    let chunk = tokio::time::timeout(limit, request_chunk(client, &binary.digest, offset)).await;
    let chunk = chunk.unwrap_or_else(|_| Err(anyhow::anyhow!("timeout")));
    chunk.map_err(|error| DownloadError::Server(format!("{error:#}")))
}

async fn request_chunk(client: &Client, digest: &str, offset: u64) -> anyhow::Result<Vec<u8>> {
    let mut request = Client::new_request(Method::GET, &format!("{BINARIES}{digest}/{offset}"))?;
    request.headers_mut().insert(
        header::ACCEPT_ENCODING,
        HeaderValue::from_static(gzip::ENCODING),
    );
    let response = client.stream(request).await?;

    // A server of the previous release does not compress.
    let is_compressed = response.headers().contains_key(header::CONTENT_ENCODING);
    let body = response
        .into_body()
        .collect()
        .await
        .map_err(|error| anyhow::anyhow!("{error}"))?
        .to_bytes();
    Ok(if is_compressed {
        gzip::decompress_chunk(&body)?
    } else {
        body.into()
    })
}

/// Creates `dir`, and removes the files of earlier rollouts from it. An upload for the next one stays.
pub(crate) fn remove_others(dir: &Path, order: &Order) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let stem = path
            .file_stem()
            .and_then(|stem| stem.to_str())
            .unwrap_or_default();
        if upgrade_core::api::is_digest(stem)
            && order.binaries().iter().all(|binary| binary.digest != stem)
        {
            fs::remove_file(&path)?;
        }
    }
    Ok(())
}

async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, DownloadError> {
    let result = tokio::task::spawn_blocking(work)
        .await
        .map_err(io::Error::other);
    result
        .and_then(|result| result)
        .map_err(DownloadError::Disk)
}
