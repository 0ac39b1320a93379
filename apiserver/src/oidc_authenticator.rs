//! OIDC authentication. An issuer's keys are fetched at start, periodically, and when a token is
//! signed with an unknown key.

use std::{
    io::{self, Error},
    sync::Arc,
    time::{Duration, Instant},
};

use apiserver_core::User;
use apiserver_core::authn::oidc::jwks::JwkSet;
use apiserver_core::authn::oidc::{IdTokenError, OidcIssuer, claimed_issuer};
use arc_swap::ArcSwapOption;
use bytes::Bytes;
use http::{Request, StatusCode, Uri, header};
use http_body_util::{BodyExt as _, Empty, Limited};
use jiff::Timestamp;
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, ServerName, pem::PemObject as _},
};
use serde_json::Value;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;

use crate::cert_verifier;

/// Port of an HTTPS URL that names no port.
const HTTPS_PORT: u16 = 443;
/// Interval for refreshing the keys.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3600);
/// Minimum time between fetches, so that tokens with unknown keys do not cause many requests. Also
/// the interval between attempts while there are no keys.
const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for fetching an issuer's keys.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of an issuer's documents.
const MAX_DOCUMENT_BYTES: usize = 1 << 20;

/// OIDC issuers whose tokens are accepted.
#[derive(Default)]
pub(crate) struct OidcAuthenticator(Vec<Arc<IssuerState>>);

/// An issuer and its keys.
struct IssuerState {
    issuer: OidcIssuer,
    tls: TlsConnector,
    /// Signing keys of the issuer. `None` until the first successful fetch.
    keys: ArcSwapOption<JwkSet>,
    /// Time of the last attempt to fetch the keys. The lock is held during a fetch.
    last_attempt: tokio::sync::Mutex<Option<Instant>>,
}

/// Error in the configuration of an OIDC issuer.
#[derive(Debug, thiserror::Error)]
pub enum OidcSetupError {
    /// The CA certificates for the issuer's server cannot be read.
    #[error("cannot read the CA certificates of OIDC issuer {0}")]
    Authority(String),
    /// TLS cannot be configured.
    #[error(transparent)]
    Tls(#[from] rustls::Error),
}

// === impl OidcAuthenticator ===

impl OidcAuthenticator {
    /// Creates an authenticator. The keys are fetched later.
    ///
    /// # Errors
    /// If the CA certificates for an issuer cannot be read.
    pub(crate) fn new(issuers: Vec<OidcIssuer>) -> Result<OidcAuthenticator, OidcSetupError> {
        let mut states = Vec::new();
        for issuer in issuers {
            states.push(Arc::new(IssuerState::new(issuer)?));
        }
        Ok(OidcAuthenticator(states))
    }

    /// Returns the configured issuer that a token names. The token is not verified.
    fn find_issuer(&self, token: &str) -> Option<&Arc<IssuerState>> {
        if self.0.is_empty() {
            return None;
        }
        let url = claimed_issuer(token)?;
        self.0.iter().find(|state| state.issuer.url == url)
    }

    /// Returns the user that a token identifies, or `None` if the token belongs to none of these
    /// issuers.
    pub(crate) fn authenticate(
        &self,
        token: &str,
        now: Timestamp,
    ) -> Option<Result<User, IdTokenError>> {
        let state = self.find_issuer(token)?;
        Some(state.verify(token, now))
    }

    /// Fetches the issuer's keys if the token is signed with an unknown key. Returns whether the
    /// keys have changed.
    pub(crate) async fn refresh_if_key_unknown(&self, token: &str, now: Timestamp) -> bool {
        let Some(state) = self.find_issuer(token) else {
            return false;
        };

        match state.verify(token, now) {
            Err(IdTokenError::UnknownKey | IdTokenError::NoKeys) => state.refresh().await,
            _ => false,
        }
    }

    /// Refreshes the keys of all issuers until `stop`.
    pub(crate) async fn refresh_loop(self: Arc<Self>, stop: CancellationToken) {
        let loops = self.0.iter().map(|state| async {
            loop {
                state.refresh().await;
                let pause = if state.keys.load().is_some() {
                    REFRESH_INTERVAL
                } else {
                    MIN_FETCH_INTERVAL
                };
                tokio::time::sleep(pause).await;
            }
        });
        stop.run_until_cancelled(futures::future::join_all(loops))
            .await;
    }
}

// === impl IssuerState ===

impl IssuerState {
    fn new(issuer: OidcIssuer) -> Result<IssuerState, OidcSetupError> {
        let unreadable = || OidcSetupError::Authority(issuer.url.clone());
        let mut roots = RootCertStore::empty();
        match &issuer.authority {
            Some(pem) => {
                for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
                    roots.add(certificate.map_err(|_| unreadable())?)?;
                }
            }
            None => roots = cert_verifier::load_system_roots(),
        }
        if roots.is_empty() {
            return Err(unreadable());
        }

        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(IssuerState {
            issuer,
            tls: TlsConnector::from(Arc::new(config)),
            keys: ArcSwapOption::empty(),
            last_attempt: tokio::sync::Mutex::new(None),
        })
    }

    fn verify(&self, token: &str, now: Timestamp) -> Result<User, IdTokenError> {
        match self.keys.load().as_ref() {
            Some(keys) => self.issuer.verify(token, keys, now),
            None => Err(IdTokenError::NoKeys),
        }
    }

    /// Fetches the keys, unless that was done recently. Returns whether they have changed.
    async fn refresh(&self) -> bool {
        let previous_keys = self.keys.load_full();
        let mut last_attempt = self.last_attempt.lock().await;
        // Another task may have fetched the keys while this task waited for the lock.
        if last_attempt.is_some_and(|last_attempt| last_attempt.elapsed() < MIN_FETCH_INTERVAL) {
            return self.keys.load_full() != previous_keys;
        }

        // If the fetch fails, the previous keys stay in use.
        *last_attempt = Some(Instant::now());
        let fetched = tokio::time::timeout(FETCH_TIMEOUT, self.fetch()).await;
        match fetched.unwrap_or_else(|_| Err(Error::other("request timed out"))) {
            Ok(keys) => self.keys.store(Some(Arc::new(keys))),
            Err(error) => {
                let issuer = &self.issuer.url;
                tracing::warn!(issuer, %error, "cannot fetch the OIDC issuer's keys");
            }
        }
        self.keys.load_full() != previous_keys
    }

    /// Fetches the issuer's discovery document, and then the key set that the document points to.
    async fn fetch(&self) -> io::Result<JwkSet> {
        let default_url = format!(
            "{}/.well-known/openid-configuration",
            self.issuer.url.trim_end_matches('/')
        );
        let url = self.issuer.discovery_url.as_deref().unwrap_or(&default_url);
        let discovery = self.get_json(url).await?;

        let issuer = &discovery["issuer"];
        if issuer.as_str() != Some(&self.issuer.url) {
            return Err(Error::other(format!(
                "discovery document has a different issuer: {issuer}"
            )));
        }

        let uri = discovery["jwks_uri"]
            .as_str()
            .ok_or_else(|| Error::other("discovery document has no jwks_uri"))?;
        Ok(JwkSet::parse(&self.get_json(uri).await?))
    }

    /// Fetches a JSON document over a new HTTPS connection.
    async fn get_json(&self, url: &str) -> io::Result<Value> {
        let uri: Uri = url.parse().map_err(Error::other)?;
        let (Some("https"), Some(host)) = (uri.scheme_str(), uri.host()) else {
            return Err(Error::other(format!("{url:?} is not an https URL")));
        };

        // A URL has brackets around an IPv6 address, which the resolver does not accept.
        let name = host
            .trim_start_matches('[')
            .trim_end_matches(']')
            .to_owned();
        let port = uri.port_u16().unwrap_or(HTTPS_PORT);
        let stream = TcpStream::connect((name.as_str(), port)).await?;
        let server_name = ServerName::try_from(name).map_err(Error::other)?;
        let stream = self.tls.connect(server_name, stream).await?;
        let (mut sender, connection) = hosthttp::connect(stream).await.map_err(Error::other)?;

        let path = uri.path_and_query().map_or("/", |path| path.as_str());
        let authority = uri.authority().map_or(host, |authority| authority.as_str());
        let request = Request::get(path)
            .header(header::HOST, authority)
            .header(header::ACCEPT, "application/json")
            .body(Empty::<Bytes>::new())
            .map_err(Error::other)?;

        let exchange = async {
            let response = sender
                .send_request(request.map(hosthttp::box_body))
                .await
                .map_err(Error::other)?;
            if response.status() != StatusCode::OK {
                return Err(Error::other(format!(
                    "{url} returned HTTP {}",
                    response.status()
                )));
            }

            let body = Limited::new(response.into_body(), MAX_DOCUMENT_BYTES)
                .collect()
                .await
                .map_err(|error| Error::other(error.to_string()))?
                .to_bytes();
            serde_json::from_slice(&body).map_err(Error::other)
        };

        // The request makes progress only while the connection is polled.
        tokio::pin!(exchange, connection);
        tokio::select! {
            result = &mut exchange => result,
            connection_result = &mut connection => match connection_result {
                Ok(()) => exchange.await,
                Err(error) => Err(Error::other(error)),
            },
        }
    }
}
