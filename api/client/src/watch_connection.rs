//! HTTP/2 connection that the watches of a client share, so that a server needs less memory for each agent (ADR 062).
//!
//! The watches own the connection: it is opened for the first one, and closed after the last one.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use http::{Request, Response};
use http_body_util::BodyExt as _;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use kube::client::Body;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;
use tower::BoxError;

/// Maximum number of watches per connection. Beyond the server's limit of streams, a watch would wait for the end of
/// another one. RFC 9113 recommends that this limit is at least 100.
const MAX_WATCHES: u32 = 100;
/// Maximum number of unread bytes of a watch.
const STREAM_WINDOW: u32 = 1024 * 1024;
/// Room for all streams, so that watches that are not read cannot block the others.
const CONNECTION_WINDOW: u32 = STREAM_WINDOW * (MAX_WATCHES + 1);
/// Time without data before a PING. A PING only finds a lost connection, which is then opened
/// again. It does not show that the server is current (ADR 094).
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout of a PING. It is short, because the kernel sends no keepalive probes while the PING is unacknowledged.
pub(crate) const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// Age up to which further watches wait for an attempt to connect. The kernel repeats an unanswered SYN ever more
/// slowly, so a new attempt finds a returning server sooner.
const MAX_ATTEMPT_AGE: Duration = Duration::from_secs(1);

/// Sender of the requests of a connection.
pub(crate) type Sender = http2::SendRequest<Body>;

/// Body of a watch. It keeps the connection open.
type WatchBody = UnsyncBoxBody<Bytes, BoxError>;

/// Attempt to connect. Its result is `None` if the server does not support HTTP/2.
type Attempt = BoxFuture<'static, Result<Option<Sender>, ConnectFailed>>;

/// Extension of a request without a body that may use the shared connection, and may be sent twice.
#[derive(Clone, Copy)]
pub(crate) struct SharedWatch {
    /// End of the last outage. An older connection may be lost, or wait for TCP's next retransmission.
    pub(crate) last_return: Option<Instant>,
}

/// Failure to connect: the server has not received the request.
#[derive(Clone, Debug, thiserror::Error)]
#[error("cannot connect")]
pub(crate) struct ConnectFailed(#[source] Arc<dyn std::error::Error + Send + Sync>);

/// Connections for the watches of one client to one server.
pub(crate) struct WatchConnections {
    connect: Box<dyn Fn() -> Attempt + Send + Sync>,
    /// Connection for new watches. Earlier connections last until their watches end.
    current: Mutex<Weak<Connection>>,
}

/// Connection that is open or being opened. Each of its watches holds one reference.
struct Connection {
    sender: Shared<Attempt>,
    started_at: Instant,
}

/// Watch that waits for its response. If it fails or is cancelled, later watches use a new connection.
struct PendingWatch<'a> {
    connections: &'a WatchConnections,
    connection: Arc<Connection>,
    has_response: bool,
}

/// Starts HTTP/2 on a stream. The connection is closed if a PING is not answered in time.
pub(crate) async fn handshake(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ping_interval: Duration,
    ping_timeout: Duration,
) -> hyper::Result<Sender> {
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .keep_alive_interval(ping_interval)
        .keep_alive_timeout(ping_timeout)
        .keep_alive_while_idle(true);
    let (sender, connection) = builder.handshake(TokioIo::new(stream)).await?;
    // Each watch gets the error of the connection.
    tokio::spawn(connection);
    Ok(sender)
}

// === impl WatchConnections ===

impl WatchConnections {
    /// Creates the connections. `connect` opens one, and returns `None` if the server does not support HTTP/2.
    pub(crate) fn new<F>(connect: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Option<Sender>, BoxError>> + Send + 'static,
    {
        let connect = move || {
            connect()
                .map(|sender| sender.map_err(|error| ConnectFailed(error.into())))
                .boxed()
        };
        Self {
            connect: Box::new(connect),
            current: Mutex::default(),
        }
    }

    /// Opens a watch. Returns `None` if the server does not support HTTP/2.
    pub(crate) async fn open(
        &self,
        request: Request<()>,
    ) -> Result<Option<Response<WatchBody>>, BoxError> {
        let last_return = request
            .extensions()
            .get::<SharedWatch>()
            .and_then(|watch| watch.last_return);
        let mut may_retry = true;
        loop {
            let mut watch = PendingWatch {
                connections: self,
                connection: self.acquire(last_return),
                has_response: false,
            };
            may_retry &= watch.connection.sender.peek().is_some();
            let Some(mut sender) = watch.connection.sender.clone().await? else {
                return Ok(None);
            };
            match sender
                .send_request(request.clone().map(|()| Body::empty()))
                .await
            {
                Ok(response) => {
                    watch.has_response = true;
                    let connection = watch.connection.clone();
                    let keep_connection = move |error: hyper::Error| {
                        let _owned_by_the_body = &connection;
                        BoxError::from(error)
                    };
                    return Ok(Some(
                        response.map(|body| body.map_err(keep_connection).boxed_unsync()),
                    ));
                }
                // Only a request shows that the server has sent GOAWAY on a connection that was already open.
                Err(error) if may_retry => {
                    tracing::debug!(%error, "cannot start a watch; retrying once");
                    may_retry = false;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Returns the connection for one more watch. It is not older than `last_return`.
    fn acquire(&self, last_return: Option<Instant>) -> Arc<Connection> {
        let mut current = self.current.lock();
        let has_room = current.strong_count() < MAX_WATCHES as usize;
        let is_recent =
            |connection: &Connection| last_return.is_none_or(|time| connection.started_at >= time);
        if let Some(connection) = current
            .upgrade()
            .filter(|connection| has_room && is_recent(connection) && connection.is_usable())
        {
            return connection;
        }
        let connection = Arc::new(Connection {
            sender: (self.connect)().shared(),
            started_at: Instant::now(),
        });
        *current = Arc::downgrade(&connection);
        connection
    }
}

// === impl Connection ===

impl Connection {
    fn is_usable(&self) -> bool {
        match self.sender.peek() {
            None => self.started_at.elapsed() < MAX_ATTEMPT_AGE,
            Some(Ok(Some(sender))) => !sender.is_closed(),
            Some(Ok(None) | Err(_)) => false,
        }
    }
}

impl Drop for PendingWatch<'_> {
    fn drop(&mut self) {
        let mut current = self.connections.current.lock();
        if !self.has_response && current.as_ptr() == Arc::as_ptr(&self.connection) {
            *current = Weak::new();
        }
    }
}

#[cfg(test)]
mod tests;
