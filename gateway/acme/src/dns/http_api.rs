//! Requests to the HTTP APIs of DNS providers.

use std::time::Duration;

use acme_core::record::Failure;
use http::header::CONTENT_TYPE;
use http::{Method, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use serde_json::Value;
use tracing::debug;

use crate::failure::to_interruption;
use crate::transport::client_builder;

/// Timeout of a request.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum size of a response.
const MAX_RESPONSE_BYTES: usize = 1024 * 1024;

/// Sends a request, and returns the status and the body, which is null unless it is JSON. It obeys
/// `HTTPS_PROXY`.
pub(super) async fn send(
    method: Method,
    url: &str,
    token: Option<&str>,
    body: Option<Value>,
) -> Result<(StatusCode, Value), Failure> {
    let mut builder = client_builder().timeout(TIMEOUT);
    if url.starts_with("http://") {
        // Plain HTTP needs no CA certificates, so do not load them.
        builder = builder.tls_certs_only([]);
    }
    let mut request = builder
        .build()
        .map_err(to_interruption("cannot load the CA certificates"))?
        .request(method, url);
    if let Some(token) = token {
        request = request.bearer_auth(token);
    }
    if let Some(body) = body {
        request = request
            .header(CONTENT_TYPE, "application/json")
            .body(body.to_string());
    }

    // Remove the URL from errors, because tenants see the message and the URL can contain a secret.
    let response = request.send().await.map_err(reqwest::Error::without_url);
    let response = response.map_err(to_interruption("no response from the DNS provider"))?;
    let (head, body) = http::Response::<reqwest::Body>::from(response).into_parts();
    let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
    let body =
        body.map_err(|_| Failure::interrupted("cannot read the response of the DNS provider"))?;

    // Some providers do not answer with JSON. The callers check the status.
    let json = match serde_json::from_slice(&body.to_bytes()) {
        Ok(json) => json,
        Err(error) => {
            debug!(%error, status = %head.status, "the DNS provider sent no JSON; ignoring it");
            Value::Null
        }
    };
    Ok((head.status, json))
}
