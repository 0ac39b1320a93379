//! Server side of the tunnels to the node agents, similar to Kubernetes' Konnectivity.
//!
//! The server never connects to a node, so nodes can be behind NAT. Instead, each agent keeps a
//! `Register` call open, which is its *listener*. A *session* is one exchange with an agent, such
//! as a log, a command or a TCP connection. It is opened in three steps:
//!
//! 1. The server sends a request with a new session ID through the listener.
//! 2. The agent starts a `Session` call with that ID.
//! 3. The agent prepares the target, and sends a `Ready` or an `Error` frame.
//!
//! The client certificate identifies the node, so no agent can take over another node's session.

use std::{
    collections::HashMap,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use apiserver_core::User;
use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use http::StatusCode;
use parking_lot::Mutex;
use proto::tunnel::{
    Frame, Heartbeat, HeartbeatAck, NodeHeartbeat, SessionRequest, frame, session_request,
    tunnel_server,
};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use crate::heartbeats::NodeHeartbeats;

mod session_io;

/// How long an agent has to open a requested session.
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an agent has to prepare the target of a session, such as a connection or a process.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of frames per session that wait for the agent.
const SESSION_BUFFER: usize = 16;
/// Maximum number of session requests that wait for one agent.
const REQUEST_BUFFER: usize = 64;
/// Maximum payload of a frame.
const MAX_FRAME_BYTES: usize = 32 * 1024;
/// Metadata key of the session id.
const SESSION_KEY: &str = "orlop-session";

/// Connected node agents, and sessions that wait for their agent.
pub struct TunnelRegistry {
    state: Mutex<RegistryState>,
    next_id: AtomicU64,
    stop: CancellationToken,
}

#[derive(Default)]
struct RegistryState {
    /// Listeners by node, the newest last.
    listeners: HashMap<Arc<str>, Vec<AgentListener>>,
    /// Sessions that were requested, but that the agent has not opened yet, by session ID.
    pending: HashMap<u64, PendingSession>,
}

struct AgentListener {
    id: u64,
    requests: mpsc::Sender<Result<SessionRequest, Status>>,
}

struct PendingSession {
    node: Arc<str>,
    reply: oneshot::Sender<TunnelSession>,
}

/// Open session with an agent.
#[derive(Debug)]
pub struct TunnelSession {
    incoming: Streaming<Frame>,
    outgoing: mpsc::Sender<Result<Frame, Status>>,
}

/// Sending half of a session. Dropping it ends that direction.
#[derive(Clone, Debug)]
pub struct SessionSender(mpsc::Sender<Result<Frame, Status>>);

/// Receiving half of a session.
#[derive(Debug)]
pub struct SessionReceiver(Streaming<Frame>);

/// The agent has closed the session.
#[derive(Debug, thiserror::Error)]
#[error("session closed by the node agent")]
pub struct SessionClosed;

/// Error while opening a session.
#[derive(Debug, thiserror::Error)]
pub enum SessionOpenError {
    /// No agent of the node is connected.
    #[error("error dialing backend: no tunnel to node {node:?}")]
    NoTunnel {
        /// Name of the node.
        node: String,
    },
    /// The agent did not respond in time.
    #[error("error dialing backend: node {node:?} did not respond within {} s", after.as_secs())]
    Timeout {
        /// Name of the node.
        node: String,
        /// Timeout that was exceeded.
        after: Duration,
    },
    /// The agent disconnected while the session was being opened.
    #[error("error dialing backend: the tunnel to node {node:?} was closed")]
    Closed {
        /// Name of the node.
        node: String,
    },
    /// The agent rejected the session.
    #[error("{message}")]
    Refused {
        /// HTTP status for the client.
        code: u16,
        /// Reason for the client.
        message: String,
    },
}

/// gRPC service for node agents, on the TLS port.
#[derive(Clone)]
pub(crate) struct TunnelService {
    pub(crate) tunnels: Arc<TunnelRegistry>,
    pub(crate) heartbeats: Arc<NodeHeartbeats>,
}

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

// === impl TunnelRegistry ===

impl TunnelRegistry {
    pub(crate) fn new(stop: CancellationToken) -> TunnelRegistry {
        TunnelRegistry {
            state: Mutex::default(),
            next_id: AtomicU64::new(1),
            stop,
        }
    }

    /// Whether an agent of the node is connected.
    pub fn is_connected(&self, node: &str) -> bool {
        self.state.lock().listeners.contains_key(node)
    }

    /// Returns the nodes whose agents are connected.
    pub(crate) fn connected_nodes(&self) -> Vec<String> {
        self.state
            .lock()
            .listeners
            .keys()
            .map(|node| node.to_string())
            .collect()
    }

    /// Opens a session with the agent of `node`, and waits until the target is ready.
    ///
    /// # Errors
    ///
    /// Fails if the agent is not connected, disconnects, does not respond in time, or rejects the
    /// request.
    pub async fn open(
        &self,
        node: &str,
        request: session_request::Request,
    ) -> Result<TunnelSession, SessionOpenError> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (reply, opened) = oneshot::channel();

        // Register the session before the agent is asked, so that its connection finds it.
        let Some(requests) = self.add_pending(id, node, reply) else {
            return Err(SessionOpenError::NoTunnel { node: node.into() });
        };
        let _guard = PendingGuard { registry: self, id };

        // Ask the agent to connect, and wait until it has.
        let dial = async {
            let closed = || SessionOpenError::Closed { node: node.into() };
            requests
                .send(Ok(SessionRequest {
                    session: id,
                    request: Some(request),
                }))
                .await
                .map_err(|_| closed())?;
            opened.await.map_err(|_| closed())
        };
        let mut session = tokio::time::timeout(DIAL_TIMEOUT, dial)
            .await
            .map_err(|_| SessionOpenError::Timeout {
                node: node.into(),
                after: DIAL_TIMEOUT,
            })??;

        tokio::time::timeout(READY_TIMEOUT, session.wait_until_ready(node))
            .await
            .map_err(|_| SessionOpenError::Timeout {
                node: node.into(),
                after: READY_TIMEOUT,
            })??;
        Ok(session)
    }

    /// Records a pending session, and returns the request channel of the node's newest listener.
    /// Returns `None` if the node has no listener.
    fn add_pending(
        &self,
        id: u64,
        node: &str,
        reply: oneshot::Sender<TunnelSession>,
    ) -> Option<mpsc::Sender<Result<SessionRequest, Status>>> {
        let mut state = self.state.lock();
        let (node, listeners) = state.listeners.get_key_value(node)?;
        let requests = listeners.last()?.requests.clone();

        let session = PendingSession {
            node: node.clone(),
            reply,
        };
        state.pending.insert(id, session);
        Some(requests)
    }

    fn add_listener(
        self: &Arc<Self>,
        node: Arc<str>,
    ) -> (
        ListenerGuard,
        mpsc::Receiver<Result<SessionRequest, Status>>,
    ) {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (requests, receiver) = mpsc::channel(REQUEST_BUFFER);
        self.state
            .lock()
            .listeners
            .entry(node.clone())
            .or_default()
            .push(AgentListener { id, requests });
        tracing::info!(target: "orlop::membership", node = &*node, "node agent connected");

        let guard = ListenerGuard {
            registry: self.clone(),
            node,
            id,
        };
        (guard, receiver)
    }

    /// Removes a pending session. Returns `None` if it does not exist or belongs to another node.
    fn take_pending(&self, id: u64, node: &str) -> Option<PendingSession> {
        let mut state = self.state.lock();
        if &*state.pending.get(&id)?.node != node {
            return None;
        }
        state.pending.remove(&id)
    }
}

/// Removes a pending session when its caller stops waiting.
struct PendingGuard<'a> {
    registry: &'a TunnelRegistry,
    id: u64,
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.registry.state.lock().pending.remove(&self.id);
    }
}

/// Removes a listener when its agent disconnects.
struct ListenerGuard {
    registry: Arc<TunnelRegistry>,
    node: Arc<str>,
    id: u64,
}

impl Drop for ListenerGuard {
    fn drop(&mut self) {
        let mut state = self.registry.state.lock();
        if let Some(listeners) = state.listeners.get_mut(&self.node) {
            listeners.retain(|listener| listener.id != self.id);
            if listeners.is_empty() {
                state.listeners.remove(&self.node);
            }
        }
        drop(state);

        tracing::info!(target: "orlop::membership", node = &*self.node, "node agent disconnected");
    }
}

// === impl TunnelSession ===

impl TunnelSession {
    /// Splits the session into its two directions.
    pub fn split(self) -> (SessionSender, SessionReceiver) {
        (SessionSender(self.outgoing), SessionReceiver(self.incoming))
    }

    /// Waits for the agent's first frame, which says whether the target is ready.
    async fn wait_until_ready(&mut self, node: &str) -> Result<(), SessionOpenError> {
        let Ok(Some(message)) = self.incoming.message().await else {
            return Err(SessionOpenError::Closed { node: node.into() });
        };

        match message.frame {
            Some(frame::Frame::Ready(_)) => Ok(()),
            Some(frame::Frame::Error(failure)) => Err(SessionOpenError::Refused {
                code: u16::try_from(failure.code)
                    .unwrap_or(StatusCode::INTERNAL_SERVER_ERROR.as_u16()),
                message: failure.message,
            }),
            _ => Err(SessionOpenError::Refused {
                code: StatusCode::BAD_GATEWAY.as_u16(),
                message: format!(
                    "error dialing backend: node {node:?} sent output before it was ready"
                ),
            }),
        }
    }
}

// === impl SessionSender ===

impl SessionSender {
    /// Sends a frame. Waits if the agent is too slow.
    ///
    /// # Errors
    ///
    /// Fails if the agent has closed the session.
    pub async fn send(&self, frame: frame::Frame) -> Result<(), SessionClosed> {
        self.0
            .send(Ok(Frame { frame: Some(frame) }))
            .await
            .map_err(|_| SessionClosed)
    }

    /// Sends bytes of any length. `frame` wraps each chunk in a frame.
    ///
    /// # Errors
    ///
    /// Fails if the agent has closed the session. Some chunks may have been sent.
    pub async fn send_all(
        &self,
        mut bytes: Bytes,
        frame: impl Fn(Vec<u8>) -> frame::Frame,
    ) -> Result<(), SessionClosed> {
        while !bytes.is_empty() {
            let chunk = bytes.split_to(bytes.len().min(MAX_FRAME_BYTES));
            self.send(frame(chunk.into())).await?;
        }
        Ok(())
    }
}

// === impl SessionReceiver ===

impl SessionReceiver {
    /// Returns the next frame; `None` if the agent has ended the session normally.
    ///
    /// # Errors
    ///
    /// Fails if the agent aborts the session, or the connection to the agent is lost.
    pub async fn next(&mut self) -> Result<Option<frame::Frame>, SessionClosed> {
        loop {
            match self.0.message().await {
                Ok(Some(Frame { frame: Some(frame) })) => return Ok(Some(frame)),
                // Skip frames of a type that this version does not know.
                Ok(Some(Frame { frame: None })) => {}
                Ok(None) => return Ok(None),
                Err(error) => {
                    tracing::debug!(%error, "tunnel session failed; closing it");
                    return Err(SessionClosed);
                }
            }
        }
    }
}

// === impl SessionOpenError ===

impl SessionOpenError {
    /// HTTP status for the client.
    pub fn code(&self) -> u16 {
        match self {
            SessionOpenError::NoTunnel { .. } | SessionOpenError::Closed { .. } => 502,
            SessionOpenError::Timeout { .. } => 504,
            SessionOpenError::Refused { code, .. } if (400..600).contains(code) => *code,
            SessionOpenError::Refused { .. } => 500,
        }
    }
}

// === impl TunnelService ===

#[tonic::async_trait]
impl tunnel_server::Tunnel for TunnelService {
    type RegisterStream = ResponseStream<SessionRequest>;
    type SessionStream = ResponseStream<Frame>;
    type HeartbeatsStream = ResponseStream<HeartbeatAck>;

    async fn register(
        &self,
        request: Request<Streaming<Heartbeat>>,
    ) -> Result<Response<Self::RegisterStream>, Status> {
        let node = Arc::<str>::from(authenticated_node(&request)?);
        check_version(&request)?;

        let mut heartbeats = request.into_inner();
        let heartbeat = heartbeats
            .message()
            .await?
            .ok_or_else(|| Status::invalid_argument("missing heartbeat with the node name"))?;
        if heartbeat.node != *node {
            return Err(Status::permission_denied(format!(
                "the client certificate is for node {node:?}, not for node {:?}",
                heartbeat.node
            )));
        }

        let stop = self.tunnels.stop.clone();
        let (listener, mut requests) = self.tunnels.add_listener(node);
        let (responses, stream) = mpsc::channel(REQUEST_BUFFER);

        // Forward requests for sessions until either side ends the stream.
        tokio::spawn(async move {
            // The task owns the guard, so the listener is removed when the task ends.
            let listener = listener;
            let node = &*listener.node;
            loop {
                tokio::select! {
                    () = stop.cancelled() => return,
                    heartbeat = heartbeats.message() => match heartbeat {
                        Ok(Some(_)) => {}
                        Ok(None) => return,
                        Err(error) => {
                            tracing::debug!(%error, node, "tunnel failed; closing it");
                            return;
                        }
                    },
                    request = requests.recv() => {
                        let Some(request) = request else { return };
                        // An error means that the agent has disconnected.
                        if responses.send(request).await.is_err() {
                            return;
                        }
                    }
                }
            }
        });
        Ok(Response::new(Box::pin(receiver_stream(stream))))
    }

    async fn session(
        &self,
        request: Request<Streaming<Frame>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let node = authenticated_node(&request)?;
        let id = request
            .metadata()
            .get(SESSION_KEY)
            .and_then(|value| value.to_str().ok()?.parse::<u64>().ok())
            .ok_or_else(|| Status::invalid_argument("missing or invalid orlop-session metadata"))?;

        let pending = self.tunnels.take_pending(id, node).ok_or_else(|| {
            Status::not_found(format!("no pending session {id} for node {node:?}"))
        })?;

        let (outgoing, stream) = mpsc::channel(SESSION_BUFFER);
        let session = TunnelSession {
            incoming: request.into_inner(),
            outgoing,
        };
        pending
            .reply
            .send(session)
            .map_err(|_| Status::cancelled("session was cancelled"))?;
        Ok(Response::new(Box::pin(receiver_stream(stream))))
    }

    async fn heartbeats(
        &self,
        request: Request<Streaming<NodeHeartbeat>>,
    ) -> Result<Response<Self::HeartbeatsStream>, Status> {
        let user = request
            .extensions()
            .get::<Arc<User>>()
            .cloned()
            .ok_or_else(not_a_node)?;
        let heartbeats = self.heartbeats.clone();

        let acks = request
            .into_inner()
            .map(move |heartbeat| heartbeats.record(&user, heartbeat?).ok_or_else(not_a_node));
        let acks = acks.take_until(self.tunnels.stop.clone().cancelled_owned());
        Ok(Response::new(Box::pin(acks)))
    }
}

fn not_a_node() -> Status {
    Status::permission_denied("a node's client certificate is required")
}

/// Returns the node that the client certificate of a request identifies. The connection sets the
/// user, never a header.
fn authenticated_node<T>(request: &Request<T>) -> Result<&str, Status> {
    request
        .extensions()
        .get::<Arc<User>>()
        .and_then(|user| user.node())
        .ok_or_else(not_a_node)
}

fn receiver_stream<T>(mut receiver: mpsc::Receiver<T>) -> impl Stream<Item = T> {
    futures::stream::poll_fn(move |context| receiver.poll_recv(context))
}

/// Refuses an agent whose version does not work with this server. An agent that states no version
/// counts as version 0.
fn check_version<T>(request: &Request<T>) -> Result<(), Status> {
    let protocol = request
        .metadata()
        .get(version::METADATA_KEY)
        .and_then(|value| value.to_str().ok()?.parse().ok());
    version::check_peer(protocol.unwrap_or_default())
        .map_err(|error| Status::failed_precondition(error.to_string()))
}
