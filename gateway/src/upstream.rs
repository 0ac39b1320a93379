//! Services as the gateway sees them: selection of an endpoint, and the pools of connections to it.
//!
//! An [`Upstream`] is one port of a Service, and an [`Endpoint`] is one address behind it. A
//! request needs a [`Ticket`] of an endpoint, and then uses a pooled connection through a
//! [`Lease`]. A periodic *sweep* closes idle connections.
//!
//! An endpoint can be:
//!
//! - *avoided*: connecting failed recently, so other endpoints are preferred for a few sweeps;
//! - *silent*: it does not respond, so other endpoints are preferred (see [`silence`]);
//! - *removed*: the configuration no longer lists it, so it gets no further request (see
//!   [`removal`]);
//! - *abandoned*: it was removed and its node is unreachable, so requests that are safe to repeat
//!   stop waiting for it.

mod pacing;
mod removal;
mod silence;

use std::collections::{HashMap, HashSet};
use std::error::Error as _;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use gateway_core::error_counts::failures::GatewayError;
use gateway_core::message::Failure;
use gateway_core::model::{BackendProtocol, Service};
use gateway_core::retry::Outcome;
use http::request::Parts;
use http::uri::{Authority, Scheme};
use http::{HeaderValue, Request, Response, Uri, Version, header};
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use self::pacing::{CONNECT_TIMEOUT, Pacing, Slot};
use self::removal::{Alternative, Claim, Removal};
use self::silence::Silence;
use crate::BoxError;
use crate::hold::Hold;
use crate::last_error::LastError;
use crate::request_body::BackendBody;
use crate::tcp::{self, Stream};
use crate::throttle::Throttle;
use crate::tls::backend::Connector;

/// Minimum time between two warnings about the same endpoint.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Time between calls of [`Upstream::sweep`]. The second sweep closes an idle connection, so within
/// 4 seconds. The gateway thus closes it before Node.js or Apache would, which could lose a request
/// that is sent at that moment.
pub(crate) const SWEEP_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum idle time of a connection for a request that cannot be repeated. gunicorn closes
/// connections after 2 seconds, and some servers after 1.
const MAX_IDLE_WITHOUT_RETRY: Duration = Duration::from_millis(500);
/// Number of sweeps for which an endpoint is avoided after a connection to it could not be
/// established.
const AVOIDED_SWEEPS: u8 = 3;
/// Maximum number of concurrent requests on a connection of HTTP/2. Servers should allow that many
/// (RFC 9113, 6.5.2).
const MAX_STREAMS: usize = 100;
/// Bytes of a response that a backend of HTTP/2 may send ahead of the client.
const STREAM_WINDOW: u32 = 256 << 10;

/// Compiled [`Service`].
pub(crate) struct Upstream {
    pub(crate) protocol: BackendProtocol,
    pub(crate) tls: Option<Arc<Connector>>,
    pub(crate) endpoints: Vec<Arc<Endpoint>>,
    /// Present while the last pod is replaced, and shortly after.
    pub(crate) hold: Option<Arc<Hold>>,
    /// Whether requests wait for an endpoint, because the last pod is replaced or the service can
    /// be scaled to zero.
    holds_requests: bool,
    /// Round-robin counter.
    next: AtomicUsize,
}

/// Endpoint of a service, with the connections to it.
pub(crate) struct Endpoint {
    pub(crate) address: SocketAddr,
    protocol: BackendProtocol,
    tls: Option<Arc<Connector>>,
    /// Number of sweeps for which other endpoints are preferred.
    avoided_sweeps: AtomicU8,
    /// Whether the endpoint is a pod that was started for waiting requests, and has accepted no
    /// connection yet.
    is_starting: AtomicBool,
    /// Limits warnings per endpoint. The log's own limit is per statement, so one busy endpoint
    /// would use it up and hide the failures of all other endpoints.
    warning_throttle: Throttle,
    pub(crate) last_error: LastError,
    /// Connection pools, by the index of the worker.
    pools: Box<[Mutex<Vec<Pooled>>]>,
    pacing: Pacing,
    silence: Silence,
    removal: Arc<Removal>,
    /// Cancelled when the endpoint is removed because its node is unreachable. One for each worker,
    /// because waiting takes a lock.
    abandoned: Box<[CancellationToken]>,
}

struct Pooled {
    sender: Sender,
    /// Whether the connection was not used since the last sweep.
    is_idle: bool,
    /// Time at which the connection was put into the pool.
    pooled_at: Instant,
}

enum Sender {
    /// In the pool only between requests.
    Http1(http1::SendRequest<BackendBody>),
    /// Always in the pool. Each request holds a clone of the `Arc`, so its reference count tells
    /// the number of open streams.
    Http2(http2::SendRequest<BackendBody>, Arc<()>),
}

/// Permission for one attempt to use an endpoint.
pub(crate) struct Ticket {
    claim: Claim,
    /// Present if the attempt is paced, until it has a connection.
    slot: Option<Slot>,
}

/// Use of a connection by one request, until the end of its response.
pub(crate) struct Lease {
    endpoint: Arc<Endpoint>,
    worker: usize,
    /// Taken when the lease is dropped.
    sender: Option<Sender>,
    /// `None` for a response without a natural end.
    _claim: Option<Claim>,
}

/// Attempt that failed without a response.
pub(crate) struct SendError {
    pub(crate) outcome: Outcome,
    /// What the client is told if this was the last attempt.
    pub(crate) failure: Failure,
    pub(crate) cause: BoxError,
}

// === impl Upstream ===

impl Upstream {
    /// Compiles a service. Endpoints that `previous` reaches in the same way keep their
    /// connections.
    pub(crate) fn new(
        service: &Service,
        tls: Option<Arc<Connector>>,
        previous: Option<&Upstream>,
        workers: usize,
    ) -> Upstream {
        let hold = Hold::update(
            previous.and_then(|previous| previous.hold.as_ref()),
            service,
        );
        let holds_requests = service.idle_service.is_some() || hold.is_some();
        let protocol = service.protocol;
        let same_tls =
            |other: &Upstream| other.tls.as_ref().map(Arc::as_ptr) == tls.as_ref().map(Arc::as_ptr);
        let previous =
            previous.filter(|previous| previous.protocol == protocol && same_tls(previous));

        // Reuse the endpoints that remain, together with their connection pools.
        let mut reusable = HashMap::new();
        if let Some(previous) = previous {
            for endpoint in &previous.endpoints {
                reusable.insert(endpoint.address, endpoint);
            }
        }
        let mut endpoints = Vec::with_capacity(service.endpoints.len());
        for &address in &service.endpoints {
            let endpoint = match reusable.get(&address) {
                Some(&endpoint) => Arc::clone(endpoint),
                None => Arc::new(Endpoint {
                    address,
                    protocol,
                    tls: tls.clone(),
                    avoided_sweeps: AtomicU8::new(0),
                    is_starting: AtomicBool::new(holds_requests),
                    warning_throttle: Throttle::default(),
                    last_error: LastError::default(),
                    pools: (0..workers).map(|_| Mutex::default()).collect(),
                    pacing: Pacing::new(),
                    silence: Silence::default(),
                    removal: Arc::default(),
                    abandoned: (0..workers).map(|_| CancellationToken::new()).collect(),
                }),
            };
            endpoints.push(endpoint);
        }

        let next =
            AtomicUsize::new(previous.map_or(0, |previous| previous.next.load(Ordering::Relaxed)));
        Upstream {
            protocol,
            tls,
            endpoints,
            hold,
            holds_requests,
            next,
        }
    }

    /// Selects an endpoint by round robin. Falls back to a silent endpoint, then to an avoided
    /// endpoint, and last to `failed`, the endpoint of the previous attempt. Returns `None` if the
    /// service has no endpoints.
    pub(crate) fn pick(&self, failed: Option<SocketAddr>) -> Option<Arc<Endpoint>> {
        let start = self
            .next
            .fetch_add(1, Ordering::Relaxed)
            .checked_rem(self.endpoints.len())?;
        let (head, tail) = self.endpoints.split_at(start);
        let mut candidates = tail
            .iter()
            .chain(head)
            .filter(|endpoint| Some(endpoint.address) != failed);

        let mut reachable = candidates.clone().filter(|endpoint| !endpoint.is_avoided());
        let responding = reachable
            .clone()
            .find(|endpoint| !endpoint.silence.is_silent());
        if let Some(endpoint) = responding.or_else(|| reachable.next()) {
            return Some(endpoint.clone());
        }
        candidates.next().or(tail.first()).cloned()
    }

    /// Returns the endpoint with this address, unless it was recently unreachable.
    pub(crate) fn find(&self, address: SocketAddr) -> Option<Arc<Endpoint>> {
        self.endpoints
            .iter()
            .find(|endpoint| endpoint.address == address && !endpoint.is_avoided())
            .cloned()
    }

    /// Returns the most recent failure among the endpoints that have not responded since. `key`
    /// names this service in the result.
    pub(crate) fn last_error(&self, key: &str) -> Option<GatewayError> {
        let errors = self
            .endpoints
            .iter()
            .filter_map(|endpoint| endpoint.last_error.get(key, endpoint.address));
        errors.min_by_key(|error| error.age_seconds)
    }

    /// Marks the endpoints that `successor` lacks as removed, and returns them. `successor` is this
    /// service in the next configuration.
    pub(crate) fn remove_endpoints(&self, successor: Option<&Upstream>) -> Vec<Weak<Endpoint>> {
        let alternative = match successor {
            None => Alternative::OtherService,
            Some(next) if next.endpoints.is_empty() && !next.holds_requests => Alternative::Nowhere,
            Some(_) => Alternative::OtherEndpoint,
        };
        let mut remaining = HashSet::new();
        if let Some(successor) = successor {
            remaining.extend(successor.endpoints.iter().map(Arc::as_ptr));
        }

        let mut removed = Vec::new();
        for endpoint in &self.endpoints {
            if !remaining.contains(&Arc::as_ptr(endpoint)) {
                endpoint.removal.begin(alternative);
                removed.push(Arc::downgrade(endpoint));
            }
        }
        removed
    }

    /// Closes idle connections, and counts the time for which endpoints are avoided or silent.
    pub(crate) fn sweep(&self) {
        for endpoint in &self.endpoints {
            endpoint.silence.sweep();
            endpoint.avoided_sweeps.store(
                endpoint
                    .avoided_sweeps
                    .load(Ordering::Relaxed)
                    .saturating_sub(1),
                Ordering::Relaxed,
            );

            for pool in &endpoint.pools {
                pool.lock().retain_mut(|pooled| match &pooled.sender {
                    // Keep a connection with open requests. The pool itself holds one reference.
                    Sender::Http2(_, streams) if Arc::strong_count(streams) > 1 => true,
                    _ => {
                        let was_used = !pooled.is_idle;
                        pooled.is_idle = true;
                        was_used
                    }
                });
            }
        }
    }
}

// === impl Endpoint ===

impl Endpoint {
    fn is_avoided(&self) -> bool {
        self.avoided_sweeps.load(Ordering::Relaxed) > 0
    }

    /// Whether the endpoint is removed, but requests still use it.
    pub(crate) fn is_busy(&self) -> bool {
        self.removal.is_busy()
    }

    /// Makes the requests that are safe to repeat stop waiting for this endpoint.
    pub(crate) fn abandon(&self) {
        self.abandoned.iter().for_each(CancellationToken::cancel);
    }

    /// Returns the ticket for an attempt. With `paced_until`, waits for its turn (see [`pacing`]).
    ///
    /// # Errors
    /// If the endpoint is removed, accepts no connection during the wait, or the time is over.
    pub(crate) async fn ticket(
        &self,
        paced_until: Option<tokio::time::Instant>,
    ) -> io::Result<Ticket> {
        let claim = self.removal.claim().ok_or_else(removed_error)?;
        let is_paced = paced_until.is_some();
        let Some(deadline) = paced_until else {
            return Ok(Ticket { claim, slot: None });
        };

        // Box the future, so that it does not enlarge the futures of requests that are not paced.
        let wait = Box::pin(async {
            tokio::select! {
                biased;
                () = self.removal.replaced(is_paced) => Err(removed_error()),
                slot = self.pacing.wait_for_slot(deadline) => slot,
            }
        });
        let slot = Some(wait.await?);
        Ok(Ticket { claim, slot })
    }

    /// Like [`Endpoint::send`], for a request that is neither paced nor retried.
    pub(crate) async fn send_once(
        self: &Arc<Self>,
        worker: usize,
        head: Parts,
        body: BackendBody,
        may_reuse: bool,
        route: &str,
    ) -> Result<(Response<Incoming>, Lease), SendError> {
        let ticket = self.ticket(None).await.map_err(SendError::not_connected)?;
        self.send(ticket, worker, head, body, may_reuse, route)
            .await
    }

    /// Sends a request whose head is normalized, and returns the head of the response. `may_reuse`
    /// allows a pooled connection. `route` is only used for logging.
    pub(crate) async fn send(
        self: &Arc<Self>,
        mut ticket: Ticket,
        worker: usize,
        head: Parts,
        body: BackendBody,
        may_reuse: bool,
        route: &str,
    ) -> Result<(Response<Incoming>, Lease), SendError> {
        // HTTP/2 has no upgrades.
        let is_upgrade = head.headers.contains_key(header::UPGRADE);
        let protocol = if is_upgrade {
            BackendProtocol::Http1
        } else {
            self.protocol
        };
        let is_repeatable = head.method.is_idempotent() && matches!(body, BackendBody::Empty);
        let request = self
            .build_request(protocol, head, body)
            .map_err(SendError::invalid_request)?;

        // Take a connection from the pool, or open one.
        let may_reuse = may_reuse && protocol == self.protocol;
        let pooled = if may_reuse {
            self.take_from_pool(worker, is_repeatable)
        } else {
            None
        };
        let is_reused = pooled.is_some();
        let mut sender = match pooled {
            Some(sender) => sender,
            // Box the future, because a handshake needs much more state than a request.
            None => Box::pin(self.handshake(&mut ticket, protocol, worker, route))
                .await
                .map_err(SendError::not_connected)?,
        };

        // A pooled connection needs no place in the listen backlog.
        if ticket.slot.take().is_some() {
            self.pacing.record_progress();
        }

        self.silence.record_request();
        let result = match &mut sender {
            Sender::Http1(sender) => sender.try_send_request(request).await,
            Sender::Http2(sender, _) => sender.try_send_request(request).await,
        };
        let response = result.map_err(|error| SendError::from_hyper(error, is_reused))?;
        self.silence.record_response();

        let claim = if is_event_stream(&response) {
            None
        } else {
            Some(ticket.claim)
        };
        Ok((
            response,
            Lease {
                endpoint: self.clone(),
                worker,
                sender: Some(sender),
                _claim: claim,
            },
        ))
    }

    /// Waits until the endpoint is abandoned. Without this, a request would wait for the timeout of
    /// its connection.
    pub(crate) async fn abandoned(&self, worker: usize) -> SendError {
        self.abandoned[worker].cancelled().await;
        SendError {
            outcome: Outcome::ReusedConnectionLost,
            failure: Failure::BackendUnavailable,
            cause: "the node of the endpoint is unreachable".into(),
        }
    }

    /// Builds the request in the form that the backend's HTTP version requires.
    fn build_request(
        &self,
        protocol: BackendProtocol,
        mut head: Parts,
        body: BackendBody,
    ) -> Result<Request<BackendBody>, http::Error> {
        let headers = &mut head.headers;
        let host = match headers.get(header::HOST).filter(|host| !host.is_empty()) {
            Some(host) => host.clone(),
            None => HeaderValue::try_from(self.address.to_string())?,
        };

        let is_empty = matches!(body, BackendBody::Empty);
        match headers.get_mut(header::CONTENT_LENGTH) {
            // hyper would send any length with an empty body, and the backend would take the next
            // request for that body.
            Some(length) if is_empty => *length = HeaderValue::from_static("0"),
            // Without this header, hyper would leave out the body of a GET request.
            None if !is_empty && protocol == BackendProtocol::Http1 => {
                headers.insert(
                    header::TRANSFER_ENCODING,
                    HeaderValue::from_static("chunked"),
                );
            }
            _ => {}
        }

        match protocol {
            BackendProtocol::Http1 => {
                head.version = Version::HTTP_11;
                headers.insert(header::HOST, host);
                if headers.contains_key(header::TE) {
                    // RFC 9110, section 10.1.4.
                    headers.append(header::CONNECTION, HeaderValue::from_static("te"));
                }
            }
            BackendProtocol::Http2 => {
                head.version = Version::HTTP_2;
                headers.remove(header::HOST);
                let mut uri = std::mem::take(&mut head.uri).into_parts();
                uri.scheme = Some(if self.tls.is_some() {
                    Scheme::HTTPS
                } else {
                    Scheme::HTTP
                });
                uri.authority = Some(Authority::try_from(host.as_bytes())?);
                head.uri = Uri::from_parts(uri)?;
            }
        }

        Ok(Request::from_parts(head, body))
    }

    fn take_from_pool(&self, worker: usize, is_repeatable: bool) -> Option<Sender> {
        let mut pool = self.pools[worker].lock();
        // The most recently used connection comes first, so that surplus connections become idle.
        for index in (0..pool.len()).rev() {
            let pooled = &mut pool[index];
            match &pooled.sender {
                Sender::Http1(_)
                    if !is_repeatable && pooled.pooled_at.elapsed() > MAX_IDLE_WITHOUT_RETRY =>
                {
                    // The remaining connections have been idle for even longer.
                    break;
                }
                Sender::Http1(sender) if sender.is_ready() => {
                    return Some(pool.remove(index).sender);
                }
                Sender::Http1(sender) if sender.is_closed() => {
                    pool.remove(index);
                }
                Sender::Http2(sender, _) if sender.is_closed() => {
                    pool.remove(index);
                }
                Sender::Http2(sender, streams) if Arc::strong_count(streams) <= MAX_STREAMS => {
                    pooled.is_idle = false;
                    return Some(Sender::Http2(sender.clone(), streams.clone()));
                }
                _ => {}
            }
        }
        None
    }

    /// Opens an HTTP connection, and spawns the task that drives it.
    async fn handshake(
        &self,
        ticket: &mut Ticket,
        protocol: BackendProtocol,
        worker: usize,
        route: &str,
    ) -> Result<Sender, BoxError> {
        let alpn: &[u8] = if protocol == BackendProtocol::Http2 {
            b"h2"
        } else {
            b"http/1.1"
        };
        let may_encrypt = true;
        let stream = TokioIo::new(self.connect(ticket, may_encrypt, Some(alpn), route).await?);

        // An error of a connection also fails its requests, and is reported there.
        if protocol == BackendProtocol::Http1 {
            let (sender, connection) = http1::Builder::new()
                .max_buf_size(tcp::MAX_BUFFER)
                .handshake(stream)
                .await?;
            tokio::spawn(connection.with_upgrades());
            return Ok(Sender::Http1(sender));
        }

        let mut builder = http2::Builder::new(TokioExecutor::new());
        // Large enough for all streams, so that clients that do not read cannot block the others.
        builder.initial_connection_window_size(STREAM_WINDOW * (MAX_STREAMS as u32 + 1));
        builder
            .initial_stream_window_size(STREAM_WINDOW)
            .max_send_buf_size(tcp::MAX_BUFFER);
        let (sender, connection) = builder.handshake(stream).await?;
        tokio::spawn(connection);

        // An HTTP/2 connection is shared, so it joins the pool at once.
        let streams = Arc::new(());
        let pooled = Pooled::new(Sender::Http2(sender.clone(), streams.clone()));
        self.pools[worker].lock().push(pooled);
        Ok(Sender::Http2(sender, streams))
    }

    /// Establishes a connection. With `may_encrypt`, it uses the TLS settings of the service, and
    /// offers `alpn`.
    ///
    /// # Errors
    /// If connecting fails or times out (see [`is_backlog_full`]), or the endpoint is replaced.
    pub(crate) async fn connect(
        &self,
        ticket: &mut Ticket,
        may_encrypt: bool,
        alpn: Option<&[u8]>,
        route: &str,
    ) -> io::Result<Box<dyn Stream>> {
        let slot = ticket.slot.take();
        let is_paced = slot.is_some();
        let connect = async {
            let stream = if is_paced || self.is_starting.load(Ordering::Relaxed) {
                let stream = Box::pin(tcp::connect_hedged(self.address)).await?;
                self.is_starting.store(false, Ordering::Relaxed);
                stream
            } else {
                tcp::connect(self.address).await?
            };
            if let Some(slot) = slot {
                slot.release_when_acknowledged(stream.as_raw_fd());
            }

            let stream: Box<dyn Stream> = match &self.tls {
                Some(tls) if may_encrypt => Box::new(tls.connect(stream, alpn).await?),
                _ => Box::new(tcp::PlainStream(stream)),
            };
            self.pacing.record_progress();
            io::Result::Ok(stream)
        };

        let progress = self.pacing.progress();
        let attempt = tokio::select! {
            biased;
            () = self.removal.replaced(is_paced) => return Err(removed_error()),
            attempt = tokio::time::timeout(CONNECT_TIMEOUT, connect) => attempt,
        };
        let result = match attempt {
            Ok(result) => result,
            Err(_) if self.pacing.progress() != progress => Err(io::Error::new(
                io::ErrorKind::ResourceBusy,
                "timed out, although the endpoint accepts other connections",
            )),
            Err(elapsed) => Err(elapsed.into()),
        };
        let avoided_sweeps = if result.is_ok() { 0 } else { AVOIDED_SWEEPS };
        self.avoided_sweeps.store(avoided_sweeps, Ordering::Relaxed);

        // A refused connection is expected while the endpoint is starting.
        if let Err(error) = &result
            && !(self.is_starting.load(Ordering::Relaxed)
                && error.kind() == io::ErrorKind::ConnectionRefused)
            && self.warning_throttle.allows(WARNING_INTERVAL)
        {
            warn!(%error, route, "the gateway cannot connect to the endpoint {}", self.address);
        }

        result
    }
}

fn removed_error() -> io::Error {
    io::Error::other("the endpoint was removed from the service")
}

/// Whether a connection has timed out while the endpoint accepted other connections. The endpoint
/// is then only slow, so the request can queue for it.
pub(crate) fn is_backlog_full(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::ResourceBusy
}

/// Whether a response consists of server-sent events.
fn is_event_stream(response: &Response<Incoming>) -> bool {
    let content_type = response.headers().get(header::CONTENT_TYPE);
    content_type.is_some_and(|value| value.as_bytes().starts_with(b"text/event-stream"))
}

// === impl Pooled ===

impl Pooled {
    fn new(sender: Sender) -> Pooled {
        Pooled {
            sender,
            is_idle: false,
            pooled_at: Instant::now(),
        }
    }
}

// === impl Lease ===

impl Drop for Lease {
    /// Returns a connection of HTTP/1.1 to the pool. If its response was not read to the end, it
    /// never becomes ready.
    fn drop(&mut self) {
        if let Some(sender @ Sender::Http1(_)) = self.sender.take()
            && self.endpoint.protocol == BackendProtocol::Http1
        {
            self.endpoint.pools[self.worker]
                .lock()
                .push(Pooled::new(sender));
        }
    }
}

// === impl SendError ===

impl SendError {
    pub(crate) fn timeout() -> SendError {
        SendError {
            outcome: Outcome::Failed,
            failure: Failure::Timeout,
            cause: Failure::Timeout.into(),
        }
    }

    fn invalid_request(error: http::Error) -> SendError {
        SendError {
            outcome: Outcome::Failed,
            failure: Failure::InvalidRoute,
            cause: error.into(),
        }
    }

    pub(crate) fn not_connected(cause: impl Into<BoxError>) -> SendError {
        SendError {
            outcome: Outcome::NotProcessed,
            failure: Failure::BackendUnavailable,
            cause: cause.into(),
        }
    }

    /// See [`is_backlog_full`].
    pub(crate) fn is_backlog_full(&self) -> bool {
        self.cause
            .downcast_ref::<io::Error>()
            .is_some_and(is_backlog_full)
    }

    fn from_hyper(error: TrySendError<Request<BackendBody>>, is_reused: bool) -> SendError {
        let is_unsent = error.message().is_some();
        let error = error.into_error();

        // Streams that a GOAWAY frame excludes were not processed either (RFC 9113, section 8.7).
        let is_refused = error
            .source()
            .and_then(|source| source.downcast_ref::<h2::Error>())
            .is_some_and(|error| {
                let is_refused_stream = error.reason() == Some(h2::Reason::REFUSED_STREAM);
                let is_graceful_shutdown =
                    error.is_go_away() && error.reason() == Some(h2::Reason::NO_ERROR);
                error.is_remote() && (is_refused_stream || is_graceful_shutdown)
            });

        let (outcome, failure) = if is_unsent || is_refused {
            (Outcome::NotProcessed, Failure::BackendUnavailable)
        } else if error.is_parse() {
            (Outcome::Failed, Failure::InvalidResponse)
        } else if is_reused {
            (Outcome::ReusedConnectionLost, Failure::BackendUnavailable)
        } else {
            (Outcome::Failed, Failure::BackendUnavailable)
        };
        SendError {
            outcome,
            failure,
            cause: error.into(),
        }
    }
}
