//! Client connections: accepting, TLS handshake, HTTP/1.1 and HTTP/2, limits and graceful shutdown.
//!
//! One port serves all clients. The protocol that the TLS handshake negotiates (ALPN) selects the
//! handler: the store for the Raft stream of another server, the relay for a node's WireGuard
//! process, and HTTP for everything else. Within HTTP/2, gRPC requests go to the store or to the
//! node tunnel, and other requests go to the API.
//!
//! A client certificate is parsed once per connection. If it is revoked later, the connection is
//! closed.

use std::{
    convert::Infallible,
    pin::Pin,
    sync::Arc,
    time::{Duration, Instant},
};

use apiserver_core::freshness::REFUSAL_HEADER;
use apiserver_core::node_keys::{self, NodeAccess};
use apiserver_core::restored_cluster::Origin;
use apiserver_core::revocation::Revocation;
use futures::TryFutureExt as _;
use futures::future::BoxFuture;
use hosthttp::rare_event;
use http::{HeaderValue, Method, Request, Response, Version, header};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use jiff::Timestamp;
use proto::tunnel::tunnel_server::TunnelServer;
use rustls::pki_types::CertificateDer;
use store::{CallerId, PEER_PROTOCOL};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio_rustls::server::TlsStream;
use tower::Service as _;

use crate::audit_log::PeerAddress;
use crate::client_certificate::certified_key;
use crate::handler::ConnectionIdentity;
use crate::response_body::{BodyError, ServerBody};
use crate::server_state::{AuthenticatedUser, ConnectionLimits, ServerState};
use crate::sessions::{self, BodyEnd, CredentialKind, Session};
use crate::tls::ClientChain;
use crate::tunnel;
use crate::unauthenticated::{UnauthenticatedConnection, UnauthenticatedConnections};
use crate::{other_clusters, peer_tls, relay, tls};

/// Maximum size of the request headers.
const MAX_HEADER_BYTES: usize = 64 * 1024;
/// Maximum number of headers of an HTTP/1.1 request.
const MAX_HEADERS: usize = 128;
/// Path prefix of the gRPC service for other members of the store.
const PEER_PATH: &str = "/orlop.peer.v1.RaftPeer/";
/// Maximum number of concurrent streams per HTTP/2 connection.
const MAX_STREAMS: u32 = 1000;
/// HTTP/2 flow control window of one stream, in bytes.
const STREAM_WINDOW: u32 = 1024 * 1024;
/// HTTP/2 flow control window of a whole connection, in bytes.
const CONNECTION_WINDOW: u32 = 4 * 1024 * 1024;
/// Flow control window of a node's connection. All tunnel sessions of a node share that connection,
/// so the window has room for every stream: a stalled log or blob must not block the other streams.
const NODE_CONNECTION_WINDOW: u32 = STREAM_WINDOW * (MAX_STREAMS + 1);
/// Interval of the HTTP/2 pings that detect dead clients.
const PING_INTERVAL: Duration = Duration::from_secs(20);
/// How long a client may take to answer a ping.
const PING_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of streams that the client reset before they were accepted. With more, the
/// connection is closed (rapid reset attack).
const MAX_PENDING_RESETS: usize = 32;
/// Maximum number of streams that the server resets for protocol errors before it disconnects.
const MAX_ERROR_RESETS: usize = 256;
/// Delay before the listener tries again after `accept` failed.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long a connection stays open after its certificate was revoked, so that the client can
/// receive pending responses and learn the reason.
const REVOKED_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum time between two warnings about the limit of connections.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Rate limit of the warning that a listener has reached its limit of connections.
#[derive(Default)]
struct LimitWarning {
    logged_at: Option<Instant>,
}

/// Settings of the HTTP/1.1 and HTTP/2 servers.
pub(crate) struct HttpBuilders {
    http1: http1::Builder,
    http2: http2::Builder<TokioExecutor>,
    node_http2: http2::Builder<TokioExecutor>,
}

/// Accepts and serves connections.
pub(crate) struct ConnectionAcceptor {
    pub(crate) state: Arc<ServerState>,
    pub(crate) tls: Arc<tls::TlsConfig>,
    pub(crate) protocols: HttpBuilders,
    pub(crate) unauthenticated: UnauthenticatedConnections,
}

// === impl HttpBuilders ===

impl HttpBuilders {
    pub(crate) fn new(limits: &ConnectionLimits) -> HttpBuilders {
        let mut http1 = http1::Builder::new();
        http1
            .timer(TokioTimer::new())
            .header_read_timeout(limits.head)
            .max_headers(MAX_HEADERS)
            .max_header_size(MAX_HEADER_BYTES);

        let mut http2 = http2::Builder::new(TokioExecutor::new());
        http2
            .timer(TokioTimer::new())
            .max_concurrent_streams(MAX_STREAMS)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_header_list_size(MAX_HEADER_BYTES as u32)
            .max_pending_accept_reset_streams(MAX_PENDING_RESETS)
            .max_local_error_reset_streams(MAX_ERROR_RESETS)
            .keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT);

        let mut node_http2 = http2.clone();
        node_http2.initial_connection_window_size(NODE_CONNECTION_WINDOW);
        HttpBuilders {
            http1,
            http2,
            node_http2,
        }
    }

    fn http2(&self, peer: &ConnectionIdentity) -> &http2::Builder<TokioExecutor> {
        let is_node = peer
            .caller()
            .is_some_and(|caller| caller.user.node().is_some());
        if is_node {
            &self.node_http2
        } else {
            &self.http2
        }
    }
}

/// Accepts connections until the server stops.
pub(crate) async fn accept(acceptor: Arc<ConnectionAcceptor>, listener: TcpListener) {
    let permits = Arc::new(Semaphore::new(acceptor.state.limits.connections));
    let state = acceptor.state.clone();
    let mut closing = std::pin::pin!(state.wait_for_shutdown_delay());
    let mut warning = LimitWarning::default();

    loop {
        if warning.is_due(&permits, Instant::now()) {
            let limit = state.limits.connections;
            tracing::warn!(
                limit,
                "too many open connections: new clients must wait; add memory or servers"
            );
        }

        let accepted = tokio::select! {
            () = &mut closing => break,
            accepted = async {
                let permit = permits.clone().acquire_owned().await;
                (permit, listener.accept().await)
            } => accepted,
        };
        match accepted {
            (Ok(permit), Ok((stream, _))) => acceptor.clone().spawn(stream, permit),
            // The semaphore is never closed.
            (Err(_), _) => return,
            (_, Err(error)) => {
                // Out of file descriptors or memory: wait until other connections are closed.
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }

    drain_accept_queue(&acceptor, listener, &permits);
}

/// Serves the connections that are still in the kernel's accept queue, because closing the listener
/// would reset them.
fn drain_accept_queue(
    acceptor: &Arc<ConnectionAcceptor>,
    listener: TcpListener,
    permits: &Arc<Semaphore>,
) {
    // Bypass tokio, which may not have noticed these connections yet.
    let listener = match listener.into_std() {
        Ok(listener) => listener,
        Err(error) => {
            tracing::debug!(%error, "cannot accept the queued connections; resetting them");
            return;
        }
    };

    // The listener does not block, so `accept` fails once the queue is empty.
    while let Ok((stream, _)) = listener.accept()
        && let Ok(permit) = permits.clone().try_acquire_owned()
    {
        match stream
            .set_nonblocking(true)
            .and_then(|()| TcpStream::from_std(stream))
        {
            Ok(stream) => acceptor.clone().spawn(stream, permit),
            Err(error) => tracing::warn!(%error, "cannot serve accepted connection"),
        }
    }
}

// === impl LimitWarning ===

impl LimitWarning {
    /// Returns `true` if the caller must log the warning now, and then starts the next interval.
    fn is_due(&mut self, permits: &Semaphore, now: Instant) -> bool {
        if permits.available_permits() > 0 {
            return false;
        }
        if let Some(logged_at) = self.logged_at
            && now - logged_at <= WARNING_INTERVAL
        {
            return false;
        }

        self.logged_at = Some(now);
        true
    }
}

// === impl ConnectionAcceptor ===

impl ConnectionAcceptor {
    /// Serves a connection in its own task. `permit` is released when the connection ends.
    fn spawn(self: Arc<Self>, stream: TcpStream, permit: OwnedSemaphorePermit) {
        let tasks = self.state.tasks.clone();
        // Register before spawning, so that the list is in the order of arrival.
        let unauthenticated = self.unauthenticated.add();
        tasks.spawn(async move {
            let _permit = permit;
            self.serve(stream, unauthenticated).await;
        });
    }

    async fn serve(&self, stream: TcpStream, unauthenticated: UnauthenticatedConnection) {
        // Responses are written as a whole, so Nagle's algorithm would only delay them.
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(%error, "cannot set TCP_NODELAY; responses may be delayed");
        }

        // One timeout for the handshake, the request and the response, so that together they cannot
        // delay the shutdown.
        let mut drain_timeout = std::pin::pin!(self.state.drain_timeout());
        let generation = self.tls.generation();

        // A task occupies the memory of its largest future until it ends, so box the large futures.
        let handshake = Box::pin(self.tls.acceptor().accept(stream).map_ok(Box::new));
        let handshake = tokio::time::timeout(self.state.limits.handshake, handshake);
        let stream = tokio::select! {
            () = &mut drain_timeout => return,
            () = unauthenticated.evicted() => return,
            handshake = handshake => match handshake {
                Ok(Ok(stream)) => stream,
                Ok(Err(error)) => {
                    self.state.metrics.handshake_errors.inc();
                    tracing::debug!(%error, "TLS handshake failed");
                    return;
                }
                Err(_) => {
                    self.state.metrics.handshake_errors.inc();
                    tracing::debug!("TLS handshake timed out");
                    return;
                }
            },
        };

        self.state.metrics.connections.inc();
        let evicted = unauthenticated.evicted();
        tokio::select! {
            () = self.serve_tls(stream, generation, unauthenticated, drain_timeout) => {}
            () = evicted => {
                tracing::debug!("closed the oldest unauthenticated connection (limit reached)");
            }
        }
        self.state.metrics.connections.dec();
    }

    /// Returns the identity of a connection with these verified certificates, or `None` if the
    /// connection must be closed. `generation` is [`tls::TlsConfig::generation`] from before the
    /// handshake.
    ///
    /// Dropping `unauthenticated` marks the connection as authenticated.
    fn identify(
        &self,
        certificates: &[CertificateDer<'_>],
        generation: u64,
        unauthenticated: UnauthenticatedConnection,
    ) -> Option<ConnectionIdentity> {
        let Some(certificate) = certificates.first() else {
            return Some(ConnectionIdentity::Unknown(unauthenticated));
        };
        let (Some(user), Some(key)) = (
            tls::certificate_user(certificate),
            certified_key(certificate),
        ) else {
            tracing::debug!("client certificate names no valid user; ignoring it");
            return Some(ConnectionIdentity::Unknown(unauthenticated));
        };

        // Check the validity period here, because resuming a TLS session skips the verification.
        if !tls::is_joined_node(&user) && !key.is_valid_at(Timestamp::now()) {
            return None;
        }

        let key = Arc::new(key);
        let chain = ClientChain::new(certificates, generation);
        let kind = CredentialKind::Certificate {
            chain,
            key: key.clone(),
            member: peer_tls::member(&user),
        };
        let mut caller = self.state.caller(user).with_credential(kind);
        if caller.user.node().is_some() {
            caller.node_certificate = Some(key.clone());
        }

        // A revoked client may still connect, so that the responses can tell it the reason. Also,
        // the credential may be valid after all, because this server's state can be stale.
        if let Err(revocation) = self.state.check_client_certificate(&caller) {
            if revocation == Revocation::Invalid {
                return None;
            }
            caller.tolerated_revocation = Some(revocation);
            return Some(ConnectionIdentity::Restricted(caller, unauthenticated));
        }

        // Record that a node uses its new key. Do not wait for the commit, because the connection
        // must also work without a quorum. After a failure, the next connection tries again.
        let snapshot = self.state.store.snapshot();
        if let Some(txn) = node_keys::record_use(&snapshot, &caller.user, &key.key) {
            let store = self.state.store.clone();
            let user = caller.user.name.clone();
            tokio::spawn(async move {
                if let Err(error) = store.commit(txn).await {
                    tracing::debug!(%error, user, "cannot record the use of a key, will retry");
                }
            });
        }
        Some(ConnectionIdentity::Known(caller))
    }

    /// Serves the connection of a node's WireGuard process.
    async fn serve_relay(&self, stream: TlsStream<TcpStream>, peer: ConnectionIdentity) {
        let user = match peer {
            ConnectionIdentity::Known(caller) => caller.user,
            // Renewing an expired certificate needs a quorum, and the quorum may need the relay.
            // If the node's name is no longer bound to this host, the relay itself refuses the
            // host and tells it so.
            ConnectionIdentity::Restricted(caller, unauthenticated)
                if caller.tolerated_revocation
                    != Some(Revocation::NodeOutOfDate(NodeAccess::Denied)) =>
            {
                drop(unauthenticated);
                caller.user
            }
            ConnectionIdentity::Restricted(..) | ConnectionIdentity::Unknown(_) => return,
        };

        let serving = relay::serve(&self.state.relay, &user, stream);
        if let Some(Err(error)) = self.state.stop.run_until_cancelled(serving).await {
            tracing::debug!(user = user.name, %error, "relay connection closed");
        }
    }

    /// Serves HTTP, or passes the stream to the store or the relay, until the client certificate is
    /// revoked.
    async fn serve_tls(
        &self,
        stream: Box<TlsStream<TcpStream>>,
        generation: u64,
        unauthenticated: UnauthenticatedConnection,
        drain_timeout: Pin<&mut (impl Future<Output = ()> + Send)>,
    ) {
        let (_, tls) = stream.get_ref();
        let is_peer_stream = tls.alpn_protocol() == Some(PEER_PROTOCOL);
        let is_relay = tls.alpn_protocol() == Some(overlay::protocol::ALPN);
        let certificates = tls.peer_certificates().unwrap_or_default();

        let origin = match certificates.first() {
            Some(certificate) => other_clusters::origin(&self.state.ca, certificate),
            None => Origin::Own,
        };
        if origin != Origin::Own && (is_relay || is_peer_stream) {
            tracing::debug!("closed the connection of a host of another cluster with the same CA");
            return;
        }
        let Some(peer) = self.identify(certificates, generation, unauthenticated) else {
            tracing::debug!("closed a TLS session: the client certificate is no longer valid");
            return;
        };

        let session = peer
            .caller()
            .and_then(|caller| self.state.open_session(caller, None));
        let revoked = sessions::revoked(session.clone());
        // The timeout starts with the revocation. For a server that was already removed, it starts
        // now, which leaves that server just enough time to learn of its removal.
        let is_removed_server =
            is_peer_stream && matches!(peer, ConnectionIdentity::Restricted(..));
        let revocation_deadline = Box::pin(async move {
            if !is_removed_server {
                revoked.await;
            }
            tokio::time::sleep(REVOKED_TIMEOUT).await;
        });

        if is_peer_stream {
            match member_id(&peer) {
                Some(member) => {
                    self.state
                        .store
                        .accept_peer(member, (*stream).into(), revocation_deadline)
                }
                None => tracing::debug!("rejected peer stream: the client is not a member"),
            }
            return;
        }

        let serving: BoxFuture<'_, ()> = if is_relay {
            Box::pin(self.serve_relay(*stream, peer))
        } else {
            Box::pin(self.serve_http(stream, peer, origin, session, drain_timeout))
        };
        tokio::select! {
            () = serving => {}
            () = revocation_deadline => {
                tracing::debug!("closed connection: the client certificate was revoked");
            }
        }
    }

    /// Serves HTTP. A stopping server closes the connection when `drain_timeout` completes.
    async fn serve_http(
        &self,
        stream: Box<TlsStream<TcpStream>>,
        peer: ConnectionIdentity,
        origin: Origin,
        session: Option<Session>,
        drain_timeout: Pin<&mut impl Future<Output = ()>>,
    ) {
        let (socket, tls) = stream.get_ref();
        let is_http2 = tls.alpn_protocol() == Some(b"h2");

        // Only the audit log needs the client's address.
        let mut address = None;
        if self.state.audit_log.is_some() {
            match socket.peer_addr() {
                Ok(remote) => address = Some(PeerAddress(remote.ip().to_canonical())),
                Err(error) => tracing::debug!(%error, "cannot get the client address for auditing"),
            }
        }

        let state = self.state.clone();
        let peer = Arc::new(peer);
        let http2 = self.protocols.http2(&peer);
        let refused = Arc::new(Notify::new());
        let on_refusal = refused.clone();
        let service = service_fn(move |mut request: Request<Incoming>| {
            if let Some(address) = address {
                request.extensions_mut().insert(address);
            }
            let state = state.clone();
            let peer = peer.clone();
            let on_refusal = on_refusal.clone();
            // With HTTP/2, hyper would send a body even in the response to a HEAD request.
            let omits_body = is_http2 && request.method() == Method::HEAD;

            // Box the future, because it is several kilobytes large and hyper moves it repeatedly.
            Box::pin(async move {
                let mut response = route(&state, &peer, origin, request).await;
                if omits_body {
                    *response.body_mut() = ServerBody::empty();
                }

                // A client behind a Service needs a new connection to reach another server.
                if response.headers().contains_key(REFUSAL_HEADER) {
                    if is_http2 {
                        on_refusal.notify_one();
                    } else {
                        let close = HeaderValue::from_static("close");
                        response.headers_mut().insert(header::CONNECTION, close);
                    }
                }
                Ok::<_, Infallible>(response)
            })
        });
        let io = TokioIo::new(stream);

        // A client that connects during the shutdown is about to send a request: serve one request
        // before closing.
        let is_stopping = self.state.stop.is_cancelled();
        // Also close after a revocation, so that the client reconnects with its new certificate.
        let closing = rare_event::wait(Box::pin(async {
            tokio::select! {
                () = self.state.wait_for_shutdown_delay() => {}
                () = sessions::revoked(session) => {}
                () = refused.notified() => {}
            }
        }));

        // `biased`: read data that has already arrived before closing the connection. Otherwise the
        // client could not tell whether its request had an effect.
        let result = if is_http2 {
            let mut connection = Box::pin(http2.serve_connection(io, service));
            tokio::select! {
                biased;
                result = connection.as_mut() => result,
                () = closing => {
                    connection.as_mut().graceful_shutdown();
                    serve_or_time_out(drain_timeout, connection).await
                }
            }
        } else {
            let mut http1 = self.protocols.http1.clone();
            http1.keep_alive(!is_stopping);
            let mut connection = Box::pin(http1.serve_connection(io, service).with_upgrades());
            tokio::select! {
                biased;
                result = connection.as_mut() => result,
                () = closing => {
                    if !is_stopping {
                        connection.as_mut().graceful_shutdown();
                    }
                    serve_or_time_out(drain_timeout, connection).await
                }
            }
        };

        if let Err(error) = result {
            tracing::debug!(%error, "connection closed with an error");
        }
    }
}

/// Serves a connection until it ends or the drain timeout is over.
async fn serve_or_time_out<E>(
    drain_timeout: Pin<&mut impl Future<Output = ()>>,
    connection: impl Future<Output = Result<(), E>>,
) -> Result<(), E> {
    tokio::select! {
        result = connection => result,
        () = drain_timeout => {
            tracing::debug!("closed connection: shutdown timeout");
            Ok(())
        }
    }
}

/// Returns the member of the store that the client certificate identifies.
fn member_id(peer: &ConnectionIdentity) -> Option<CallerId> {
    peer_tls::member(&peer.caller()?.user)
}

/// Routes gRPC requests of other servers to the store, other gRPC requests to the tunnel, and the
/// rest to the API.
async fn route(
    state: &Arc<ServerState>,
    peer: &ConnectionIdentity,
    origin: Origin,
    mut request: Request<Incoming>,
) -> Response<ServerBody> {
    if let Some(response) = other_clusters::intercept_request(state, origin, request.uri().path()) {
        return response;
    }

    let is_grpc = request.version() == Version::HTTP_2
        && request
            .headers()
            .get(header::CONTENT_TYPE)
            .is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"));
    if !is_grpc {
        return state.handle(request, peer).await;
    }

    let credential_check = peer
        .caller()
        .map(|caller| state.check_client_certificate(caller));
    let mut session = None;
    let result = if request.uri().path().starts_with(PEER_PATH) {
        // The store refuses a removed member itself, with the error by which that member learns of
        // its removal.
        if let Some(member) = member_id(peer)
            && matches!(
                credential_check,
                Some(Ok(()) | Err(Revocation::ServerRemoved))
            )
        {
            request.extensions_mut().insert(member);
        }
        state.store.peer_service().call(request).await
    } else {
        // The tunnel refuses requests without a user. That includes a node that has just joined and
        // is not known here yet; its agent then retries.
        if let Some(caller) = peer.caller()
            && credential_check == Some(Ok(()))
            && caller.user.node().is_some()
        {
            // Any revocation ends a tunnel, even if the connection tolerates it.
            let node = AuthenticatedUser {
                tolerated_revocation: None,
                ..caller.clone()
            };
            session = state.open_session(&node, None);
            request.extensions_mut().insert(caller.user.clone());
        }
        let service = tunnel::TunnelService {
            tunnels: state.tunnels.clone(),
            heartbeats: state.heartbeats.clone(),
        };
        TunnelServer::new(service).call(request).await
    };

    let Ok(response) = result;
    response.map(|body| {
        let body = ServerBody::stream(body.map_err(BodyError::from));
        sessions::end_on_revocation(session, body, BodyEnd::Error)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_of_a_connection_is_small() {
        fn future_size<'a, F>(
            _: fn(&'a ConnectionAcceptor, TcpStream, UnauthenticatedConnection) -> F,
        ) -> usize {
            size_of::<F>()
        }
        let size = future_size(ConnectionAcceptor::serve);
        assert!(size < 2048, "{size} bytes");
    }

    #[test]
    fn full_listener_warns_once_a_minute() {
        let start = Instant::now();
        let mut warning = LimitWarning::default();
        let due = [(1, 0), (0, 1), (0, 50), (0, 62), (1, 200)].map(|(free, second)| {
            warning.is_due(&Semaphore::new(free), start + Duration::from_secs(second))
        });
        assert_eq!(due, [false, true, false, true, false]);
    }
}
