//! Agent's side of the tunnel: connects to the servers, accepts sessions and serves them.
//!
//! A *tunnel* is a gRPC connection that the agent opens to a server, so that the server needs no
//! route to the node. When a client asks for logs, a command or a connection, the server sends a
//! request through the tunnel. The agent answers by opening a *session*: a stream of frames in both
//! directions, in which it first reports that it is ready, or an error.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use api_typed::object::Object as _;
use cri::{ContainerId, ContainerState, ExecRequest, RuntimeError, SandboxId};
use futures::StreamExt as _;
use http::StatusCode;
use k8s_openapi::api::core::v1::Pod;
use nodeagent_core::pod;
use proto::tunnel::{
    Frame, Heartbeat, SessionError, SessionRequest, frame, session_request,
    tunnel_client::TunnelClient,
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::Request;
use tonic::transport::Channel;

use crate::build_pod::RunningBuildPod;
use crate::config::{ImageServices, TunnelConfig};
use crate::pod_manager::PodManager;
use crate::pod_worker::PodHandle;
use crate::server_connector::{KEEP_ALIVE_INTERVAL, ServerConnector, for_each_server};
use crate::{netns_tcp, server};

mod exec;
mod external;
mod logs;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Size of the buffer for reading connections, in bytes.
const CHUNK_BYTES: usize = 32 * 1024;
/// Size of the buffer of a connection for blobs or a build, in bytes.
const IMAGE_BUFFER_BYTES: usize = 256 * 1024;
/// Maximum time to wait until the server closes its side of a session.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

type Frames = mpsc::Sender<Frame>;

/// Error of a session: HTTP status code and message.
struct HttpError(StatusCode, String);

// === Connection ===

/// Maintains a tunnel to each server until the task is dropped.
pub(crate) async fn maintain_tunnels(
    servers: watch::Receiver<Vec<TunnelConfig>>,
    manager: Arc<PodManager>,
) {
    for_each_server(servers, move |server| {
        maintain_tunnel(server, manager.clone())
    })
    .await;
}

/// Maintains the tunnel to one server until the task is dropped.
async fn maintain_tunnel(config: TunnelConfig, manager: Arc<PodManager>) {
    let server = config.address.clone();
    let mut connector = ServerConnector::new(config);

    loop {
        match connector.connect().await {
            Ok(channel) => {
                if let Err(status) = accept_sessions(channel, &manager).await {
                    if status.code() == tonic::Code::FailedPrecondition {
                        tracing::warn!(
                            server,
                            "the server refuses the tunnel: {}",
                            status.message()
                        );
                    } else {
                        tracing::debug!(server, %status, "the tunnel was closed, will reconnect");
                    }
                }
            }
            Err(error) => tracing::debug!(server, %error, "cannot open a tunnel, will retry"),
        }

        connector.back_off().await;
    }
}

async fn accept_sessions(channel: Channel, manager: &Arc<PodManager>) -> Result<(), tonic::Status> {
    let node = manager.node.config.node_name.clone();
    let mut acks = manager.node.acks.subscribe();
    acks.mark_changed();

    // A keep-alive is also sent when the acknowledgements of heartbeats change. A server that has
    // rebooted answers it with a reset, which ends the half-open connection.
    let heartbeats = futures::stream::unfold((node, acks), |(node, mut acks)| async move {
        let change = tokio::time::timeout(KEEP_ALIVE_INTERVAL, acks.changed()).await;
        let has_stopped = matches!(change, Ok(Err(_)));
        if has_stopped {
            return None;
        }
        Some((Heartbeat { node: node.clone() }, (node, acks)))
    });

    // The connection outlives this task. End the keep-alives when this function returns, or the
    // server would go on using the tunnel.
    let closed = CancellationToken::new();
    let _close = closed.clone().drop_guard();

    let mut client = TunnelClient::new(channel);
    let mut request = Request::new(heartbeats.take_until(closed.cancelled_owned()));
    request
        .metadata_mut()
        .insert(version::METADATA_KEY, version::own().protocol.into());
    let mut session_requests = client.register(request).await?.into_inner();

    while let Some(session_request) = session_requests.message().await? {
        let client = client.clone();
        let manager = manager.clone();
        tokio::spawn(async move {
            if let Err(status) = serve_session(client, session_request, manager).await {
                tracing::debug!(%status, "a session failed");
            }
        });
    }
    Ok(())
}

async fn serve_session(
    mut client: TunnelClient<Channel>,
    session_request: SessionRequest,
    manager: Arc<PodManager>,
) -> Result<(), tonic::Status> {
    let (frames, mut out) = mpsc::channel(16);
    let mut request = Request::new(futures::stream::poll_fn(move |cx| out.poll_recv(cx)));
    request
        .metadata_mut()
        .insert("orlop-session", session_request.session.into());
    let mut incoming = client.session(request).await?.into_inner();

    let (inbound, frames_in) = mpsc::channel(16);
    // Read the stream to its end, even if its frames are not needed any more: dropping it earlier
    // resets the stream and loses sent frames.
    let relay = tokio::spawn(async move {
        loop {
            match incoming.message().await {
                Ok(Some(frame)) => {
                    // Sending fails when the request is finished.
                    let _ = inbound.send(frame).await;
                }
                Ok(None) => break,
                Err(status) => {
                    tracing::debug!(%status, "cannot read from a session; closing it");
                    break;
                }
            }
        }
    });

    let result = if manager.node.config.has_external_kubelet {
        external::serve_request(session_request.request, frames_in, &frames, &manager).await
    } else {
        serve_request(session_request.request, frames_in, &frames, &manager).await
    };
    if let Err(HttpError(status, message)) = result {
        let code = status.as_u16().into();
        send(&frames, frame::Frame::Error(SessionError { code, message })).await;
    }

    drop(frames);
    if tokio::time::timeout(CLOSE_TIMEOUT, relay).await.is_err() {
        tracing::debug!("the server did not close a session in time");
    }
    Ok(())
}

/// Sends a frame to the server. Returns `false` if the session is closed.
async fn send(frames: &Frames, frame: frame::Frame) -> bool {
    frames.send(Frame { frame: Some(frame) }).await.is_ok()
}

// === Requests ===

async fn serve_request(
    request: Option<session_request::Request>,
    incoming: mpsc::Receiver<Frame>,
    frames: &Frames,
    manager: &Arc<PodManager>,
) -> Result<(), HttpError> {
    let netns = manager.node.config.netns.as_deref();
    match request {
        Some(session_request::Request::Exec(exec)) => {
            let id = running_container(
                manager,
                &exec.namespace,
                &exec.pod,
                &exec.uid,
                &exec.container,
            )?;
            let config = ExecRequest {
                command: exec.command,
                stdin: exec.stdin,
                tty: exec.tty,
                terminal_size: None,
            };
            exec::run(&*manager.node.runtime, &id, config, incoming, frames).await
        }
        Some(session_request::Request::Attach(attach)) => {
            let id = running_container(
                manager,
                &attach.namespace,
                &attach.pod,
                &attach.uid,
                &attach.container,
            )?;
            let session = manager
                .node
                .runtime
                .attach(&id)
                .await
                .map_err(to_http_error)?;
            exec::attach(session, incoming, frames).await
        }
        Some(session_request::Request::Logs(request)) => {
            logs::read(manager, request, incoming, frames).await
        }
        Some(session_request::Request::LogSearch(search)) => {
            logs::search(manager, &search.json, incoming, frames).await
        }
        Some(session_request::Request::Connect(dial)) => {
            let ip: IpAddr = dial.address.parse().map_err(|_| {
                HttpError(
                    StatusCode::BAD_REQUEST,
                    format!("{:?} is not an IP address", dial.address),
                )
            })?;
            let port = u16::try_from(dial.port)
                .map_err(|_| HttpError(StatusCode::BAD_REQUEST, "invalid port".into()))?;
            let stream = netns_tcp::connect(netns, SocketAddr::new(ip, port), CONNECT_TIMEOUT)
                .await
                .map_err(|error| HttpError(StatusCode::BAD_GATEWAY, error.to_string()))?;
            copy_bidirectional(stream, incoming, frames).await
        }
        Some(session_request::Request::PortForward(forward)) => {
            let handle = find_pod(manager, &forward.namespace, &forward.pod, &forward.uid)?;
            let port = u16::try_from(forward.port)
                .map_err(|_| HttpError(StatusCode::BAD_REQUEST, "invalid port".into()))?;
            let stream = connect_to_pod(manager, &handle.pod(), port).await?;
            copy_bidirectional(stream, incoming, frames).await
        }
        Some(session_request::Request::KubeletApi(_)) => {
            let (client_io, server_io) = tokio::io::duplex(CHUNK_BYTES);
            let _serving =
                AbortOnDropHandle::new(tokio::spawn(server::serve(server_io, manager.clone())));
            copy_bidirectional(client_io, incoming, frames).await
        }
        Some(session_request::Request::Blobs(_)) => {
            let (client_io, server_io) = tokio::io::duplex(IMAGE_BUFFER_BYTES);
            // The task exits when the connection is closed, after it has cleaned up.
            tokio::spawn(image_services(manager)?.serve_blobs(server_io));
            copy_bidirectional(client_io, incoming, frames).await
        }
        Some(session_request::Request::Build(build)) => {
            let handle = find_pod(manager, &build.namespace, &build.pod, &build.uid)?;
            let sandbox = ready_sandbox(manager, &handle.pod()).await?;
            let pod = RunningBuildPod::new(manager.node.clone(), handle.pod(), sandbox)
                .await
                .map_err(to_http_error)?;

            let (client_io, server_io) = tokio::io::duplex(IMAGE_BUFFER_BYTES);
            tokio::spawn(image_services(manager)?.serve_build(Arc::new(pod), server_io));
            copy_bidirectional(client_io, incoming, frames).await
        }
        None => Err(HttpError(
            StatusCode::NOT_IMPLEMENTED,
            "this version of the node agent does not support the request".into(),
        )),
    }
}

fn image_services(manager: &PodManager) -> Result<&dyn ImageServices, HttpError> {
    let services = manager.node.config.image_services.as_deref();
    services.ok_or_else(|| {
        HttpError(
            StatusCode::NOT_IMPLEMENTED,
            "this node neither keeps nor builds images".into(),
        )
    })
}

/// Returns the current sandbox of a pod.
async fn ready_sandbox(manager: &PodManager, pod: &Pod) -> Result<SandboxId, HttpError> {
    let sandboxes = manager
        .node
        .runtime
        .list_sandboxes()
        .await
        .map_err(to_http_error)?;
    let sandbox = sandboxes
        .into_iter()
        .filter(|sandbox| sandbox.ready && sandbox.pod_uid == pod.uid())
        .max_by_key(|sandbox| sandbox.attempt);
    sandbox.map(|sandbox| sandbox.id).ok_or_else(|| {
        HttpError(
            StatusCode::INTERNAL_SERVER_ERROR,
            format!("failed to find sandbox of pod {}", pod.name()),
        )
    })
}

fn find_pod(
    manager: &PodManager,
    namespace: &str,
    name: &str,
    uid: &str,
) -> Result<PodHandle, HttpError> {
    let not_found = || {
        HttpError(
            StatusCode::NOT_FOUND,
            format!("pods \"{name}\" not found on this node"),
        )
    };
    manager.find(namespace, name, uid).ok_or_else(not_found)
}

fn to_http_error(error: RuntimeError) -> HttpError {
    match error {
        RuntimeError::NotFound { .. } => HttpError(StatusCode::NOT_FOUND, error.to_string()),
        error => HttpError(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
    }
}

/// Returns the requested name, or the name of the pod's first container if the request names none.
fn default_container(pod: &Pod, requested: &str) -> String {
    if requested.is_empty()
        && let Some(first) = pod::spec(pod).containers.first()
    {
        return first.name.clone();
    }
    requested.to_owned()
}

fn running_container(
    manager: &PodManager,
    namespace: &str,
    name: &str,
    uid: &str,
    container: &str,
) -> Result<ContainerId, HttpError> {
    let handle = find_pod(manager, namespace, name, uid)?;
    let container = default_container(&handle.pod(), container);

    let state_machine = handle.state_machine();
    match state_machine.container_instances(&container) {
        Some((Some(status), _)) if matches!(status.state, ContainerState::Running { .. }) => {
            Ok(status.id.clone())
        }
        _ => Err(HttpError(
            StatusCode::INTERNAL_SERVER_ERROR,
            format!("container not found (\"{container}\")"),
        )),
    }
}

/// Connects to a pod's port from inside its network namespace, so that servers that listen only on
/// loopback are reachable.
async fn connect_to_pod(
    manager: &PodManager,
    pod: &Pod,
    port: u16,
) -> Result<TcpStream, HttpError> {
    let sandbox = ready_sandbox(manager, pod).await?;
    let netns = manager
        .node
        .runtime
        .network_namespace(&sandbox)
        .await
        .map_err(to_http_error)?;
    let connect_to = |ip: IpAddr| {
        netns_tcp::connect(netns.as_deref(), SocketAddr::new(ip, port), CONNECT_TIMEOUT)
    };

    let ipv4_error = match connect_to(Ipv4Addr::LOCALHOST.into()).await {
        Ok(stream) => return Ok(stream),
        Err(error) => error,
    };
    connect_to(Ipv6Addr::LOCALHOST.into())
        .await
        .map_err(|ipv6_error| {
            let inside = &sandbox.0;
            HttpError(
                StatusCode::BAD_GATEWAY,
                format!(
                    "failed to connect to localhost:{port} inside namespace {inside:?}, IPv4: \
                 {ipv4_error} IPv6: {ipv6_error}"
                ),
            )
        })
}

/// Copies data between a TCP connection and the tunnel until the server closes the session or the
/// connection fails. Each direction can be closed separately.
async fn copy_bidirectional(
    stream: impl AsyncRead + AsyncWrite,
    mut incoming: mpsc::Receiver<Frame>,
    frames: &Frames,
) -> Result<(), HttpError> {
    send(frames, frame::Frame::Ready(true)).await;

    let (mut read, mut write) = tokio::io::split(stream);
    let inbound = async move {
        let mut is_writable = true;
        while let Some(Frame { frame }) = incoming.recv().await {
            match frame {
                // After a failed write, drop further data, but continue with the other direction.
                Some(frame::Frame::Data(bytes)) if is_writable => {
                    if let Err(error) = write.write_all(&bytes).await {
                        tracing::debug!(%error, "cannot forward data; dropping further input");
                        is_writable = false;
                    }
                }
                Some(frame::Frame::End(_)) if is_writable => {
                    is_writable = false;
                    // Fails only if the peer has disconnected, which the read below detects.
                    let _ = write.shutdown().await;
                }
                _ => {}
            }
        }
    };

    let outbound = async {
        let mut chunk = vec![0; CHUNK_BYTES];
        loop {
            match read.read(&mut chunk).await {
                Ok(0) => break,
                Ok(count) => {
                    if !send(frames, frame::Frame::Data(chunk[..count].to_vec())).await {
                        return Ok(());
                    }
                }
                Err(error) => return Err(HttpError(StatusCode::BAD_GATEWAY, error.to_string())),
            }
        }
        send(frames, frame::Frame::End(true)).await;
        // The server may still send data.
        std::future::pending().await
    };

    tokio::select! {
        result = outbound => result,
        () = inbound => Ok(()),
        () = frames.closed() => Ok(()),
    }
}
