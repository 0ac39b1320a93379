//! Requests to an OpenID Connect issuer, and to the page of a team.

use std::path::Path;
use std::time::Duration;

use admin_commands::local_error;
use kubectl::error::{Error, Result, message};
use serde::de::DeserializeOwned;

const TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// Returns a client that trusts the CAs of the host and of a file. It sends secrets, so it follows no redirects.
pub fn client(ca_file: Option<&Path>) -> Result<reqwest::Client> {
    let read = |path: &Path| {
        std::fs::read(path)
            .map_err(|error| Error::Message(format!("cannot read {}: {error}", path.display())))
    };
    let pem = ca_file.map(read).transpose()?.unwrap_or_default();
    let certificates = reqwest::Certificate::from_pem_bundle(&pem).map_err(local_error)?;
    let builder = hosthttp::builder()
        .https_only(true)
        .redirect(reqwest::redirect::Policy::none());
    builder
        .timeout(TIMEOUT)
        .tls_certs_merge(certificates)
        .build()
        .map_err(local_error)
}

/// Sends a request, and decodes the body of a successful response.
pub async fn json<T: DeserializeOwned>(request: reqwest::RequestBuilder) -> Result<T> {
    let mut response = request.send().await.map_err(local_error)?;
    let url = response.url().clone();
    let status = response.status();
    let mut body = Vec::new();
    while body.len() < MAX_RESPONSE_BYTES
        && let Some(chunk) = response.chunk().await.map_err(local_error)?
    {
        body.extend(chunk);
    }
    if !status.is_success() {
        return message(format!(
            "{url} has answered {status}: {:.300}",
            String::from_utf8_lossy(&body)
        ));
    }
    serde_json::from_slice(&body)
        .or_else(|error| message(format!("invalid response of {url}: {error}")))
}
