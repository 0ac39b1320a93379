//! OIDC authentication. An issuer's keys are fetched at start, periodically, and when a token is signed with an
//! unknown key.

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

/// Interval for refreshing the keys.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3600);
/// Minimum time between fetches, so that tokens with unknown keys do not cause many requests. Also the interval between
/// attempts while there are no keys.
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
    keys: ArcSwapOption<JwkSet>,
    /// When the keys were last fetched.
    fetched_at: tokio::sync::Mutex<Option<Instant>>,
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
        let known = issuers
            .into_iter()
            .map(|issuer| IssuerState::new(issuer).map(Arc::new));
        known.collect::<Result<_, _>>().map(OidcAuthenticator)
    }

    fn issuer_of(&self, token: &str) -> Option<&Arc<IssuerState>> {
        if self.0.is_empty() {
            return None;
        }
        let url = claimed_issuer(token)?;
        self.0.iter().find(|state| state.issuer.url == url)
    }

    /// Returns the user that a token identifies, or `None` if the token belongs to none of these issuers.
    pub(crate) fn authenticate(
        &self,
        token: &str,
        now: Timestamp,
    ) -> Option<Result<User, IdTokenError>> {
        let state = self.issuer_of(token)?;
        Some(
            state
                .keys
                .load()
                .as_ref()
                .map_or(Err(IdTokenError::NoKeys), |keys| {
                    state.issuer.verify(token, keys, now)
                }),
        )
    }

    /// Fetches the issuer's keys if the token is signed with an unknown one. Returns whether the keys have changed.
    pub(crate) async fn refresh_for(&self, token: &str, now: Timestamp) -> bool {
        let unknown = matches!(
            self.authenticate(token, now),
            Some(Err(IdTokenError::UnknownKey | IdTokenError::NoKeys))
        );
        match self.issuer_of(token).filter(|_| unknown) {
            Some(state) => state.refresh().await,
            None => false,
        }
    }

    /// Refreshes the keys of all issuers until `stop`.
    pub(crate) async fn refresh_loop(self: Arc<Self>, stop: CancellationToken) {
        let each = self.0.iter().map(|state| async {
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
        stop.run_until_cancelled(futures::future::join_all(each))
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
            None => drop(
                roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs),
            ),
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
            fetched_at: tokio::sync::Mutex::new(None),
        })
    }

    /// Fetches the keys, unless that was done recently. Returns whether they have changed.
    async fn refresh(&self) -> bool {
        let before = self.keys.load_full();
        let mut fetched_at = self.fetched_at.lock().await;
        // Another task may have fetched them while this one waited for the lock.
        if fetched_at.is_some_and(|fetched_at| fetched_at.elapsed() < MIN_FETCH_INTERVAL) {
            return self.keys.load_full() != before;
        }
        *fetched_at = Some(Instant::now());
        let fetched = tokio::time::timeout(FETCH_TIMEOUT, self.fetch()).await;
        match fetched.unwrap_or_else(|_| Err(Error::other("request timed out"))) {
            Ok(keys) => self.keys.store(Some(Arc::new(keys))),
            Err(error) => {
                tracing::warn!(issuer = self.issuer.url, %error, "cannot fetch the OIDC issuer's keys");
            }
        }
        self.keys.load_full() != before
    }

    async fn fetch(&self) -> io::Result<JwkSet> {
        let default_url = format!(
            "{}/.well-known/openid-configuration",
            self.issuer.url.trim_end_matches('/')
        );
        let discovery = self
            .get(self.issuer.discovery_url.as_deref().unwrap_or(&default_url))
            .await?;
        if discovery["issuer"].as_str() != Some(&self.issuer.url) {
            let found = &discovery["issuer"];
            return Err(Error::other(format!(
                "discovery document has a different issuer: {found}"
            )));
        }
        let uri = discovery["jwks_uri"]
            .as_str()
            .ok_or_else(|| Error::other("discovery document has no jwks_uri"))?;
        Ok(JwkSet::parse(&self.get(uri).await?))
    }

    async fn get(&self, url: &str) -> io::Result<Value> {
        let uri: Uri = url.parse().map_err(Error::other)?;
        let host = uri.host().filter(|_| uri.scheme_str() == Some("https"));
        let host = host.ok_or_else(|| Error::other(format!("{url:?} is not an https URL")))?;
        let name = host
            .trim_start_matches('[')
            .trim_end_matches(']')
            .to_owned();
        let stream = TcpStream::connect((name.as_str(), uri.port_u16().unwrap_or(443))).await?;
        let stream = self
            .tls
            .connect(ServerName::try_from(name).map_err(Error::other)?, stream)
            .await?;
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
                .await;
            let body = body
                .map_err(|error| Error::other(error.to_string()))?
                .to_bytes();
            serde_json::from_slice(&body).map_err(Error::other)
        };
        // The request makes progress only while the connection is polled.
        tokio::pin!(exchange, connection);
        tokio::select! {
            result = &mut exchange => result,
            ended = &mut connection => match ended {
                Ok(()) => exchange.await,
                Err(error) => Err(Error::other(error)),
            },
        }
    }
}
