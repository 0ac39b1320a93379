//! Sends requests for one repository, follows redirects, and answers challenges.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use reqwest::header::HeaderMap;
use reqwest::{Body, Method, Response, StatusCode, Url};

use crate::error::{Error, origin};
use crate::referral::{self, MAX_REDIRECTS, Tls};
use crate::token::{Credentials, TokenRequest};
use crate::transport::{self, TlsConfig, TlsError};

/// Settings of a [`Client`].
pub struct Config {
    /// Root of the API, such as `https://quay.io/v2/`.
    pub url: Url,
    /// Access that tokens are requested for, such as `repository:library/nginx:pull`.
    pub scope: String,
    /// Credentials, for when the registry asks for them.
    pub credentials: Option<Credentials>,
    /// TLS settings.
    pub tls: TlsConfig,
    /// Time without a response or data after which a request fails.
    pub read_timeout: Option<Duration>,
    /// Further address of `localhost`, which is tried after those on loopback.
    pub localhost: Option<IpAddr>,
}

/// Client for one repository.
pub struct Client {
    http: reqwest::Client,
    config: Config,
    /// Answer to the last challenge of each origin. A redirect to another origin must not carry it along.
    authorizations: Mutex<BTreeMap<String, Authorization>>,
}

/// Content of an `Authorization` header.
enum Authorization {
    Basic(String, String),
    Bearer(String),
}

impl Client {
    /// Creates a client. Blocks while it reads certificates.
    pub fn new(config: Config) -> Result<Self, TlsError> {
        let http = transport::http_client(
            &config.url,
            &config.tls,
            config.read_timeout,
            config.localhost,
        )?;
        Ok(Self {
            http,
            config,
            authorizations: Mutex::default(),
        })
    }

    /// Returns the settings.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Returns the client with another URL of the same host, such as that without TLS.
    pub fn with_url(mut self, url: Url) -> Self {
        self.config.url = url;
        self
    }

    /// Checks that the root of the API responds, with any status.
    pub async fn probe(&self) -> Result<(), Error> {
        self.send_once(
            Method::GET,
            &self.config.url,
            HeaderMap::new(),
            Bytes::new().into(),
        )
        .await
        .map(drop)
    }

    /// Sends a request to a path or URL. Follows redirects, and answers one challenge of each origin. The response can
    /// have any status.
    pub async fn send(
        &self,
        method: Method,
        target: &str,
        headers: HeaderMap,
        body: Bytes,
    ) -> Result<Response, Error> {
        let registry = &self.config.url;
        let mut url = referral::resolve(registry, registry, target, Tls::Required)?;
        let tls = Tls::for_redirects(&method, &url);
        let mut redirects = 0;
        let mut answered = Vec::new();

        while redirects <= MAX_REDIRECTS {
            let response = self
                .send_once(method.clone(), &url, headers.clone(), body.clone().into())
                .await?;
            if let Some(location) = referral::redirect(registry, &response, tls)? {
                url = location;
                redirects += 1;
            } else if !answered.contains(&url.origin()) && self.answer_challenge(&response).await? {
                answered.push(url.origin());
            } else {
                return Ok(response);
            }
        }
        Err(Error::protocol(registry, "redirects too often"))
    }

    /// Sends a `PUT` request with a body that cannot be sent again.
    ///
    /// # Errors
    /// [`Error::Interrupted`] also if the token has expired. The next request has a fresh one.
    pub async fn put_stream(
        &self,
        target: &str,
        headers: HeaderMap,
        body: Body,
    ) -> Result<Response, Error> {
        let url = referral::resolve(&self.config.url, &self.config.url, target, Tls::Required)?;
        let response = self.send_once(Method::PUT, &url, headers, body).await?;

        if self.answer_challenge(&response).await? {
            let detail = "it did not accept the token for an upload".to_owned();
            return Err(Error::Interrupted {
                origin: origin(&url),
                detail,
            });
        }
        Ok(response)
    }

    async fn send_once(
        &self,
        method: Method,
        url: &Url,
        headers: HeaderMap,
        body: Body,
    ) -> Result<Response, Error> {
        let request = self
            .http
            .request(method, url.clone())
            .headers(headers)
            .body(body);
        let request = match self.authorizations.lock().get(&origin(url)) {
            Some(Authorization::Basic(user, password)) => request.basic_auth(user, Some(password)),
            Some(Authorization::Bearer(token)) => request.bearer_auth(token),
            None => request,
        };
        request
            .send()
            .await
            .map_err(|error| Error::request(url, error))
    }

    /// Answers the challenge of a response, if it has one. Returns whether the request should be repeated.
    async fn answer_challenge(&self, response: &Response) -> Result<bool, Error> {
        if response.status() != StatusCode::UNAUTHORIZED {
            return Ok(false);
        }

        // The target of a redirect can ask for a token too, but only gets an anonymous one.
        let Config {
            url: registry,
            scope,
            credentials,
            ..
        } = &self.config;
        // After a redirect, the challenge can come from a host that must not get the credentials.
        let credentials = if response.url().origin() == registry.origin() {
            credentials.as_ref()
        } else {
            None
        };

        let authorization = if let Some(Credentials::RegistryToken(token)) = credentials {
            Authorization::Bearer(token.clone())
        } else if let Some(request) = TokenRequest::answering(response, registry, scope)? {
            Authorization::Bearer(request.send(&self.http, registry, credentials).await?)
        } else if let Some(Credentials::Password(user, password)) = credentials {
            Authorization::Basic(user.clone(), password.clone())
        } else {
            return Ok(false);
        };
        self.authorizations
            .lock()
            .insert(origin(response.url()), authorization);
        Ok(true)
    }
}
