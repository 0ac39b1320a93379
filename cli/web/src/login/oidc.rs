//! Authorization code flow of OpenID Connect (Core 1.0, section 3.1) with PKCE (RFC 7636).
//!
//! The API server verifies the ID token, as it does for kubectl. The browser keeps the state and the verifier of a
//! login in progress, so that an anonymous client cannot make this process hold anything.

use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use clap::Args;
use kubectl::error::{Error, Result, message};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use url::{Url, form_urlencoded};

use super::{hash, https, random_secret};
use crate::session::Session;

/// Flags of `orlop ui serve` for OpenID Connect.
#[derive(Args, Clone, Debug)]
pub struct OidcArgs {
    /// URL of the OpenID Connect issuer, as the API server has it
    #[arg(long, value_name = "URL", requires = "oidc_client_id")]
    oidc_issuer_url: Option<String>,
    /// Client ID, as the API server has it. Its redirect URI is --url, with a trailing slash
    #[arg(long, value_name = "ID", requires = "oidc_issuer_url")]
    oidc_client_id: Option<String>,
    /// File with the client secret, unless the client is public
    #[arg(long, value_name = "FILE", requires = "oidc_issuer_url")]
    oidc_client_secret_file: Option<PathBuf>,
    /// File with additional CA certificates that verify the issuer (PEM)
    #[arg(long, value_name = "FILE", requires = "oidc_issuer_url")]
    oidc_ca_file: Option<PathBuf>,
    /// Scopes to request besides openid, such as email,groups,offline_access
    #[arg(
        long,
        value_name = "SCOPES",
        value_delimiter = ',',
        default_value = "email,profile",
        requires = "oidc_issuer_url"
    )]
    oidc_scopes: Vec<String>,
}

/// Issuer, and the client that is registered there.
pub struct Provider {
    http: reqwest::Client,
    authorization_endpoint: Url,
    token_endpoint: Url,
    client_id: String,
    client_secret: Option<String>,
    redirect_uri: String,
    scope: String,
}

/// Response of the token endpoint.
#[derive(Deserialize)]
pub struct Tokens {
    pub id_token: String,
    refresh_token: Option<String>,
}

// === impl Provider ===

impl Provider {
    /// Reads the endpoints of the issuer. Returns `None` if the flags name none.
    pub async fn discover(arguments: &OidcArgs, page: &Url) -> Result<Option<Self>> {
        let (Some(issuer), Some(client_id)) =
            (&arguments.oidc_issuer_url, &arguments.oidc_client_id)
        else {
            return Ok(None);
        };
        let http = https::client(arguments.oidc_ca_file.as_deref())?;
        let url = format!(
            "{}/.well-known/openid-configuration",
            issuer.trim_end_matches('/')
        );
        let document: Value = https::json(http.get(&url)).await?;
        if document["issuer"] != issuer.as_str() {
            return message(format!(
                "{url} names the issuer {}; correct --oidc-issuer-url",
                document["issuer"]
            ));
        }
        let endpoint = |name: &str| {
            let endpoint = document[name]
                .as_str()
                .and_then(|text| Url::parse(text).ok());
            let endpoint = endpoint.filter(|url| url.scheme() == "https");
            endpoint.ok_or_else(|| Error::Message(format!("{url} has no {name} with HTTPS")))
        };
        let secret = arguments
            .oidc_client_secret_file
            .as_ref()
            .map(std::fs::read_to_string)
            .transpose();
        let secret = secret
            .or_else(|error| message(format!("cannot read --oidc-client-secret-file: {error}")))?;
        Ok(Some(Self {
            authorization_endpoint: endpoint("authorization_endpoint")?,
            token_endpoint: endpoint("token_endpoint")?,
            http,
            client_id: client_id.clone(),
            client_secret: secret.map(|secret| secret.trim().to_owned()),
            redirect_uri: page.to_string(),
            scope: format!("openid {}", arguments.oidc_scopes.join(" ")),
        }))
    }

    /// Returns the `url` to which the browser goes, and the `state` and `verifier` that it keeps meanwhile.
    pub fn start(&self) -> Value {
        let state = random_secret();
        let verifier = random_secret();
        let mut url = self.authorization_endpoint.clone();
        url.query_pairs_mut().extend_pairs([
            ("response_type", "code"),
            ("client_id", &self.client_id),
            ("redirect_uri", &self.redirect_uri),
            ("scope", &self.scope),
            ("state", &state),
            ("nonce", &hash(&verifier)),
            ("code_challenge", &hash(&verifier)),
            ("code_challenge_method", "S256"),
        ]);
        json!({"url": url.as_str(), "state": state, "verifier": verifier})
    }

    /// Exchanges an authorization code.
    pub async fn finish(&self, code: &str, verifier: &str) -> Result<Tokens> {
        let grant = [
            ("code", code),
            ("code_verifier", verifier),
            ("redirect_uri", &self.redirect_uri),
        ];
        let tokens = self.request("authorization_code", &grant).await?;
        // This binds the code to the browser also if the issuer ignores PKCE.
        if tokens.claims()["nonce"] != hash(verifier) {
            return message("the ID token belongs to another login; log in again");
        }
        Ok(tokens)
    }

    /// Renews the ID token of a session until the session ends, or until the token has expired without a renewal.
    pub async fn keep_refreshed(self: Arc<Self>, mut tokens: Tokens, session: Weak<Session>) {
        let Some(mut refresh_token) = tokens.refresh_token.take() else {
            return;
        };
        let mut issued = Instant::now();
        while issued.elapsed() < tokens.lifetime() {
            // After a failure, there is time for two more attempts.
            sleep(tokens.lifetime() / 4).await;
            let Some(client) = session.upgrade().map(|session| session.client.clone()) else {
                return;
            };
            match self
                .request("refresh_token", &[("refresh_token", &refresh_token)])
                .await
            {
                Ok(next) if next.claims()["sub"] != tokens.claims()["sub"] => return,
                Ok(next) if client.replace_token(&next.id_token).is_err() => return,
                Ok(next) => (tokens, issued) = (next, Instant::now()),
                Err(error) => kubectl::report!("Warning: cannot renew a login: {error}"),
            }
            refresh_token = tokens.refresh_token.take().unwrap_or(refresh_token);
        }
    }

    async fn request(&self, grant_type: &str, grant: &[(&str, &str)]) -> Result<Tokens> {
        let common = [("grant_type", grant_type), ("client_id", &self.client_id)];
        let form = form_urlencoded::Serializer::new(String::new())
            .extend_pairs(common)
            .extend_pairs(grant)
            .finish();
        let mut request = self.http.post(self.token_endpoint.clone()).body(form);
        if let Some(secret) = &self.client_secret {
            // RFC 6749, section 2.3.1.
            let encode =
                |text: &str| form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>();
            request = request.basic_auth(encode(&self.client_id), Some(encode(secret)));
        }
        https::json(request.header(
            http::header::CONTENT_TYPE,
            "application/x-www-form-urlencoded",
        ))
        .await
    }
}

// === impl Tokens ===

impl Tokens {
    /// Returns the claims of the ID token, without verifying them; null if it is malformed.
    fn claims(&self) -> Value {
        // Error ignored: the API server verifies the token, and refuses a malformed one.
        let payload = self
            .id_token
            .split('.')
            .nth(1)
            .and_then(|part| URL_SAFE_NO_PAD.decode(part).ok());
        // Error ignored: the API server verifies the token, and refuses a malformed one.
        payload
            .and_then(|json| serde_json::from_slice(&json).ok())
            .unwrap_or_default()
    }

    /// Returns for how long the ID token was issued. That does not depend on the clock of this host.
    fn lifetime(&self) -> Duration {
        let claims = self.claims();
        let [issued, expires] = ["iat", "exp"].map(|name| claims[name].as_u64().unwrap_or(0));
        Duration::from_secs(expires.saturating_sub(issued))
    }
}
