//! Binaries that a server keeps for other hosts, in files that are named by their digest.
//!
//! Binaries are transferred in chunks. `PUT DIGEST/OFFSET` uploads a chunk, `POST DIGEST/SIZE`
//! completes the upload, and `GET DIGEST/OFFSET` downloads a chunk. A binary can be downloaded only
//! after its digest was verified.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use apiserver_core::Response;
use apiserver_core::errors::{self, ApiError};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use sha2::{Digest as _, Sha256};
use upgrade_core::api::{Binary, CHUNK_BYTES, MAX_BINARY_BYTES, is_digest};
use upgrade_core::gzip;

use crate::response_body::compression::accepts_gzip;

/// Name of the file that all uploads share, so that abandoned uploads cannot fill the disk.
const UPLOAD_FILE: &str = "upload";

/// Handles `GET`, `PUT` and `POST` of `DIGEST/OFFSET`.
pub(super) async fn handle(
    dir: PathBuf,
    method: &Method,
    chunk: &str,
    headers: &HeaderMap,
    body: Bytes,
) -> Result<Response, ApiError> {
    let Some((digest, offset)) = parse_chunk_path(chunk) else {
        return Err(errors::no_such_path());
    };

    let path = dir.join(digest);
    let mut response_headers = Vec::new();
    let content = match *method {
        Method::GET if accepts_gzip(headers) => {
            response_headers.push((
                header::CONTENT_ENCODING,
                HeaderValue::from_static(gzip::ENCODING),
            ));
            run_blocking(move || gzip::compress(&read_chunk(&path, offset)?)).await?
        }
        Method::GET => run_blocking(move || read_chunk(&path, offset)).await?,
        Method::PUT => {
            let is_compressed = headers.contains_key(header::CONTENT_ENCODING);
            let write = move || {
                let chunk = if is_compressed {
                    Bytes::from(gzip::decompress_chunk(&body)?)
                } else {
                    body
                };
                write_chunk(&dir, offset, &chunk)
            };
            run_blocking(write).await?;
            Vec::new()
        }
        Method::POST => {
            let binary = Binary {
                digest: digest.to_owned(),
                // In a `POST`, the number in the path is the total size.
                size: offset,
                ..Binary::default()
            };
            complete(dir, binary).await?;
            Vec::new()
        }
        _ => return Err(api::status::Status::method_not_allowed_here().into()),
    };

    let response = Response::text(StatusCode::OK, content);
    Ok(Response {
        content_type: "application/octet-stream",
        headers: response_headers,
        ..response
    })
}

/// Splits and validates `DIGEST/OFFSET`. A valid digest is safe to use as a file name.
fn parse_chunk_path(path: &str) -> Option<(&str, u64)> {
    let (digest, offset) = path.split_once('/')?;
    let offset: u64 = offset.parse().ok()?;
    if !is_digest(digest) || offset >= MAX_BINARY_BYTES {
        return None;
    }
    Some((digest, offset))
}

/// Makes the upload available under its digest, unless the binary is already there.
pub(super) async fn complete(dir: PathBuf, binary: Binary) -> Result<(), ApiError> {
    if !is_digest(&binary.digest) {
        return Err(errors::bad_request("digest: must be 64 hexadecimal digits"));
    }

    run_blocking(move || {
        let upload = dir.join(UPLOAD_FILE);
        let target = dir.join(&binary.digest);
        if target.exists() {
            return Ok(());
        }

        let mut file = File::open(&upload)?;
        let mut hash = Sha256::new();
        let size = io::copy(&mut file, &mut hash)?;
        if size != binary.size || format!("{:x}", hash.finalize()) != binary.digest {
            let message = "the upload does not match its digest. Use the address of one server, \
                           not of a load balancer, and run only one upgrade at a time";
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }

        file.sync_all()?;
        fs::rename(upload, target)?;
        atomic_file::sync_dir(&dir)
    })
    .await
}

fn read_chunk(path: &Path, offset: u64) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    file.seek(SeekFrom::Start(offset))?;
    file.take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
    Ok(chunk)
}

fn write_chunk(dir: &Path, offset: u64, chunk: &[u8]) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    let file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(offset == 0)
        .open(dir.join(UPLOAD_FILE))?;
    file.write_all_at(chunk, offset)?;

    // Sync each chunk. Otherwise the next sync of the Raft log could wait for the whole binary.
    file.sync_data()
}

/// Runs file operations on a blocking thread, and converts their error to a response.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, ApiError> {
    let result = match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) => Err(io::Error::other(error)),
    };

    result.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => Box::new(Response::failure(
            StatusCode::NOT_FOUND,
            "NotFound",
            "this server does not have the binary",
        )),
        io::ErrorKind::InvalidData => errors::bad_request(&error.to_string()),
        _ => errors::internal(&format!("cannot access the binary: {error}")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn binary_is_served_only_if_it_matches_its_digest() {
        let folder = tempfile::tempdir().unwrap();
        let dir = || folder.path().to_owned();
        let binary = Binary {
            digest: format!("{:x}", Sha256::digest("new")),
            size: 3,
            ..Binary::default()
        };
        let chunk = format!("{}/0", binary.digest);
        let plain = HeaderMap::new();
        for (content, is_valid) in [("bad", false), ("new", true)] {
            assert!(
                handle(dir(), &Method::PUT, &chunk, &plain, content.into())
                    .await
                    .is_ok()
            );
            assert_eq!(complete(dir(), binary.clone()).await.is_ok(), is_valid);
            assert_eq!(
                handle(dir(), &Method::GET, &chunk, &plain, Bytes::new())
                    .await
                    .is_ok(),
                is_valid
            );
        }
        assert!(
            handle(dir(), &Method::GET, "upload/0", &plain, Bytes::new())
                .await
                .is_err()
        );
    }

    #[tokio::test]
    async fn chunks_are_compressed_for_clients_that_can_read_it() {
        let folder = tempfile::tempdir().unwrap();
        let dir = || folder.path().to_owned();
        let digest = format!("{:x}", Sha256::digest("new"));
        let start = format!("{digest}/0");
        let gzip_in =
            |name| HeaderMap::from_iter([(name, HeaderValue::from_static(gzip::ENCODING))]);
        let plain = HeaderMap::new();

        let body = Bytes::from(gzip::compress(b"new").unwrap());
        assert!(
            handle(
                dir(),
                &Method::PUT,
                &start,
                &gzip_in(header::CONTENT_ENCODING),
                body
            )
            .await
            .is_ok()
        );
        assert!(
            handle(
                dir(),
                &Method::POST,
                &format!("{digest}/3"),
                &plain,
                Bytes::new()
            )
            .await
            .is_ok()
        );

        for (headers, is_compressed) in [(plain, false), (gzip_in(header::ACCEPT_ENCODING), true)] {
            let response = handle(dir(), &Method::GET, &start, &headers, Bytes::new()).await;
            assert!(response.is_ok_and(|response| response.headers.is_empty() != is_compressed));
        }
    }
}
