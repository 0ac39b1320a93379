//! Client of the API under `/orlop/v1`, and the tokens with which hosts join a cluster.
//!
//! A token contains a hash of the cluster's CA certificate, which prevents man-in-the-middle attacks: its secret is
//! sent only to a server whose certificate was signed by that CA.

use std::str::FromStr;

pub use admin_types::SERVER_NAME;
use admin_types::bootstrap_token;
use anyhow::{Context, Result, bail};
use client::kube;
use client::{Client, ClientError};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use http::Method;
use jiff::Timestamp;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::Serialize;
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};

/// Clock difference between a host and a server above which a warning is logged.
const MAX_CLOCK_SKEW_SECONDS: i64 = 240;

/// Join token: `ID.SECRET.HASH`. The hash is the SHA-256 of the CA certificate (DER), in hexadecimal.
#[derive(Clone, PartialEq, Eq, derive_more::Display, derive_more::Debug)]
#[display("{bearer}.{hash}")]
#[debug("JoinToken(…)")]
pub struct JoinToken {
    /// Bootstrap token: `ID.SECRET`.
    bearer: String,
    hash: String,
}

/// Client of a host that is joining a cluster. It trusts only the CA of the join token.
pub struct BootstrapClient {
    client: Client,
    /// `HOST:PORT` of the server.
    pub server: String,
}

/// Error for a malformed join token.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid token: expected ID.SECRET.HASH")]
pub struct InvalidToken;

// === impl JoinToken ===

impl JoinToken {
    /// Creates a join token from a bootstrap token and the cluster's CA bundle (PEM). The first CA in the bundle issues
    /// the certificates, so its hash is used.
    ///
    /// # Errors
    /// When the bundle contains no valid certificate.
    pub fn new(bearer: String, ca_bundle: &str) -> Result<JoinToken> {
        let certificates = certificates(ca_bundle)?;
        let current = certificates.first().context("the CA bundle is empty")?;
        Ok(JoinToken {
            bearer,
            hash: hash(current),
        })
    }

    /// Returns the ID, which is not secret.
    pub fn id(&self) -> &str {
        self.bearer.split('.').next().unwrap_or_default()
    }

    /// Returns the secret.
    pub fn secret(&self) -> &str {
        self.bearer.split_once('.').unwrap_or_default().1
    }

    /// Whether the token's CA is in this bundle (PEM).
    pub fn is_for(&self, ca_bundle: &str) -> bool {
        find_ca(ca_bundle, &self.hash).is_ok_and(|ca| ca.is_some())
    }
}

impl FromStr for JoinToken {
    type Err = InvalidToken;

    fn from_str(text: &str) -> Result<JoinToken, InvalidToken> {
        let (bearer, hash) = text.trim().rsplit_once('.').ok_or(InvalidToken)?;
        let valid_hash = hash.len() == 64
            && hash
                .bytes()
                .all(|byte| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte));

        if bootstrap_token::parse(bearer).is_some() && valid_hash {
            Ok(JoinToken {
                bearer: bearer.to_owned(),
                hash: hash.to_owned(),
            })
        } else {
            Err(InvalidToken)
        }
    }
}

fn hash(certificate: &CertificateDer<'_>) -> String {
    Sha256::digest(certificate)
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>> {
    let certificates =
        CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>();
    certificates.map_err(|error| anyhow::anyhow!("invalid CA certificate: {error}"))
}

/// Returns the CA certificate with this hash from a bundle (PEM).
fn find_ca(bundle: &str, expected_hash: &str) -> Result<Option<CertificateDer<'static>>> {
    Ok(certificates(bundle)?
        .into_iter()
        .find(|ca| hash(ca) == expected_hash))
}

/// Whether two CA bundles (PEM) have a certificate in common, which makes them the bundles of one
/// cluster.
pub fn is_same_cluster(first: &str, second: &str) -> bool {
    let (Ok(first), Ok(second)) = (certificates(first), certificates(second)) else {
        return false;
    };
    first.iter().any(|certificate| second.contains(certificate))
}

/// Returns a warning if this host's clock differs much from the clock of a server.
pub fn clock_skew_warning(here: Timestamp, there: Timestamp) -> Option<String> {
    let skew = here.duration_since(there);
    let seconds = skew.as_secs().abs();
    let direction = if skew.is_negative() {
        "behind"
    } else {
        "ahead of"
    };
    let amount = match seconds {
        seconds if seconds <= MAX_CLOCK_SKEW_SECONDS => return None,
        seconds if seconds < 7200 => format!("{} minutes", seconds / 60),
        seconds if seconds < 172_800 => format!("{} hours", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    };

    Some(format!(
        "clock skew: this host's clock is {amount} {direction} the server's ({here:.0} here, {there:.0} there). Timestamps, schedules and tokens depend on them; synchronize the clocks"
    ))
}

// === impl BootstrapClient ===

impl BootstrapClient {
    /// Connects to the first of `servers` (`HOST:PORT`, separated by commas) that answers with the CA of the token.
    ///
    /// # Errors
    /// When each of them cannot be reached or belongs to another cluster.
    pub fn connect<'a>(
        servers: &'a str,
        token: &'a JoinToken,
    ) -> BoxFuture<'a, Result<BootstrapClient>> {
        Box::pin(async move {
            let mut attempts: FuturesUnordered<_> = servers
                .split(',')
                .map(|server| Self::connect_to(server, token))
                .collect();
            let mut failures = Vec::new();
            while let Some(outcome) = attempts.next().await {
                match outcome {
                    Ok(client) => return Ok(client),
                    Err(error) => failures.push(format!("{error:#}")),
                }
            }
            bail!("{}", failures.join("; "))
        })
    }

    async fn connect_to(server: &str, token: &JoinToken) -> Result<BootstrapClient> {
        let url: http::Uri = format!("https://{server}")
            .parse()
            .with_context(|| format!("invalid server address {server:?}: expected HOST:PORT"))?;
        if url.port().is_none() {
            bail!("invalid server address {server:?}: the port is missing");
        }

        let mut config = kube::Config::new(url.clone());
        // This request sends no secret. The response is not trusted: its CA must match the token's hash.
        config.accept_invalid_certs = true;
        let unverified = Client::from_config(config)?;
        let context = || format!("getting the CA certificate from {server}");
        let request = Client::new_request(Method::GET, admin_types::CA)?;
        let (date, bundle) = unverified
            .request_with_date(request)
            .await
            .with_context(context)?;
        let Some(ca) = find_ca(&bundle, &token.hash)? else {
            bail!(
                "the CA of server {server} does not match the token. Check the address, or create a new token with `orlop token create`"
            );
        };

        if let Some(warning) = date.and_then(|date| clock_skew_warning(Timestamp::now(), date)) {
            tracing::warn!("{warning}");
        }

        // From here on, the server is verified with that CA, so the token may be sent.
        let mut config = kube::Config::new(url);
        config.root_cert = Some(vec![ca.to_vec()]);
        config.tls_server_name = Some(SERVER_NAME.to_owned());
        config.auth_info.token = Some(token.bearer.clone().into());
        Ok(BootstrapClient {
            client: Client::from_config(config)?,
            server: server.to_owned(),
        })
    }

    /// Sends a POST request to one of the paths in [`admin_types`].
    ///
    /// # Errors
    /// When the server rejects the request or does not respond.
    pub async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        request: &impl Serialize,
    ) -> Result<T> {
        match post(&self.client, path, request).await {
            Err(error) if error.code() == Some(401) => bail!(
                "the join token has expired or was revoked; create a new one with `orlop token create`. If it is new, check the clocks of the servers"
            ),
            response => Ok(response?),
        }
    }
}

/// Sends a POST request to one of the paths in [`admin_types`].
///
/// # Errors
/// When the server rejects the request or does not respond.
pub async fn post<T: DeserializeOwned>(
    client: &Client,
    path: &str,
    request: &impl Serialize,
) -> Result<T, ClientError> {
    let body = serde_json::to_vec(request).map_err(ClientError::request)?;
    let mut request = Client::new_request_with_body(Method::POST, path, "application/json", body)?;
    // Not in the body: servers without a protocol version refuse unknown fields.
    request.headers_mut().insert(
        version::METADATA_KEY,
        http::HeaderValue::from(version::own().protocol),
    );
    client.request(request).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_skew_is_reported_in_both_directions() {
        let there: Timestamp = "2026-03-01T12:00:00Z".parse().expect("a time");
        let check = |here: &str, expected: Option<&str>| {
            let error = clock_skew_warning(here.parse().expect("a time"), there);
            match expected {
                Some(part) => {
                    assert!(
                        error.as_ref().is_some_and(|text| text.contains(part)),
                        "{error:?}"
                    )
                }
                None => assert_eq!(error, None, "{here}"),
            }
        };
        check("2026-03-01T12:04:00Z", None);
        check("2026-03-01T11:56:00Z", None);
        check(
            "2026-03-01T12:10:00Z",
            Some("10 minutes ahead of the server's"),
        );
        check("2026-02-28T12:00:00Z", Some("24 hours behind the server's"));
        check("2026-03-04T12:00:00Z", Some("3 days ahead of the server's"));
    }

    #[test]
    fn valid_tokens_are_parsed_and_formatted_unchanged() {
        let hash = "ab".repeat(32);
        let check = |text: &str, valid: bool| {
            assert_eq!(
                text.parse::<JoinToken>()
                    .map(|token| token.to_string())
                    .ok(),
                valid.then(|| text.to_owned())
            );
        };
        check(&format!("abcdef.0123456789abcdef.{hash}"), true);
        check("abcdef.0123456789abcdef", false);
        check(&format!("abcdef.0123456789abcde.{hash}"), false);
        check(
            &format!("abcdef.0123456789abcdef.{}", hash.to_uppercase()),
            false,
        );
        check("", false);
    }

    #[test]
    fn token_is_for_the_cluster_with_its_ca() {
        let ca = || {
            let key = rcgen::KeyPair::generate().unwrap();
            rcgen::CertificateParams::default()
                .self_signed(&key)
                .unwrap()
                .pem()
        };
        let ours = ca();
        let theirs = ca();
        let token = JoinToken::new("abcdef.0123456789abcdef".to_owned(), &ours).unwrap();
        assert!(token.is_for(&format!("{theirs}{ours}")));
        assert!(!token.is_for(&theirs));
        assert!(!token.is_for(""));
    }
}
