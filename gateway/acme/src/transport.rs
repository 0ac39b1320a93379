//! HTTPS client for an issuer. It remembers `Retry-After`, which `instant-acme` does not return
//! with errors.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use acme_core::issuer::Issuer;
use bytes::Bytes;
use http::header::RETRY_AFTER;
use http_body_util::{BodyExt as _, Limited};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient};
use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;
use parking_lot::Mutex;
use reqwest::{Certificate, ClientBuilder};

/// Timeout of a request.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of a response.
const MAX_RESPONSE_BYTES: usize = 512 * 1024;

/// HTTPS client for an issuer. It obeys `HTTPS_PROXY` and `NO_PROXY`.
#[derive(Clone)]
pub(crate) struct Transport {
    client: reqwest::Client,
    retry_after: RetryAfter,
}

/// Time in the `Retry-After` header of the last response. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct RetryAfter(Arc<Mutex<Option<Timestamp>>>);

/// Returns the builder of a client that follows no redirects.
pub(crate) fn client_builder() -> ClientBuilder {
    hosthttp::builder().redirect(reqwest::redirect::Policy::none())
}

/// Parses a `Retry-After` header: seconds or a date (RFC 9110, section 10.2.3).
fn parse_retry_after(header: &str, now: Timestamp) -> Option<Timestamp> {
    match header.parse() {
        Ok(seconds) => Some(
            now.checked_add(Duration::from_secs(seconds))
                .unwrap_or(Timestamp::MAX),
        ),
        Err(_) => DateTimeParser::new().parse_timestamp(header).ok(),
    }
}

// === impl Transport ===

impl Transport {
    /// Creates a client that reports to `retry_after`.
    ///
    /// # Errors
    /// Fails if the CA certificates cannot be loaded.
    pub fn new(issuer: &Issuer, retry_after: RetryAfter) -> reqwest::Result<Self> {
        let mut builder = client_builder().https_only(true).timeout(TIMEOUT);
        if let Some(pem) = &issuer.ca_pem {
            builder = builder.tls_certs_only(Certificate::from_pem_bundle(pem.as_bytes())?);
        }
        Ok(Self {
            client: builder.build()?,
            retry_after,
        })
    }

    async fn send(
        self,
        request: http::Request<BodyWrapper<Bytes>>,
    ) -> Result<BytesResponse, Box<dyn std::error::Error + Send + Sync>> {
        let (parts, body) = request.into_parts();
        let request = http::Request::from_parts(parts, body.collect().await?.to_bytes());
        let response = self.client.execute(request.try_into()?).await?;
        let (parts, body) = http::Response::<reqwest::Body>::from(response).into_parts();

        let header = parts
            .headers
            .get(RETRY_AFTER)
            .and_then(|header| header.to_str().ok());
        *self.retry_after.0.lock() =
            header.and_then(|header| parse_retry_after(header, Timestamp::now()));

        let body = Limited::new(body, MAX_RESPONSE_BYTES)
            .collect()
            .await?
            .to_bytes();
        Ok(BytesResponse {
            parts,
            body: Box::new(body),
        })
    }
}

impl HttpClient for Transport {
    fn request(
        &self,
        request: http::Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let response = self.clone().send(request);
        Box::pin(async { response.await.map_err(Error::Other) })
    }
}

// === impl RetryAfter ===

impl RetryAfter {
    /// Returns the time, or `None` if the last response had no valid `Retry-After`.
    pub fn get(&self) -> Option<Timestamp> {
        *self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let parse =
            |header| parse_retry_after(header, Timestamp::UNIX_EPOCH).map(Timestamp::as_second);
        assert_eq!(
            ["90", "Fri, 02 Jan 1970 00:00:00 GMT", "soon"].map(parse),
            [Some(90), Some(86400), None]
        );
        assert_eq!(
            parse("18446744073709551615"),
            Some(Timestamp::MAX.as_second())
        );
    }
}
