//! Transport of requests: over the network with kube-client, or in-process to the service of the API server.
//!
//! The futures are boxed. Otherwise each crate that awaits one would compile the whole transport again.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use client_core::leader_election::LeaderTerm;
use futures::future::BoxFuture;
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri, header,
};
use http_body_util::BodyExt;
use http_body_util::combinators::UnsyncBoxBody;
use jiff::Timestamp;
use kube::client::Body;
use parking_lot::Mutex;
use tower::{BoxError, Service, ServiceExt};

use crate::ClientError;
use crate::availability::{Availability, ServerReturns};
use crate::failover::ServerPool;
use crate::request_metrics;
use crate::routes::Routes;

/// Header with the leader term of an elected writer.
const LEADER_TERM_HEADER: HeaderName = HeaderName::from_static("orlop-leader-term");

/// Body of a response.
pub type ResponseBody = UnsyncBoxBody<Bytes, BoxError>;

/// Maximum size of a response.
const MAX_RESPONSE_BYTES: usize = 256 << 20;

/// Default timeout of all requests except watches and streams.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

type InProcessCall = dyn Fn(Request<Body>) -> BoxFuture<'static, Result<Response<ResponseBody>, BoxError>>
    + Send
    + Sync;

/// Function that is called with the method and URI of each request, its response if there is one, and its duration.
type ResponseObserver = fn(&Method, &Uri, Option<&Response<ResponseBody>>, Duration);

/// Client for the API of one cluster, with one identity. Cheap to clone.
#[derive(Clone, derive_more::Debug)]
#[debug("Client({:?})", self.server_url())]
pub struct Client {
    inner: Arc<ClientInner>,
}

#[derive(Clone)]
struct ClientInner {
    transport: ClientTransport,
    default_namespace: String,
    field_manager: Option<Arc<str>>,
    /// Value of [`LEADER_TERM_HEADER`] in all writes.
    leader_term: Option<HeaderValue>,
    user_agent: Option<HeaderValue>,
    observer: Option<ResponseObserver>,
    request_timeout: Duration,
    /// Whether watches share an HTTP/2 connection.
    shares_watches: bool,
}

#[derive(Clone)]
enum ClientTransport {
    /// Over the network, with kube-client.
    Network(Arc<ServerPool>),
    /// Function call in the same process.
    InProcess(Arc<InProcessCall>),
}

// === impl Client ===

impl Client {
    /// Creates a client for a service in the same process.
    ///
    /// `identify` is called for each request, to insert the identity that the service trusts.
    pub fn in_process<S, B, F>(service: S, identify: F) -> Self
    where
        S: Service<Request<Body>, Response = Response<B>> + Clone + Send + 'static,
        S::Future: Send + 'static,
        S::Error: Into<BoxError>,
        B: http_body_util::BodyExt<Data = Bytes> + Send + 'static,
        B::Error: Into<BoxError>,
        F: Fn(&mut http::Extensions) + Send + Sync + 'static,
    {
        let service = Mutex::new(service);
        let send = move |mut request: Request<Body>| -> BoxFuture<'static, Result<Response<ResponseBody>, BoxError>> {
            identify(request.extensions_mut());
            let service = service.lock().clone();
            Box::pin(async move {
                let response = service.oneshot(request).await.map_err(Into::into)?;
                Ok(response.map(|body| body.map_err(Into::into).boxed_unsync()))
            })
        };
        Self::from_transport(
            ClientTransport::InProcess(Arc::new(send)),
            "default".to_owned(),
        )
    }

    /// Creates a client over the network. Must be called within a runtime.
    ///
    /// # Errors
    /// If certificates or credentials in the configuration are invalid.
    pub fn from_config(config: kube::Config) -> Result<Self, crate::ConnectError> {
        Self::with_routes(config, None)
    }

    /// Like [`Client::from_config`]. With `routes`, and without a proxy, connections use them instead of the URL in the
    /// configuration, which must then have a TLS server name.
    ///
    /// # Errors
    /// See [`Client::from_config`].
    pub fn with_routes(
        config: kube::Config,
        routes: Option<Routes>,
    ) -> Result<Self, crate::ConnectError> {
        crate::credentials::install_crypto_provider();
        let namespace = config.default_namespace.clone();
        let has_routes = routes.is_some();
        let pool = Arc::new(ServerPool::new(config, routes)?);
        if has_routes {
            tokio::spawn(ServerPool::monitor_routes(Arc::downgrade(&pool)));
        }
        Ok(Self::from_transport(
            ClientTransport::Network(pool),
            namespace,
        ))
    }

    fn from_transport(transport: ClientTransport, default_namespace: String) -> Self {
        let inner = ClientInner {
            transport,
            default_namespace,
            field_manager: None,
            user_agent: None,
            leader_term: None,
            observer: None,
            request_timeout: REQUEST_TIMEOUT,
            shares_watches: false,
        };
        Self {
            inner: Arc::new(inner),
        }
    }

    /// Returns a client with the same settings, except for those that `change` sets.
    fn modified(&self, change: impl FnOnce(&mut ClientInner)) -> Self {
        let mut inner = ClientInner::clone(&self.inner);
        change(&mut inner);
        Self {
            inner: Arc::new(inner),
        }
    }

    /// Returns the servers; `None` for in-process clients.
    fn network(&self) -> Option<&ServerPool> {
        match &self.inner.transport {
            ClientTransport::Network(network) => Some(network),
            ClientTransport::InProcess(_) => None,
        }
    }

    /// Returns the same client with this field manager for writes.
    #[must_use]
    pub fn with_field_manager(&self, manager: &str) -> Self {
        self.modified(|inner| inner.field_manager = Some(Arc::from(manager)))
    }

    /// Returns the same client with fencing: the API server rejects its writes once another leader has acquired the
    /// Lease. `term` is the Lease and the term of the writer.
    #[must_use]
    pub fn with_fencing(&self, term: &LeaderTerm) -> Self {
        // Names of Leases and candidates are valid header values.
        self.modified(|inner| inner.leader_term = term.fence().parse().ok())
    }

    /// Returns the same client with this user agent. The API server uses it as field manager for writes without one.
    #[must_use]
    pub fn with_user_agent(&self, program: &'static str) -> Self {
        self.modified(|inner| inner.user_agent = Some(HeaderValue::from_static(program)))
    }

    /// Returns the same client with a function that sees the status and headers of each response from the network.
    #[must_use]
    pub fn with_observer(&self, observer: ResponseObserver) -> Self {
        self.modified(|inner| inner.observer = Some(observer))
    }

    /// Returns the same client with this timeout for all requests except watches and streams.
    #[must_use]
    pub fn with_request_timeout(&self, request_timeout: Duration) -> Self {
        self.modified(|inner| inner.request_timeout = request_timeout)
    }

    /// Returns the same client with one HTTP/2 connection per server for its watches.
    pub(crate) fn with_shared_watches(&self) -> Self {
        self.modified(|inner| inner.shares_watches = true)
    }

    pub(crate) fn shares_watches(&self) -> bool {
        self.inner.shares_watches
    }

    /// Replaces the client certificate and the trusted CAs (PEM) of this client and all its clones. Pending requests
    /// are not affected; new ones use new connections. Does nothing for in-process clients.
    ///
    /// # Errors
    /// If the certificate or key is invalid. The old one is kept.
    pub fn replace_identity(
        &self,
        ca_pem: &str,
        cert_pem: &str,
        key_pem: &str,
    ) -> Result<(), crate::ConnectError> {
        let Some(network) = self.network() else {
            return Ok(());
        };
        let identity = crate::credentials::certificate_auth(cert_pem, key_pem)?;
        network.replace_identity(
            identity,
            Some(crate::credentials::parse_ca_certificates(ca_pem)?),
        )
    }

    /// Returns a separate client for the current servers that authenticates only with a bearer token. See
    /// [`Client::replace_token`] for its renewal. Must be called within a runtime.
    ///
    /// # Errors
    /// [`ConnectError::InProcess`](crate::ConnectError::InProcess) for in-process clients; or if the token is invalid.
    pub fn with_token(&self, token: &str) -> Result<Self, crate::ConnectError> {
        let network = self.network().ok_or(crate::ConnectError::InProcess)?;
        Ok(self.with_network(network.with_identity(crate::credentials::token_auth(token)?)?))
    }

    fn with_network(&self, network: ServerPool) -> Self {
        self.modified(|inner| inner.transport = ClientTransport::Network(Arc::new(network)))
    }

    /// Replaces the bearer token of this client and all its clones. Pending requests are not affected.
    ///
    /// # Errors
    /// See [`Client::with_token`]. The old token is kept.
    pub fn replace_token(&self, token: &str) -> Result<(), crate::ConnectError> {
        let network = self.network().ok_or(crate::ConnectError::InProcess)?;
        network.replace_identity(crate::credentials::token_auth(token)?, None)
    }

    /// Sets the URLs of the cluster's servers. If a server is unreachable, requests go to the next one. Does nothing
    /// for in-process clients.
    ///
    /// # Errors
    /// If the list is empty or a URL is invalid. The old servers are kept.
    pub fn set_servers(&self, urls: &[String]) -> Result<(), crate::ConnectError> {
        self.network()
            .map_or(Ok(()), |network| network.set_servers(urls))
    }

    /// Sends later requests to a server whose `HOST:PORT` is preferred, if there is one. With
    /// [`Client::monitor_servers`], watches and pending requests also leave each server that turns
    /// out to be silent. Does nothing for in-process clients.
    pub fn prefer_servers(&self, is_preferred: impl Fn(&str) -> bool) {
        if let Some(network) = self.network() {
            network.prefer(is_preferred);
        }
    }

    /// Observes whether a server is available, until the future is dropped. Without it, and for in-process clients, the
    /// servers always count as available.
    pub fn monitor_servers(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            if let Some(network) = self.network() {
                network.monitor().await;
            }
        })
    }

    /// Whether no server is available. See [`Client::monitor_servers`].
    pub fn servers_are_unavailable(&self) -> bool {
        self.availability()
            .is_some_and(Availability::is_unavailable)
    }

    /// Waits until no server is available. See [`Client::monitor_servers`].
    pub async fn servers_unavailable(&self) {
        match self.availability() {
            Some(availability) => availability.unavailable().await,
            None => std::future::pending().await,
        }
    }

    /// Returns notifications about the end of each later outage. See [`Client::monitor_servers`].
    pub fn server_returns(&self) -> ServerReturns {
        self.availability()
            .map_or_else(|| Availability::default().returns(), Availability::returns)
    }

    pub(crate) fn availability(&self) -> Option<&Availability> {
        Some(&self.network()?.availability)
    }

    /// Returns a client without failover for each current server. They do not follow later changes of the identity.
    pub fn per_server(&self) -> Vec<Self> {
        let Some(network) = self.network() else {
            return vec![self.clone()];
        };
        network
            .split()
            .into_iter()
            .map(|pool| self.with_network(pool))
            .collect()
    }

    /// Returns the namespace of the kubeconfig's context, or `default`.
    pub fn default_namespace(&self) -> &str {
        &self.inner.default_namespace
    }

    /// Returns the field manager for writes.
    pub fn field_manager(&self) -> Option<&str> {
        self.inner.field_manager.as_deref()
    }

    /// Returns the URL of the current API server, without credentials; `None` for in-process clients.
    pub fn server_url(&self) -> Option<String> {
        Some(without_credentials(self.network()?.current().0.to_string()))
    }

    /// Returns the underlying kube client, for WebSockets; `None` for in-process clients.
    pub fn kube(&self) -> Option<kube::Client> {
        Some(self.network()?.current().1)
    }

    /// Sends a request unchanged (its URI is a path with a query), and returns any response, including errors of the
    /// server.
    ///
    /// # Errors
    /// [`ClientError::Transport`] if there was no response.
    pub fn send(
        &self,
        request: Request<Body>,
    ) -> BoxFuture<'_, Result<Response<ResponseBody>, ClientError>> {
        Box::pin(self.round_trip(request))
    }

    async fn round_trip(
        &self,
        mut request: Request<Body>,
    ) -> Result<Response<ResponseBody>, ClientError> {
        if let Some(leader_term) = &self.inner.leader_term
            && !request.method().is_safe()
        {
            request
                .headers_mut()
                .insert(LEADER_TERM_HEADER, leader_term.clone());
        }
        if let Some(program) = &self.inner.user_agent {
            request
                .headers_mut()
                .insert(header::USER_AGENT, program.clone());
        }
        match &self.inner.transport {
            ClientTransport::Network(network) => {
                let observed = self.inner.observer.map(|observer| {
                    Box::new((
                        observer,
                        request.method().clone(),
                        request.uri().clone(),
                        Instant::now(),
                    ))
                });
                let response = network
                    .send(request)
                    .await
                    .map_err(ClientError::transport)
                    .map(|response| {
                        response.map(|body| {
                            body.map_err(|error| -> BoxError { Box::new(error) })
                                .boxed_unsync()
                        })
                    });
                if let Some((observer, method, uri, start)) = observed.as_deref() {
                    // Error ignored: the response is returned with its error.
                    observer(method, uri, response.as_ref().ok(), start.elapsed());
                }
                response
            }
            ClientTransport::InProcess(send) => {
                let method = request.method().clone();
                let start = Instant::now();
                let response = send(request).await;
                // Error ignored: the response is returned with its error.
                let status = response.as_ref().ok().map(Response::status);
                request_metrics::record(&method, None, status, start);
                response.map_err(ClientError::Transport)
            }
        }
    }

    /// Sends a request with an endless response, such as a watch or a log. The body is streamed.
    ///
    /// # Errors
    /// [`ClientError::Status`] if the server rejected the request, [`ClientError::Transport`] if there was no response.
    pub fn stream(
        &self,
        request: Request<Body>,
    ) -> BoxFuture<'_, Result<Response<ResponseBody>, ClientError>> {
        Box::pin(async move {
            let response =
                tokio::time::timeout(self.inner.request_timeout, self.round_trip(request))
                    .await
                    .map_err(ClientError::transport)??;
            let code = response.status();
            if code.is_success() || code == StatusCode::SWITCHING_PROTOCOLS {
                return Ok(response);
            }
            Err(ClientError::from_response(
                code,
                &collect(response.into_body()).await?,
            ))
        })
    }

    /// Sends a request and returns the body of a successful response.
    ///
    /// # Errors
    /// [`ClientError::Status`] if the server rejected the request, [`ClientError::Transport`] if it did not respond
    /// in time.
    pub fn request_bytes(
        &self,
        request: Request<Body>,
    ) -> BoxFuture<'_, Result<Bytes, ClientError>> {
        Box::pin(async move { Ok(self.exchange(request).await?.1) })
    }

    /// Returns the headers and the body of a successful response, within the request timeout.
    async fn exchange(&self, request: Request<Body>) -> Result<(HeaderMap, Bytes), ClientError> {
        let response = async {
            let (parts, body) = self.round_trip(request).await?.into_parts();
            let body = collect(body).await?;
            if parts.status.is_success() {
                Ok((parts.headers, body))
            } else {
                Err(ClientError::from_response(parts.status, &body))
            }
        };
        tokio::time::timeout(self.inner.request_timeout, response)
            .await
            .map_err(ClientError::transport)?
    }

    /// Sends a request and returns the body of a successful response as text.
    ///
    /// # Errors
    /// See [`Client::request_bytes`].
    pub async fn request_text(&self, request: Request<Body>) -> Result<String, ClientError> {
        let bytes = self.request_bytes(request).await?;
        String::from_utf8(bytes.into()).map_err(ClientError::transport)
    }

    /// Sends a request and returns the body of a successful response as text, with the server's time if it was sent.
    ///
    /// # Errors
    /// See [`Client::request_bytes`].
    pub fn request_with_date(
        &self,
        request: Request<Body>,
    ) -> BoxFuture<'_, Result<(Option<Timestamp>, String), ClientError>> {
        Box::pin(async move {
            let (headers, body) = self.exchange(request).await?;
            let date = headers
                .get(header::DATE)
                .and_then(|date| date.to_str().ok());
            let date = date
                .and_then(|date| jiff::fmt::rfc2822::parse(date).ok())
                .map(|date| date.timestamp());
            Ok((
                date,
                String::from_utf8(body.into()).map_err(ClientError::transport)?,
            ))
        })
    }

    /// Sends a request and decodes the body of a successful response.
    ///
    /// # Errors
    /// See [`Client::request_bytes`], and [`ClientError::Decode`].
    pub async fn request<T: serde::de::DeserializeOwned>(
        &self,
        request: Request<Body>,
    ) -> Result<T, ClientError> {
        let bytes = self.request_bytes(request).await?;
        serde_json::from_slice(&bytes).map_err(ClientError::Decode)
    }
}

/// Reads a whole body. A body with a single frame, which is the most common case, is not copied.
async fn collect(mut body: ResponseBody) -> Result<Bytes, ClientError> {
    let mut first = Bytes::new();
    let mut buffer = bytes::BytesMut::new();
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame.map_err(ClientError::Transport)?.into_data() else {
            continue;
        };
        if first.is_empty() {
            first = data;
            continue;
        }
        if buffer.is_empty() {
            buffer.extend_from_slice(&first);
        }
        if buffer.len() + data.len() > MAX_RESPONSE_BYTES {
            return Err(ClientError::transport("response is too large"));
        }
        buffer.extend_from_slice(&data);
    }
    Ok(if buffer.is_empty() {
        first
    } else {
        buffer.freeze()
    })
}

/// Removes `USER:PASSWORD@` from a URL.
fn without_credentials(mut url: String) -> String {
    let start = url.find("://").map_or(0, |at| at + "://".len());
    if let Some(at) = url[start..]
        .split('/')
        .next()
        .and_then(|authority| authority.rfind('@'))
    {
        url.drain(start..=start + at);
    }
    url
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_removed_from_urls() {
        assert_eq!(
            without_credentials("https://user:s@cret@host:1/a@b".into()),
            "https://host:1/a@b"
        );
        assert_eq!(
            without_credentials("https://host/a@b".into()),
            "https://host/a@b"
        );
    }
}
