//! Requests to a registry outside the cluster, with errors that say which flag to set.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use clap::Args;
use http::{HeaderMap, Method};
use http_body_util::BodyExt as _;
use oci::qualified_name::{DOCKER_HUB, DOCKER_HUB_HOST};
use registry_client::{Client, Config, Error, TlsConfig, is_loopback};
use url::Url;

use super::credentials;
use super::response::{self, Response, Transient};

/// Maximum time until the first response of a registry.
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);

/// Flags for the connection to another registry.
#[derive(Args, Clone, Debug, Default)]
pub struct RemoteArgs {
    /// Connect to the other registry without TLS; anyone on the network can then read your credentials
    #[arg(long)]
    pub plain_http: bool,
    /// File with additional CA certificates that verify the other registry (PEM)
    #[arg(long, value_name = "FILE", conflicts_with = "plain_http")]
    pub registry_ca: Option<PathBuf>,
    /// Directory with Docker's config.json, which has the credentials for the other registry. Default: ~/.docker
    #[arg(long, value_name = "DIR", env = "DOCKER_CONFIG")]
    pub docker_config: Option<OsString>,
}

/// Connection to a registry, with access to one repository.
pub struct Remote(Client);

// === impl Remote ===

impl Remote {
    /// Connects to the registry `HOST[:PORT]`, with the credentials of `docker login`.
    ///
    /// # Errors
    /// If the name is invalid, the credentials or the CA file cannot be read, or the registry
    /// cannot be reached or verified.
    pub async fn connect(registry: &str, scope: String, flags: &RemoteArgs) -> Result<Self> {
        let host = if registry == DOCKER_HUB {
            DOCKER_HUB_HOST
        } else {
            registry
        };
        let url = |scheme: &str| {
            Url::parse(&format!("{scheme}://{host}/v2/"))
                .with_context(|| format!("invalid registry {registry}"))
        };
        let client = Client::new(Config {
            url: url(if flags.plain_http { "http" } else { "https" })?,
            scope,
            credentials: credentials::find(flags.docker_config.as_deref(), registry).await?,
            tls: TlsConfig {
                ca_file: flags.registry_ca.clone(),
                ..TlsConfig::default()
            },
            // The response to a large upload comes late. The callers limit the time without progress.
            read_timeout: None,
            localhost: None,
        })?;

        let probe = tokio::time::timeout(PROBE_TIMEOUT, client.probe()).await;
        // Error ignored: the timeout gets a clearer message.
        match probe
            .ok()
            .with_context(|| format!("{registry} does not respond"))?
        {
            Ok(()) => Ok(Self(client)),
            Err(Error::Tls {
                cause: cause @ rustls::Error::InvalidCertificate(_),
                ..
            }) => {
                bail!(
                    "cannot verify {registry}: {cause}; if it has a private CA, set --registry-ca"
                )
            }
            Err(_)
                if is_loopback(client.config().url.authority()) && flags.registry_ca.is_none() =>
            {
                Ok(Self(client.with_url(url("http")?)))
            }
            Err(Error::Tls {
                cause: rustls::Error::InvalidMessage(_),
                ..
            }) => {
                bail!("{registry} does not use TLS; to connect without it, set --plain-http")
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Sends a request to a path or URL.
    ///
    /// # Errors
    /// If the connection fails, which is [`Transient`], or the registry denies a token or violates
    /// the protocol. Other responses with an error status are returned as `Ok`.
    pub async fn send(
        &self,
        method: Method,
        target: &str,
        headers: HeaderMap,
        body: Bytes,
    ) -> Result<Response> {
        self.convert(self.0.send(method, target, headers, body).await)
            .await
    }

    /// Sends a `PUT` request with a body that cannot be sent again.
    ///
    /// # Errors
    /// In the same cases as [`Self::send`].
    pub async fn put_stream(
        &self,
        target: &str,
        headers: HeaderMap,
        body: reqwest::Body,
    ) -> Result<Response> {
        self.convert(self.0.put_stream(target, headers, body).await)
            .await
    }

    /// Returns what to do if access is denied.
    pub fn access_advice(&self) -> &'static str {
        if self.0.config().credentials.is_some() {
            "the repository does not exist, or the credentials in Docker's config.json give no access to it"
        } else {
            "the repository does not exist, or needs credentials in Docker's config.json (`docker login`)"
        }
    }

    /// Converts the outcome of a request, and marks the errors after which it may succeed.
    async fn convert(&self, outcome: Result<reqwest::Response, Error>) -> Result<Response> {
        let error = match outcome {
            Ok(response) => return Ok(boxed(response)),
            Err(error) => error,
        };

        let message = error.to_string();
        match error {
            Error::TokenDenied(denial) => response::check(boxed(*denial), self.access_advice())
                .await
                .context(message),
            Error::Connect { .. } | Error::Tls { .. } | Error::Interrupted { .. } => {
                bail!(Transient(message))
            }
            Error::Protocol(_) => bail!(message),
        }
    }
}

fn boxed(response: reqwest::Response) -> Response {
    let response = http::Response::from(response);
    response.map(|body: reqwest::Body| {
        body.map_err(|error| error.without_url().into())
            .boxed_unsync()
    })
}
