//! Uploads of blobs.

use std::convert::Infallible;
use std::pin::pin;

use anyhow::{Context as _, Result, ensure};
use bytes::{Bytes, BytesMut};
use futures::{SinkExt as _, StreamExt as _};
use http::header::{CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, LOCATION};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use http_body_util::StreamBody;
use hyper::body::Frame;
use oci::{Descriptor, Digest};

use super::remote::Remote;
use super::response::{self, Chunks, Response, Transient};
use super::{Repository, Transport, header};

/// Size of a request of an upload to the cluster. The client of the API cannot stream a body.
const CHUNK_BYTES: usize = if cfg!(test) { 1024 } else { 8 << 20 };

impl Repository {
    /// Starts an upload, and returns its location. Returns `None` if the blob was mounted from the repository `from`.
    ///
    /// # Errors
    /// If the request fails, or the registry refuses the upload or names no valid location.
    pub async fn start_upload(
        &self,
        digest: &Digest,
        from: Option<&str>,
    ) -> Result<Option<String>> {
        // Blobs are only mounted within the cluster.
        let from = match self.transport {
            Transport::Cluster(_) => from,
            Transport::Remote(_) => None,
        };
        let query = match from {
            Some(from) => format!("?mount={digest}&from={from}"),
            None => String::new(),
        };

        let response = self
            .check(
                self.request(Method::POST, &self.url("blobs/uploads", query))
                    .await?,
            )
            .await?;
        if from.is_some() && response.status() == StatusCode::CREATED {
            return Ok(None);
        }
        self.location(&response).map(Some)
    }

    /// Sends the content of a blob, and completes its upload.
    ///
    /// # Errors
    /// If `chunks` yields an error, a request fails, or the registry does not confirm the blob.
    pub async fn upload(&self, location: String, blob: &Descriptor, chunks: Chunks) -> Result<()> {
        let response = match &self.transport {
            Transport::Cluster(_) => {
                self.upload_in_chunks(location, &blob.digest, chunks)
                    .await?
            }
            // Several large registries do not accept chunks.
            Transport::Remote(remote) => upload_at_once(remote, &location, blob, chunks).await?,
        };
        let status = self.check(response).await?.status();
        ensure!(
            status == StatusCode::CREATED,
            "the registry has not completed the upload: {status}"
        );
        Ok(())
    }

    async fn upload_in_chunks(
        &self,
        mut location: String,
        digest: &Digest,
        mut chunks: Chunks,
    ) -> Result<Response> {
        let mut pending = BytesMut::new();
        let mut offset = 0_u64;
        while let Some(chunk) = chunks.next().await {
            pending.extend_from_slice(&chunk?);
            while pending.len() > CHUNK_BYTES {
                let end = offset + CHUNK_BYTES as u64;
                let mut headers = binary_headers();
                headers.insert(CONTENT_RANGE, format!("{offset}-{}", end - 1).try_into()?);
                let response = self.send(
                    Method::PATCH,
                    &location,
                    headers,
                    pending.split_to(CHUNK_BYTES).freeze(),
                );
                location = self.location(&self.check(response.await?).await?)?;
                offset = end;
            }
        }
        self.send(
            Method::PUT,
            &with_digest(&location, digest),
            binary_headers(),
            pending.freeze(),
        )
        .await
    }

    fn location(&self, response: &Response) -> Result<String> {
        let location = header(response, LOCATION.as_str())
            .context("the registry names no location for the upload")?;
        if self.cluster_path().is_none() {
            return Ok(location.to_owned());
        }
        let uri: http::Uri = location
            .parse()
            .context("the location of the upload is invalid")?;
        Ok(uri
            .path_and_query()
            .map(ToString::to_string)
            .unwrap_or_default())
    }
}

async fn upload_at_once(
    remote: &Remote,
    location: &str,
    blob: &Descriptor,
    mut chunks: Chunks,
) -> Result<Response> {
    let (mut sender, receiver) =
        futures::channel::mpsc::channel::<Result<Frame<Bytes>, Infallible>>(1);
    let mut headers = binary_headers();
    headers.insert(CONTENT_LENGTH, blob.size.into());
    let target = with_digest(location, &blob.digest);
    let mut put = pin!(remote.put_stream(
        &target,
        headers,
        reqwest::Body::wrap(StreamBody::new(receiver))
    ));
    let feed = async move {
        while let Some(chunk) = chunks.next().await {
            let sent =
                tokio::time::timeout(response::IDLE_TIMEOUT, sender.send(Ok(Frame::data(chunk?))))
                    .await;
            if sent
                .map_err(|_| Transient("the registry has stopped reading the upload".to_owned()))?
                .is_err()
            {
                // The request has ended, and has the reason.
                break;
            }
        }
        anyhow::Ok(())
    };
    tokio::select! {
        biased;
        fed = feed => fed?,
        response = &mut put => return response,
    }
    response::in_time(put).await
}

fn binary_headers() -> HeaderMap {
    HeaderMap::from_iter([(
        CONTENT_TYPE,
        HeaderValue::from_static("application/octet-stream"),
    )])
}

fn with_digest(location: &str, digest: &Digest) -> String {
    format!(
        "{location}{}digest={digest}",
        if location.contains('?') { '&' } else { '?' }
    )
}
