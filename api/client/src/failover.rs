//! Failover between the servers of a cluster (ADR 094).
//!
//! New requests go to the next server if a server is unreachable, or says that it is not current.
//!
//! A stopped process says nothing, and keeps its connections open. So after a slow request, the
//! client probes all servers. A server is *silent* if it answers no probe while another server
//! answers several. The client *leaves* a silent server: its watches there end, reads are repeated
//! elsewhere, and writes fail. The only server is never left, nor are servers that are all slow.

mod route_monitor;

use std::collections::{BTreeSet, HashMap};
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
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::availability::Availability;
use crate::routes::{RouteHistory, Routes};
use crate::watch_connection::ConnectFailed;
use crate::{ConnectError, request_metrics};

/// Timeout of the TCP handshake, if there are several servers. A kernel answers it at any load.
const TCP_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for connecting, including the TLS handshake, if there are several servers.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(12);

/// Time without a response after which the client looks for silent servers.
const SLOW_RESPONSE: Duration = Duration::from_secs(2);
/// Number of further probes that the fastest server must answer before other servers are silent.
const CONFIRMATIONS: usize = 4;
/// Pause before each of these probes.
const CONFIRMATION_PAUSE: Duration = Duration::from_millis(250);
/// Time after which a search for silent servers ends without a result.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(15);

/// Header with which a server that is not current refuses a request. The request had no effect.
const NOT_CURRENT_HEADER: &str = "orlop-not-current";
/// Number of times that a client with routes repeats such a request. Each refusal closes only one
/// of its idle connections to that server.
const ROUTE_RETRIES: usize = 8;

/// If a caller cancels a request after waiting this long without a response, the server counts as faulty and the next
/// server is used. An earlier cancellation does not count against the server.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Minimum time that a request from before the end of an outage has left. It may wait for a
/// connection that is lost, or for the kernel's next attempt to connect.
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
    route_history: Arc<RouteHistory>,
    /// Next departure from each server that is in use.
    departures: Mutex<HashMap<Uri, Departure>>,
    /// Starts a search for silent servers.
    suspicion: Notify,
}

/// Signal that the client leaves a server. Each response has it as an extension.
#[derive(Clone, Debug, Default)]
pub(crate) struct Departure(pub(crate) CancellationToken);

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
        let route_history = Arc::new(RouteHistory::default());
        let routes = routes.map(|routes| route_history.clone().track(routes));
        let servers = connect(
            &config,
            std::slice::from_ref(&config.cluster_url),
            routes.as_ref(),
        )?;
        Ok(Self::from_servers(
            config,
            routes,
            route_history,
            servers,
            0,
        ))
    }

    fn from_servers(
        config: kube::Config,
        routes: Option<Routes>,
        route_history: Arc<RouteHistory>,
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
            route_history,
            departures: Mutex::default(),
            suspicion: Notify::new(),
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
        let pool = |server| {
            Self::from_servers(
                config.clone(),
                self.routes.clone(),
                self.route_history.clone(),
                vec![server],
                0,
            )
        };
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
            self.route_history.clone(),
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
        self.departures.lock().retain(|url, _| urls.contains(url));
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
        self.suspicion.notify_one();
    }

    /// Observes the availability of the servers and leaves silent servers, until it is dropped.
    pub(crate) async fn monitor(&self) {
        tokio::join!(
            self.availability.monitor(|| self.probe()),
            self.follow_suspicions()
        );
    }

    async fn follow_suspicions(&self) {
        loop {
            self.suspicion.notified().await;
            if timeout(SEARCH_TIMEOUT, self.leave_silent_servers())
                .await
                .is_err()
            {
                tracing::debug!("all API servers are slow; leaving none of them");
            }
            sleep(self.availability.scaled(SLOW_RESPONSE)).await;
        }
    }

    async fn leave_silent_servers(&self) {
        let servers = self.servers.load_full();
        if servers.len() < 2 {
            return;
        }
        let Some((fastest, silent)) = find_silent(&servers).await else {
            return;
        };

        for index in silent {
            let (url, _) = &servers[index];
            // The list may have been replaced during the probes.
            let latest = self.servers.load();
            if self.current().0 == *url
                && let Some(next) = latest
                    .iter()
                    .position(|(url, _)| *url == servers[fastest].0)
            {
                self.current.store(next, Ordering::Relaxed);
            }

            let departure = self.departures.lock().remove(url);
            if let Some(departure) = departure {
                departure.0.cancel();
                tracing::info!(target: "orlop::process", %url, "left an API server that does not answer");
            }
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
            returns.next_after_loss().await;
            sleep(self.availability.scaled(TIMEOUT_AFTER_RETURN)).await;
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
        let (parts, mut body) = request.into_parts();
        let mut attempts_left = self.servers.load().len();
        if self.routes.is_some() {
            attempts_left += ROUTE_RETRIES;
        }

        loop {
            attempts_left -= 1;
            let servers = self.servers.load_full();
            let mut attempt = RequestAttempt::new(self);
            let (url, client) = &servers[attempt.server % servers.len()];
            let body_copy = if attempts_left > 0 {
                body.try_clone()
            } else {
                None
            };
            let departure = self
                .departures
                .lock()
                .entry(url.clone())
                .or_default()
                .clone();
            let request = Request::from_parts(parts.clone(), body);
            let response = self.send_until_departure(client, request, &departure).await;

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

            let may_repeat = match &response {
                Ok(response) => response.headers().contains_key(NOT_CURRENT_HEADER),
                Err(error) if is_connect_error(error) => {
                    tracing::debug!(%error, %url, "cannot connect");
                    servers.len() > 1
                }
                Err(_) => departure.0.is_cancelled() && parts.method.is_safe(),
            };
            match body_copy {
                Some(body_copy) if may_repeat => {
                    tracing::debug!(%url, "the request had no effect; trying the next server");
                    if !departure.0.is_cancelled() {
                        self.route_history.avoid_last_used();
                    }
                    body = body_copy;
                }
                _ => return response,
            }
        }
    }

    /// Sends a request to one server, and gives up if the client leaves that server.
    async fn send_until_departure(
        &self,
        client: &kube::Client,
        request: Request<Body>,
        departure: &Departure,
    ) -> Result<Response<Body>, kube::Error> {
        let mut sending = std::pin::pin!(client.send(request));
        let mut patience = SLOW_RESPONSE;
        let mut response = loop {
            tokio::select! {
                biased;
                response = &mut sending => break response?,
                () = departure.0.cancelled() => {
                    let reason = "the API server does not answer; another server is used now";
                    return Err(kube::Error::Service(reason.into()));
                }
                () = sleep(patience) => self.suspicion.notify_one(),
            }
            patience = patience.saturating_mul(2);
        };

        response.extensions_mut().insert(departure.clone());
        Ok(response)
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

/// Returns the indexes of the fastest server and of the silent servers. Returns `None` if all
/// servers answer, or if no server answers reliably.
async fn find_silent(servers: &[(Uri, kube::Client)]) -> Option<(usize, BTreeSet<usize>)> {
    let mut probes = FuturesUnordered::new();
    for (index, (_, client)) in servers.iter().enumerate() {
        probes.push(is_available(index, client.clone()));
    }
    let fastest = loop {
        if let Some(index) = probes.next().await? {
            break index;
        }
    };

    // The answers of the fastest server are the clock, so slow hosts get more time.
    let mut confirmation = std::pin::pin!(async {
        for _ in 0..CONFIRMATIONS {
            sleep(CONFIRMATION_PAUSE).await;
            is_available(fastest, servers[fastest].1.clone()).await?;
        }
        Some(fastest)
    });

    let mut silent: BTreeSet<usize> = (0..servers.len()).collect();
    silent.remove(&fastest);
    while !silent.is_empty() {
        tokio::select! {
            biased;
            Some(answer) = probes.next() => silent.retain(|index| Some(*index) != answer),
            confirmed = &mut confirmation => return Some((confirmed?, silent)),
        }
    }
    None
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
        let mut tcp_timeout = None;
        if urls.len() > 1 {
            tcp_timeout = Some(TCP_TIMEOUT);
            config.connect_timeout = Some(CONNECT_TIMEOUT);
        }
        Ok((
            url.clone(),
            crate::connection_pool::new_client(&config, routes, tcp_timeout)?,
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
    async fn write_is_repeated_if_the_server_is_not_current() {
        let refusal = "503 Service Unavailable\r\norlop-not-current: true";
        let pool = pool(&[server(refusal).await, server("200 OK").await]).await;
        let response = pool.send(request()).await.expect("an answer");
        assert_eq!(response.status(), StatusCode::OK);
    }

    #[tokio::test]
    async fn only_reads_are_repeated_after_leaving_a_silent_server() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let silent = format!("http://{}", listener.local_addr().expect("address"));
        let pool = pool(&[silent, server("200 OK").await]).await;

        let read = Request::get("/x").body(Body::empty()).expect("a request");
        let (read, write, ()) = tokio::join!(
            pool.send(read),
            pool.send(request()),
            pool.leave_silent_servers()
        );
        assert_eq!(read.expect("an answer").status(), StatusCode::OK);
        assert!(write.is_err());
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
