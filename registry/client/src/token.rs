//! Gets bearer tokens: <https://distribution.github.io/distribution/spec/auth/token/>.

use std::fmt;
use std::time::Duration;

use reqwest::header::{CONTENT_TYPE, WWW_AUTHENTICATE};
use reqwest::{RequestBuilder, Response, Url};
use serde::Deserialize;
use url::form_urlencoded;

use crate::error::Error;
use crate::referral::{self, MAX_REDIRECTS, Tls};

/// Maximum size of the response of a token server in bytes.
const MAX_BYTES: usize = 8 << 20;
/// Maximum duration of a request to a token server, including its response.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Credentials for one registry.
#[derive(Clone, PartialEq, Eq)]
pub enum Credentials {
    /// User name and password.
    Password(String, String),
    /// OAuth 2 refresh token, for the registry's token server.
    IdentityToken(String),
    /// Bearer token for the registry itself.
    RegistryToken(String),
}

/// What to ask a token server for.
pub struct TokenRequest {
    realm: Url,
    service: Option<String>,
    scopes: Vec<String>,
}

#[derive(Deserialize)]
struct TokenResponse {
    access_token: Option<String>,
    token: Option<String>,
}

// === impl Credentials ===

impl fmt::Debug for Credentials {
    /// Leaves out the secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

// === impl TokenRequest ===

impl TokenRequest {
    /// Returns the request that answers the bearer challenge of a response, if it has one. It includes `scope`.
    pub fn answering(
        response: &Response,
        registry: &Url,
        scope: &str,
    ) -> Result<Option<Self>, Error> {
        let headers = response.headers().get_all(WWW_AUTHENTICATE).iter();
        let mut challenges = headers
            .filter_map(|header| http_auth::parse_challenges(header.to_str().ok()?).ok())
            .flatten();
        let Some(challenge) =
            challenges.find(|challenge| challenge.scheme.eq_ignore_ascii_case("bearer"))
        else {
            return Ok(None);
        };
        let parameter = |name: &str| {
            let found = challenge
                .params
                .iter()
                .find(|(key, _)| key.eq_ignore_ascii_case(name));
            found.map(|(_, value)| value.to_unescaped())
        };

        let Some(realm) = parameter("realm") else {
            return Err(Error::protocol(
                response.url(),
                "asks for a token, but names no URL for it",
            ));
        };
        let realm = referral::resolve(registry, response.url(), &realm, Tls::Required)?;

        let asked = parameter("scope").unwrap_or_default();
        let scopes = asked
            .split_whitespace()
            .filter(|asked_scope| *asked_scope != scope)
            .chain([scope])
            .map(str::to_owned);
        Ok(Some(Self {
            realm,
            service: parameter("service"),
            scopes: scopes.collect(),
        }))
    }

    /// Returns a token. Follows redirects, but sends the credentials only to the origin of the realm.
    pub async fn send(
        &self,
        http: &reqwest::Client,
        registry: &Url,
        credentials: Option<&Credentials>,
    ) -> Result<String, Error> {
        let mut url = self.realm.clone();
        if !matches!(credentials, Some(Credentials::IdentityToken(_))) {
            url.query_pairs_mut()
                .extend_pairs(self.service.iter().map(|service| ("service", service)))
                .extend_pairs(self.scopes.iter().map(|scope| ("scope", scope)));
        }

        for _ in 0..=MAX_REDIRECTS {
            let request = self.request(http, &url, credentials).timeout(TIMEOUT);
            let response = request
                .send()
                .await
                .map_err(|error| Error::request(&url, error))?;
            match referral::redirect(registry, &response, Tls::Required)? {
                Some(location) => url = location,
                None if response.status().is_success() => return read_token(response).await,
                None => return Err(Error::TokenDenied(Box::new(response))),
            }
        }
        Err(Error::protocol(&self.realm, "redirects too often"))
    }

    fn request(
        &self,
        http: &reqwest::Client,
        url: &Url,
        credentials: Option<&Credentials>,
    ) -> RequestBuilder {
        // Credentials do not follow a redirect to another origin.
        let credentials = if url.origin() == self.realm.origin() {
            credentials
        } else {
            None
        };

        match credentials {
            Some(Credentials::Password(user, password)) => {
                http.get(url.clone()).basic_auth(user, Some(password))
            }
            Some(Credentials::IdentityToken(token)) => {
                let form = form_urlencoded::Serializer::new(String::new())
                    .append_pair("grant_type", "refresh_token")
                    .append_pair("client_id", "orlop")
                    .append_pair("refresh_token", token)
                    .extend_pairs(self.service.iter().map(|service| ("service", service)))
                    .append_pair("scope", &self.scopes.join(" "))
                    .finish();
                http.post(url.clone())
                    .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
                    .body(form)
            }
            Some(Credentials::RegistryToken(_)) | None => http.get(url.clone()),
        }
    }
}

async fn read_token(mut response: Response) -> Result<String, Error> {
    let url = response.url().clone();
    let mut body = Vec::new();
    while let Some(chunk) = response
        .chunk()
        .await
        .map_err(|error| Error::request(&url, error))?
    {
        body.extend_from_slice(&chunk);
        if body.len() > MAX_BYTES {
            return Err(Error::protocol(&url, "returned a token that is too large"));
        }
    }

    // The message of the parser may quote a token.
    let no_token = || Error::protocol(&url, "returned no token");
    let TokenResponse {
        access_token,
        token,
    } = serde_json::from_slice(&body).map_err(|_| no_token())?;
    [access_token, token]
        .into_iter()
        .flatten()
        .find(|token| !token.is_empty())
        .ok_or_else(no_token)
}
