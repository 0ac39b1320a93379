//! Failover between the servers of a cluster: if a server is unreachable, the next one is used.

use std::error::Error as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use http::{Request, Response, StatusCode, Uri};
use kube::client::Body;
use kube::config::AuthInfo;
use parking_lot::Mutex;

use crate::availability::Availability;
use crate::routes::Routes;
use crate::watch_connection::ConnectFailed;
use crate::{ConnectError, request_metrics};

/// Timeout for connecting to a server, if there are several.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// If a caller cancels a request after waiting this long without a response, the server counts as faulty and the next
/// server is used. An earlier cancellation does not count against the server.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Time that a request from before the return of a server has left. It may wait for a connection that is lost, or for the
/// kernel's next attempt to connect.
const TIMEOUT_AFTER_RETURN: Duration = Duration::from_secs(1);

/// Object that probes read. Unlike a health check, a read succeeds only if the servers have a quorum.
const PROBE_PATH: &str = "/api/v1/namespaces/default/services/kubernetes";

/// URL and client of each server.
type Servers = Vec<(Uri, kube::Client)>;

/// Connection pools, one for each server.
pub(crate) struct ServerPool {
    /// Configuration of all clients, except for the URL. Locked while servers or the identity are replaced.
    config: Mutex<kube::Config>,
    routes: Option<Routes>,
    servers: ArcSwap<Servers>,
    /// Counter of server changes. Modulo the number of servers, it is the index of the current server.
    current: AtomicUsize,
    /// Value of [`RESPONSE_TIMEOUT`], which tests change.
    response_timeout: Duration,
    pub(crate) availability: Availability,
}

/// Request to a server. If it fails, later requests go to the next server.
struct RequestAttempt<'a> {
    pool: &'a ServerPool,
    /// Value of `ServerPool::current` when the request was sent.
    server: usize,
    sent_at: Instant,
    /// Whether the server handled the request; `None` without a response.
    served: Option<bool>,
}

// === impl ServerPool ===

impl ServerPool {
    /// Creates a pool with the server in the configuration.
    pub(crate) fn new(config: kube::Config, routes: Option<Routes>) -> Result<Self, ConnectError> {
        let servers = connect(
            &config,
            std::slice::from_ref(&config.cluster_url),
            routes.as_ref(),
        )?;
        Ok(Self::from_servers(config, routes, servers, 0))
    }

    fn from_servers(
        config: kube::Config,
        routes: Option<Routes>,
        servers: Servers,
        current: usize,
    ) -> Self {
        Self {
            routes,
            config: Mutex::new(config),
            servers: ArcSwap::from_pointee(servers),
            current: AtomicUsize::new(current),
            response_timeout: RESPONSE_TIMEOUT,
            availability: Availability::default(),
        }
    }

    /// Returns new clients with this configuration for the current servers.
    fn reconnect(&self, config: &kube::Config) -> Result<Servers, ConnectError> {
        let urls: Vec<Uri> = self
            .servers
            .load()
            .iter()
            .map(|(url, _)| url.clone())
            .collect();
        connect(config, &urls, self.routes.as_ref())
    }

    /// Returns the current server.
    pub(crate) fn current(&self) -> (Uri, kube::Client) {
        let servers = self.servers.load();
        servers[self.current.load(Ordering::Relaxed) % servers.len()].clone()
    }

    /// Returns a pool for each server. They share the connections of this pool.
    pub(crate) fn split(&self) -> Vec<Self> {
        let config = self.config.lock();
        let pool =
            |server| Self::from_servers(config.clone(), self.routes.clone(), vec![server], 0);
        self.servers.load().iter().cloned().map(pool).collect()
    }

    /// Returns a pool with the same servers, but with another identity and its own connections.
    pub(crate) fn with_identity(&self, identity: AuthInfo) -> Result<Self, ConnectError> {
        let mut config = self.config.lock().clone();
        config.auth_info = identity;
        let servers = self.reconnect(&config)?;
        Ok(Self::from_servers(
            config,
            self.routes.clone(),
            servers,
            self.current.load(Ordering::Relaxed),
        ))
    }

    /// Replaces the identity for new requests, and the trusted CAs if given. New connections are used for this.
    pub(crate) fn replace_identity(
        &self,
        identity: AuthInfo,
        ca_certificates: Option<Vec<Vec<u8>>>,
    ) -> Result<(), ConnectError> {
        let mut config = self.config.lock();
        let mut next = config.clone();
        next.auth_info = identity;
        if ca_certificates.is_some() {
            next.root_cert = ca_certificates;
        }
        self.servers.store(Arc::new(self.reconnect(&next)?));
        *config = next;
        Ok(())
    }

    /// Replaces the servers for new requests. Connections to known servers are kept.
    pub(crate) fn set_servers(&self, urls: &[String]) -> Result<(), ConnectError> {
        let urls = urls
            .iter()
            .map(|url| url.parse())
            .collect::<Result<Vec<Uri>, _>>()?;
        if urls.is_empty() {
            return Err(ConnectError::NoServer);
        }
        let config = self.config.lock();
        let (current_url, _) = self.current();
        let known = self.servers.load();
        let mut next = connect(&config, &urls, self.routes.as_ref())?;
        // A single server has a longer connect timeout, so its client is different.
        if (known.len() > 1) == (next.len() > 1) {
            for (url, client) in &mut next {
                if let Some((_, client_of_url)) = known.iter().find(|(known, _)| known == url) {
                    *client = client_of_url.clone();
                }
            }
        }
        let index = next
            .iter()
            .position(|(url, _)| *url == current_url)
            .unwrap_or(0);
        self.servers.store(Arc::new(next));
        self.current.store(index, Ordering::Relaxed);
        Ok(())
    }

    /// Continues with the next server whose `HOST:PORT` is preferred, unless the current one is or none is.
    pub(crate) fn prefer(&self, is_preferred: impl Fn(&str) -> bool) {
        let servers = self.servers.load();
        let current = self.current.load(Ordering::Relaxed);
        let found = (0..servers.len())
            .map(|step| current.wrapping_add(step))
            .find(|index| {
                servers[index % servers.len()]
                    .0
                    .authority()
                    .is_some_and(|address| is_preferred(address.as_str()))
            });
        if let Some(index) = found {
            self.current.store(index, Ordering::Relaxed);
        }
    }

    /// Probes all servers at once, and returns whether one is available. After an outage, that one becomes the current
    /// server.
    pub(crate) async fn probe(&self) -> bool {
        let servers = self.servers.load_full();
        let mut probes = FuturesUnordered::new();
        for (index, (_, client)) in servers.iter().enumerate() {
            probes.push(is_available(index, client.clone()));
        }
        while let Some(available) = probes.next().await {
            let Some(index) = available else { continue };
            if self.availability.is_unavailable() {
                self.current.store(index, Ordering::Relaxed);
            }
            return true;
        }
        false
    }

    /// Sends a request to the current server. If that server is unreachable, tries the others.
    pub(crate) async fn send(&self, request: Request<Body>) -> Result<Response<Body>, kube::Error> {
        let mut returns = self.availability.returns();
        let outdated = async {
            returns.next().await;
            tokio::time::sleep(TIMEOUT_AFTER_RETURN).await;
        };
        tokio::select! {
            biased;
            response = self.send_with_failover(request) => response,
            () = outdated => Err(kube::Error::Service("no response after the API server has returned".into())),
        }
    }

    async fn send_with_failover(
        &self,
        request: Request<Body>,
    ) -> Result<Response<Body>, kube::Error> {
        let servers = self.servers.load_full();
        let (parts, mut body) = request.into_parts();
        let mut attempts_left = servers.len();
        loop {
            attempts_left -= 1;
            let mut attempt = RequestAttempt::new(self);
            let (url, client) = &servers[attempt.server % servers.len()];
            let body_copy = if attempts_left > 0 {
                body.try_clone()
            } else {
                None
            };
            let response = client.send(Request::from_parts(parts.clone(), body)).await;
            // Error ignored: only for the metrics; the response is handled below.
            let status = response.as_ref().ok().map(Response::status);
            request_metrics::record(&parts.method, url.authority(), status, attempt.sent_at);
            if status.is_none_or(|status| status.is_server_error()) {
                self.availability.report_failure();
            }
            attempt.served = Some(match &response {
                Ok(response) => response.status() != StatusCode::SERVICE_UNAVAILABLE,
                Err(_) => false,
            });
            drop(attempt);
            match (response, body_copy) {
                (Err(error), Some(body_copy)) if is_connect_error(&error) => {
                    tracing::debug!(%error, %url, "cannot connect; trying the next server");
                    body = body_copy;
                }
                (response, _) => return response,
            }
        }
    }
}

// === impl RequestAttempt ===

impl<'a> RequestAttempt<'a> {
    fn new(pool: &'a ServerPool) -> Self {
        let server = pool.current.load(Ordering::Relaxed);
        Self {
            pool,
            server,
            sent_at: Instant::now(),
            served: None,
        }
    }
}

impl Drop for RequestAttempt<'_> {
    fn drop(&mut self) {
        if self
            .served
            .unwrap_or_else(|| self.sent_at.elapsed() < self.pool.response_timeout)
        {
            return;
        }
        self.pool.availability.report_failure();
        // Only the first of several failed requests switches to the next server.
        let _ = self.pool.current.compare_exchange(
            self.server,
            self.server.wrapping_add(1),
            Ordering::Relaxed,
            Ordering::Relaxed,
        );
    }
}

/// Returns `index` if the server answers a read.
async fn is_available(index: usize, client: kube::Client) -> Option<usize> {
    let request = Request::get(PROBE_PATH).body(Body::empty()).ok()?;
    let status = match client.send(request).await {
        Ok(response) => response.status(),
        Err(error) => {
            tracing::debug!(%error, index, "cannot probe a server; treating it as unavailable");
            return None;
        }
    };

    if status.is_server_error() || status == StatusCode::UNAUTHORIZED {
        tracing::debug!(%status, index, "a server refused the probe; treating it as unavailable");
        return None;
    }
    Some(index)
}

fn connect(
    config: &kube::Config,
    urls: &[Uri],
    routes: Option<&Routes>,
) -> Result<Servers, ConnectError> {
    let client = |url: &Uri| {
        let mut config = config.clone();
        config.cluster_url = url.clone();
        // Only the caller can decide whether to retry: a write with an unknown outcome must not be repeated blindly.
        config.default_retry = false;
        if urls.len() > 1 {
            config.connect_timeout = Some(CONNECT_TIMEOUT);
        }
        Ok((
            url.clone(),
            crate::connection_pool::new_client(&config, routes)?,
        ))
    };
    urls.iter().map(client).collect()
}

/// Whether the connection failed, so that the server has not received the request.
fn is_connect_error(error: &kube::Error) -> bool {
    let mut cause = error.source();
    while let Some(error) = cause {
        if error.is::<ConnectFailed>() {
            return true;
        }
        if let Some(error) = error.downcast_ref::<hyper_util::client::legacy::Error>() {
            return error.is_connect();
        }
        cause = error.source();
    }
    false
}

#[cfg(test)]
mod tests {
    use preconditions::timeouts::default_timeout;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// Starts a server that responds with this status and the request's body. Each request needs a new connection.
    async fn server(status: &'static str) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let url = format!("http://{}", listener.local_addr().expect("address"));
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = vec![0; 4096];
                let length = stream.read(&mut request).await.unwrap_or(0);
                let text = String::from_utf8_lossy(&request[..length]).into_owned();
                let body = text.split("\r\n\r\n").nth(1).unwrap_or_default();
                let head = format!(
                    "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n",
                    body.len()
                );
                let _ = stream.write_all(format!("{head}{body}").as_bytes()).await;
            }
        });
        url
    }

    /// Returns the URL of an unreachable server.
    async fn unreachable_server() -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        format!("http://{}", listener.local_addr().expect("address"))
    }

    fn request() -> Request<Body> {
        Request::post("/x")
            .body(Body::from(b"hello".to_vec()))
            .expect("a request")
    }

    async fn pool(urls: &[String]) -> ServerPool {
        crate::credentials::install_crypto_provider();
        let pool = ServerPool::new(kube::Config::new(urls[0].parse().expect("a URL")), None)
            .expect("made");
        pool.set_servers(urls).expect("set");
        pool
    }

    #[tokio::test]
    async fn unreachable_servers_are_skipped() {
        let urls = [
            unreachable_server().await,
            unreachable_server().await,
            server("200 OK").await,
        ];
        let pool = pool(&urls).await;
        let response = pool
            .send(request())
            .await
            .expect("a response of the third server");
        let body = http_body_util::BodyExt::collect(response.into_body())
            .await
            .expect("a body")
            .to_bytes();
        assert_eq!(&body[..], b"hello", "the body is sent again");
        assert_eq!(
            pool.current().0.to_string().trim_end_matches('/'),
            urls[2],
            "the reachable server is used from now on"
        );
    }

    #[tokio::test]
    async fn preferred_server_becomes_current_unless_the_current_one_is_preferred() {
        let pool = pool(&["http://a:1", "http://b:1", "http://c:1"].map(str::to_owned)).await;
        for preferred in [&["c:1"][..], &["a:1", "c:1"], &[]] {
            pool.prefer(|address| preferred.contains(&address));
            assert_eq!(pool.current().0.host(), Some("c"));
        }
    }

    #[tokio::test]
    async fn error_is_returned_if_all_servers_are_unreachable() {
        let urls = [unreachable_server().await, unreachable_server().await];
        let pool = pool(&urls).await;
        assert!(pool.send(request()).await.is_err());
    }

    #[tokio::test]
    async fn probe_needs_one_server_that_answers_reads() {
        let urls = [
            unreachable_server().await,
            server("503 Service Unavailable").await,
            server("200 OK").await,
        ];
        assert!(!pool(&urls[..2]).await.probe().await);
        assert!(pool(&urls).await.probe().await);
    }

    #[tokio::test]
    async fn unresponsive_server_is_skipped() {
        // This server accepts connections, but never responds.
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let urls = [
            format!("http://{}", listener.local_addr().expect("address")),
            server("200 OK").await,
        ];
        let mut pool = pool(&urls).await;
        let first = pool.current().0;
        let short_timeout = Duration::from_millis(100);
        assert!(
            tokio::time::timeout(short_timeout, pool.send(request()))
                .await
                .is_err()
        );
        assert_eq!(
            pool.current().0,
            first,
            "an early cancellation does not count"
        );
        pool.response_timeout = Duration::from_millis(10);
        assert!(
            tokio::time::timeout(short_timeout, pool.send(request()))
                .await
                .is_err()
        );
        let response = tokio::time::timeout(default_timeout(), pool.send(request())).await;
        assert_eq!(
            response.expect("in time").expect("an answer").status(),
            StatusCode::OK
        );
    }

    #[tokio::test]
    async fn next_server_is_used_after_service_unavailable() {
        let urls = [
            server("503 Service Unavailable").await,
            server("200 OK").await,
        ];
        let pool = pool(&urls).await;
        let unavailable = pool.send(request()).await.expect("an answer");
        assert_eq!(
            unavailable.status(),
            StatusCode::SERVICE_UNAVAILABLE,
            "the request is not repeated, because it may have been applied"
        );
        assert_eq!(
            pool.send(request()).await.expect("an answer").status(),
            StatusCode::OK
        );
        pool.set_servers(&urls[1..]).expect("set");
        assert_eq!(
            pool.send(request()).await.expect("an answer").status(),
            StatusCode::OK
        );
        assert!(pool.set_servers(&[]).is_err());
    }
}
