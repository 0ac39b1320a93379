//! HTTP requests to a registry outside the cluster: TLS, redirects and authentication.
//!
//! See <https://distribution.github.io/distribution/spec/auth/token/>.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use clap::Args;
use http::header::{AUTHORIZATION, CONTENT_TYPE, LOCATION, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use serde_json::Value;
use url::{Url, form_urlencoded};

use super::credentials::{self, Credentials};
use super::response::{self, Response, Transient};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_REDIRECTS: usize = 10;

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
pub struct Remote {
    http: reqwest::Client,
    base: Url,
    /// Access that tokens are requested for, such as `repository:library/nginx:pull`.
    scope: String,
    credentials: Option<Credentials>,
    /// Answer to the last challenge. It is only sent to the origin of `base`.
    authorization: Mutex<Option<HeaderValue>>,
}

// === impl Remote ===

impl Remote {
    /// Connects to the registry `HOST[:PORT]`, with the credentials of `docker login`.
    pub async fn connect(registry: &str, scope: String, flags: &RemoteArgs) -> Result<Self> {
        let credentials = credentials::find(flags.docker_config.as_deref(), registry).await?;
        let host = if registry == "docker.io" { "registry-1.docker.io" } else { registry };
        let url = |scheme: &str| {
            Url::parse(&format!("{scheme}://{host}/v2/"))
                .with_context(|| format!("invalid registry {registry}"))
        };
        let mut base = url(if flags.plain_http { "http" } else { "https" })?;
        let http = http_client(flags, is_loopback(&base))?;
        let probe = tokio::time::timeout(2 * CONNECT_TIMEOUT, http.get(base.clone()).send()).await;
        if let Err(error) = probe.ok().with_context(|| format!("{registry} does not respond"))? {
            let cause = root_cause(&error);
            match cause.downcast_ref::<rustls::Error>() {
                Some(rustls::Error::InvalidCertificate(_)) => {
                    bail!("cannot verify {registry}: {cause}; if it has a private CA, set --registry-ca")
                }
                _ if is_loopback(&base) && flags.registry_ca.is_none() => base = url("http")?,
                Some(rustls::Error::InvalidMessage(_)) => {
                    bail!("{registry} does not use TLS; to connect without it, set --plain-http")
                }
                _ => bail!("cannot connect to {registry}: {cause}"),
            }
        }
        Ok(Self { http, base, scope, credentials, authorization: Mutex::default() })
    }

    /// Sends a request to a path or URL. Follows redirects, and answers one challenge.
    pub async fn send(
        &self,
        method: Method,
        target: &str,
        headers: HeaderMap,
        body: Bytes,
    ) -> Result<Response> {
        let mut url = self.url(&self.base, target)?;
        let mut has_answered = false;
        for _ in 0..=MAX_REDIRECTS {
            let response = self.send_once(method.clone(), &url, headers.clone(), body.clone().into()).await?;
            let location = response.headers().get(LOCATION).and_then(|location| location.to_str().ok());
            if let Some(location) = location.filter(|_| response.status().is_redirection()) {
                url = self.url(&url, location)?;
            } else if !has_answered && self.answer_challenge(&url, &response).await? {
                has_answered = true;
            } else {
                return Ok(response);
            }
        }
        bail!("{} redirects too often", self.base.authority())
    }

    /// Sends a `PUT` request with a body that cannot be sent again.
    pub async fn put_stream(
        &self,
        target: &str,
        headers: HeaderMap,
        body: reqwest::Body,
    ) -> Result<Response> {
        let url = self.url(&self.base, target)?;
        let response = self.send_once(Method::PUT, &url, headers, body).await?;
        if self.answer_challenge(&url, &response).await? {
            bail!(Transient(format!("{} did not accept the token for an upload", self.base.authority())));
        }
        Ok(response)
    }

    /// Returns what to do if access is denied.
    pub fn access_advice(&self) -> &'static str {
        if self.credentials.is_some() {
            "the repository does not exist, or the credentials in Docker's config.json give no access to it"
        } else {
            "the repository does not exist, or needs credentials in Docker's config.json (`docker login`)"
        }
    }

    /// Resolves a URL that the registry has sent. It must not remove the encryption.
    fn url(&self, base: &Url, target: &str) -> Result<Url> {
        let registry = self.base.authority();
        let url = base.join(target).with_context(|| format!("{registry} has sent an invalid URL"))?;
        ensure!(
            url.scheme() == "https" || url.scheme() == self.base.scheme(),
            "{registry} refers to {}, which does not use HTTPS",
            url.origin().ascii_serialization()
        );
        Ok(url)
    }

    async fn send_once(
        &self,
        method: Method,
        url: &Url,
        mut headers: HeaderMap,
        body: reqwest::Body,
    ) -> Result<Response> {
        if url.origin() == self.base.origin() {
            headers.extend(self.authorization.lock().clone().map(|value| (AUTHORIZATION, value)));
        }
        execute(self.http.request(method, url.clone()).headers(headers).body(body), url).await
    }

    /// Answers the challenge of a response, if it has one. Returns whether the request should be repeated.
    async fn answer_challenge(&self, url: &Url, response: &Response) -> Result<bool> {
        if response.status() != StatusCode::UNAUTHORIZED || url.origin() != self.base.origin() {
            return Ok(false);
        }
        let headers = response.headers().get_all(WWW_AUTHENTICATE).iter();
        let mut challenges =
            headers.filter_map(|header| http_auth::parse_challenges(header.to_str().ok()?).ok()).flatten();
        let bearer = challenges.find(|challenge| challenge.scheme.eq_ignore_ascii_case("bearer"));
        let text = match (&self.credentials, bearer) {
            (Some(Credentials::RegistryToken(token)), _) => format!("Bearer {token}"),
            (_, Some(challenge)) => format!("Bearer {}", self.fetch_token(&challenge).await?),
            (Some(Credentials::Password(user, password)), None) => {
                format!("Basic {}", STANDARD.encode(format!("{user}:{password}")))
            }
            _ => return Ok(false),
        };
        let mut value = HeaderValue::try_from(text).context("the token for the registry is invalid")?;
        value.set_sensitive(true);
        *self.authorization.lock() = Some(value);
        Ok(true)
    }

    async fn fetch_token(&self, challenge: &http_auth::ChallengeRef<'_>) -> Result<String> {
        let parameter = |name: &str| {
            let found = challenge.params.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
            found.map(|(_, value)| value.to_unescaped())
        };
        let realm = parameter("realm").context("the registry asks for a token, but names no URL for it")?;
        let mut realm = self.url(&self.base, &realm)?;
        let asked = parameter("scope").unwrap_or_default();
        let scopes: BTreeSet<&str> = asked.split_whitespace().chain([self.scope.as_str()]).collect();
        let service = parameter("service").map(|service| ("service", service));
        let request = if let Some(Credentials::IdentityToken(token)) = &self.credentials {
            let form = form_urlencoded::Serializer::new(String::new())
                .extend_pairs([
                    ("grant_type", "refresh_token"),
                    ("client_id", "orlop"),
                    ("refresh_token", token),
                ])
                .extend_pairs(service)
                .append_pair("scope", &Vec::from_iter(scopes).join(" "))
                .finish();
            self.http.post(realm.clone()).header(CONTENT_TYPE, "application/x-www-form-urlencoded").body(form)
        } else {
            realm.query_pairs_mut().extend_pairs(service).extend_pairs(scopes.iter().map(|it| ("scope", it)));
            match &self.credentials {
                Some(Credentials::Password(user, password)) => {
                    self.http.get(realm.clone()).basic_auth(user, Some(password))
                }
                _ => self.http.get(realm.clone()),
            }
        };
        let failed = || format!("cannot get a token from {}", realm.authority());
        let response = response::check(execute(request, &realm).await?, self.access_advice()).await;
        let body = response::read_document(response.with_context(failed)?).await?;
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        let token =
            ["token", "access_token"].iter().find_map(|key| body[key].as_str().filter(|it| !it.is_empty()));
        token.map(str::to_owned).with_context(failed)
    }
}

async fn execute(request: reqwest::RequestBuilder, url: &Url) -> Result<Response> {
    let failed =
        |error| Transient(format!("the request to {} failed: {}", url.authority(), root_cause(&error)));
    let response = http::Response::from(request.send().await.map_err(failed)?);
    Ok(response.map(|body: reqwest::Body| body.map_err(|error| error.without_url().into()).boxed_unsync()))
}

fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// Returns the innermost cause of an error. `io::Error::source` skips the error that it wraps.
fn root_cause<'a>(mut error: &'a (dyn std::error::Error + 'static)) -> &'a (dyn std::error::Error + 'static) {
    loop {
        let wrapped = error.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref);
        match (wrapped, error.source()) {
            (Some(inner), _) => error = inner,
            (None, Some(inner)) => error = inner,
            (None, None) => return error,
        }
    }
}

/// Creates the HTTP client. It obeys `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`.
fn http_client(flags: &RemoteArgs, is_loopback: bool) -> Result<reqwest::Client> {
    // Fails if a default crypto provider is already installed, which is fine.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let mut roots = Vec::new();
    if let Some(path) = &flags.registry_ca {
        let pem = std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
        roots = reqwest::Certificate::from_pem_bundle(&pem).unwrap_or_default();
        ensure!(!roots.is_empty(), "{} has no certificates in PEM format", path.display());
    }
    let builder = || {
        let builder = reqwest::Client::builder()
            .user_agent(concat!("orlop/", env!("CARGO_PKG_VERSION")))
            .connect_timeout(CONNECT_TIMEOUT)
            .redirect(reqwest::redirect::Policy::none());
        if is_loopback { builder.no_proxy() } else { builder }
    };
    // The first attempt fails on a host without CA certificates, which plain HTTP does not need.
    let client = builder().tls_certs_merge(roots.clone()).build();
    client.or_else(|_| builder().tls_certs_only(roots).build()).context("cannot create an HTTP client")
}
