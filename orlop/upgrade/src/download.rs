//! Download of a binary from a server.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use client::Client;
use http::Method;
use http_body_util::BodyExt as _;
use upgrade_core::api::{BINARIES, Binary};

use crate::installation::has_digest;

/// Time limit of one chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);

/// Errors of a download.
#[derive(Debug)]
pub(crate) enum DownloadError {
    /// Another attempt or another server may succeed.
    Server(String),
    /// The disk of this host has failed or is full.
    Disk(io::Error),
}

/// Makes sure that `dir` has the binary, and no other one. Continues an interrupted download.
pub(crate) async fn fetch(client: &Client, binary: &Binary, dir: &Path) -> Result<PathBuf, DownloadError> {
    let target = dir.join(&binary.digest);
    let partial = dir.join(format!("{}.partial", binary.digest));
    let dir = dir.to_owned();
    let digest = binary.digest.clone();
    on_disk(move || remove_others(&dir, &digest)).await?;
    let file = if target.exists() { target.clone() } else { partial };
    let mut offset = file.metadata().map_or(0, |metadata| metadata.len());
    while offset < binary.size {
        let chunk = tokio::time::timeout(CHUNK_TIMEOUT, chunk(client, &binary.digest, offset)).await;
        let chunk = chunk.unwrap_or_else(|_| Err(anyhow::anyhow!("timeout")));
        let chunk = chunk.map_err(|error| DownloadError::Server(format!("{error:#}")))?;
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
            fs::rename(file, &target).map(|()| Some(target))
        } else {
            fs::remove_file(file).map(|()| None)
        }
    });
    verified.await?.ok_or_else(|| DownloadError::Server("the file does not match its digest".to_owned()))
}

async fn chunk(client: &Client, digest: &str, offset: u64) -> anyhow::Result<Vec<u8>> {
    let response =
        client.stream(Client::new_request(Method::GET, &format!("{BINARIES}{digest}/{offset}"))?).await?;
    let chunk = response.into_body().collect().await.map_err(|error| anyhow::anyhow!("{error}"))?.to_bytes();
    anyhow::ensure!(!chunk.is_empty(), "the file of the server is too short");
    Ok(chunk.into())
}

/// Removes the files of earlier rollouts. An upload for the next one stays.
fn remove_others(dir: &Path, digest: &str) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let stem = path.file_stem().and_then(|stem| stem.to_str()).unwrap_or_default();
        if upgrade_core::api::is_digest(stem) && stem != digest {
            fs::remove_file(&path)?;
        }
    }
    Ok(())
}

async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, DownloadError> {
    let result = tokio::task::spawn_blocking(work).await.map_err(io::Error::other);
    result.and_then(|result| result).map_err(DownloadError::Disk)
}
