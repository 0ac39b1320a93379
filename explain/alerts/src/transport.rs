//! HTTP client for receivers. It obeys `HTTPS_PROXY` and `NO_PROXY`, and its errors contain no URL.

use std::error::Error as _;
use std::time::Duration;

use explain_core::alerts::Delivery;
use explain_core::alerts::message::Request;
use explain_types::alerts::config::Config;
use explain_types::render::printable;
use http::header::CONTENT_TYPE;
use reqwest::Certificate;

/// Timeout of a request.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of characters of an error.
const MAX_ERROR_CHARS: usize = 300;

/// HTTP client, or the reason why there is none.
pub(crate) struct Transport(Result<reqwest::Client, SendError>);

/// Why a request was not delivered. Causes are kept as text without the URL, which can be secret.
#[derive(Clone, Debug, thiserror::Error)]
enum SendError {
    #[error("cannot load the trusted CAs: {0}")]
    LoadCas(String),
    #[error("{0}")]
    Request(String),
    #[error("the response has the status {0}")]
    Status(reqwest::StatusCode),
}

// === impl Transport ===

impl Transport {
    /// Returns a client that trusts the CAs of the host and of the configuration.
    pub fn new(config: &Config) -> Self {
        Self(build(config).map_err(|error| SendError::LoadCas(describe(error))))
    }

    /// Whether requests can be sent.
    pub fn is_usable(&self) -> bool {
        self.0.is_ok()
    }

    /// Sends the lists concurrently, each until its first failure. Returns each attempt with its error.
    pub async fn send(&self, lists: Vec<Vec<Delivery>>) -> Vec<(Delivery, Option<String>)> {
        let mut running = Vec::new();
        for list in lists {
            running.push(self.send_list(list));
        }
        futures::future::join_all(running)
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    async fn send_list(&self, list: Vec<Delivery>) -> Vec<(Delivery, Option<String>)> {
        let mut results = Vec::new();
        for delivery in list {
            if let Err(error) = self.send_one(&delivery.request).await {
                results.push((delivery, Some(error.to_string())));
                break;
            }
            results.push((delivery, None));
        }
        results
    }

    async fn send_one(&self, request: &Request) -> Result<(), SendError> {
        let client = self.0.as_ref().map_err(SendError::clone)?;
        let url = request.url.as_str();
        let builder = match &request.body {
            Some((content_type, body)) => client
                .post(url)
                .header(CONTENT_TYPE, *content_type)
                .body(body.clone()),
            None => client.get(url),
        };
        let response = builder
            .send()
            .await
            .map_err(|error| SendError::Request(describe(error)))?;

        // The body is not read: it can repeat the URL.
        let status = response.status();
        if status.is_success() {
            Ok(())
        } else {
            Err(SendError::Status(status))
        }
    }
}

fn build(config: &Config) -> reqwest::Result<reqwest::Client> {
    // A redirect would turn a POST into a GET, which succeeds without delivering the message.
    let builder = hosthttp::builder()
        .redirect(reqwest::redirect::Policy::none())
        .timeout(TIMEOUT);
    // A receiver may have closed an idle connection since the last round.
    let builder = builder.pool_max_idle_per_host(0);
    let certificates = Certificate::from_pem_bundle(config.ca_pem.as_bytes())?;
    if config
        .receivers
        .iter()
        .any(|receiver| receiver.url.scheme() == "https")
    {
        builder.tls_certs_merge(certificates).build()
    } else {
        // This also works on a host without CAs.
        builder.tls_certs_only(certificates).build()
    }
}

fn describe(error: reqwest::Error) -> String {
    let error = error.without_url();
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    printable(
        &causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}")),
        MAX_ERROR_CHARS,
    )
}
