//! Responses of registries: errors, documents and streams.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::LocalBoxStream;
use http::StatusCode;
use http_body_util::BodyExt as _;
use serde_json::Value;

/// Maximum size of manifests, image configurations and other documents that are read into memory.
pub const MAX_DOCUMENT_BYTES: u64 = 16 << 20;
/// Time after which a silent registry is given up. It includes the replication of a large blob.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// Maximum number of characters of a registry's error message.
const MAX_MESSAGE: usize = 1000;

/// Response of the cluster or of another registry.
pub type Response = http::Response<client::ResponseBody>;

/// Content that arrives in chunks.
pub type Chunks = LocalBoxStream<'static, Result<Bytes>>;

/// Error after which the same request may succeed.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Transient(pub String);

/// Waits for a response or a part of one.
///
/// # Errors
/// The error of `response`, or [`Transient`] after [`IDLE_TIMEOUT`].
pub async fn in_time<T>(response: impl Future<Output = Result<T>>) -> Result<T> {
    let silent = |_| {
        Transient(format!(
            "the registry has not responded for {IDLE_TIMEOUT:?}"
        ))
    };
    tokio::time::timeout(IDLE_TIMEOUT, response)
        .await
        .map_err(silent)?
}

/// Returns the error of an unsuccessful response. `access_advice` is appended if access was denied.
///
/// # Errors
/// If the status is not a success. The error is [`Transient`] for 502, 503 and 504.
pub async fn check(response: Response, access_advice: &str) -> Result<Response> {
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    // Error ignored: without the body, the status remains to be reported.
    let body = read_document(response).await.unwrap_or_default();
    // Error ignored: the body can also be plain text.
    let json: Value = serde_json::from_slice(&body).unwrap_or_default();
    let plain = str::from_utf8(&body)
        .ok()
        .map(str::trim)
        .filter(|text| !text.starts_with(['<', '{']));
    let message = json["errors"][0]["message"]
        .as_str()
        .or(json["message"].as_str())
        .or(plain);
    let text = match message.filter(|message| !message.is_empty()) {
        Some(message) => format!(
            "{} ({status})",
            message.chars().take(MAX_MESSAGE).collect::<String>()
        ),
        None => format!("the registry responded with {status}"),
    };
    match status {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => bail!("{text}; {access_advice}"),
        StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT => {
            bail!(Transient(text))
        }
        _ => bail!(text),
    }
}

/// Returns the body of a response.
pub fn chunks(response: Response) -> Chunks {
    let next = |mut body: http_body_util::BodyDataStream<client::ResponseBody>| {
        in_time(async move {
            let chunk = body.next().await.transpose();
            let chunk = chunk
                .map_err(|error| Transient(client::ClientError::Transport(error).to_string()))?;
            Ok(chunk.map(|chunk| (chunk, body)))
        })
    };
    futures::stream::try_unfold(response.into_body().into_data_stream(), next).boxed_local()
}

/// Reads a response that must fit into memory.
///
/// # Errors
/// If the body is interrupted, stalls, or exceeds [`MAX_DOCUMENT_BYTES`].
pub async fn read_document(response: Response) -> Result<Bytes> {
    collect(chunks(response)).await
}

/// Reads content that must fit into memory.
///
/// # Errors
/// If `chunks` yields an error, or the content exceeds [`MAX_DOCUMENT_BYTES`].
pub async fn collect(mut chunks: Chunks) -> Result<Bytes> {
    let mut bytes = Vec::new();
    while let Some(chunk) = chunks.next().await {
        bytes.extend_from_slice(&chunk?);
        ensure!(
            bytes.len() as u64 <= MAX_DOCUMENT_BYTES,
            "a document is larger than {MAX_DOCUMENT_BYTES} bytes"
        );
    }
    Ok(bytes.into())
}
