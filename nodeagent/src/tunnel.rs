//! Agent's side of the tunnel: connects to the servers, accepts sessions and serves them.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api_typed::object::Object as _;
use cri::{ContainerState, ContainerStatus, ExecRequest, RuntimeError};
use nodeagent_core::pod;
use proto::tunnel::{
    Frame, Heartbeat, SessionError, SessionRequest, frame, session_request, tunnel_client::TunnelClient,
};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio_rustls::TlsConnector;
use tokio_stream_of::receiver;
use tokio_util::task::AbortOnDropHandle;
use tonic::Request;
use tonic::transport::{Channel, Endpoint};

use crate::config::TunnelConfig;
use crate::pod_manager::PodManager;
use crate::pod_worker::PodHandle;
use crate::{netns_tcp, server};

mod exec;
mod logs;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(15);
const MAX_BACKOFF: Duration = Duration::from_secs(5);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Size of the buffer for reading connections, in bytes.
const CHUNK_BYTES: usize = 32 * 1024;
/// Maximum time to wait until the server closes its side of a session.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

type Frames = mpsc::Sender<Frame>;

/// Converts a channel receiver to a stream.
mod tokio_stream_of {
    use futures::Stream;
    use tokio::sync::mpsc;

    pub(super) fn receiver<T: Send + 'static>(receiver: mpsc::Receiver<T>) -> impl Stream<Item = T> + Send {
        futures::stream::unfold(receiver, |mut receiver| async {
            receiver.recv().await.map(|item| (item, receiver))
        })
    }
}

/// Error of a session: HTTP status code and message.
struct HttpError(u32, String);

/// Reason why a tunnel cannot be opened.
#[derive(Debug, thiserror::Error)]
enum ConnectError {
    #[error("{}: {cause}", .path.display())]
    Read { path: PathBuf, cause: std::io::Error },
    #[error(transparent)]
    Pem(#[from] pem::Error),
    #[error("the node has no private key")]
    NoKey,
    #[error(transparent)]
    Tls(#[from] rustls::Error),
    #[error(transparent)]
    ServerName(#[from] rustls::pki_types::InvalidDnsNameError),
    #[error(transparent)]
    Transport(#[from] tonic::transport::Error),
}

// === Connection ===

fn tls_connector(config: &TunnelConfig) -> Result<TlsConnector, ConnectError> {
    let read = |path: &Path| {
        std::fs::read(path).map_err(|cause| ConnectError::Read { path: path.to_owned(), cause })
    };
    let (ca_bundle, certificate, key) =
        (read(&config.ca_file)?, read(&config.certificate)?, read(&config.key)?);
    let mut roots = rustls::RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(&ca_bundle) {
        roots.add(certificate?)?;
    }
    let chain = CertificateDer::pem_slice_iter(&certificate).collect::<Result<Vec<CertificateDer>, _>>()?;
    let key = match PrivateKeyDer::from_pem_slice(&key) {
        Err(pem::Error::NoItemsFound) => return Err(ConnectError::NoKey),
        key => key?,
    };
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut client = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key)?;
    client.alpn_protocols = vec![b"h2".to_vec()];
    Ok(TlsConnector::from(Arc::new(client)))
}

async fn connect(config: &TunnelConfig) -> Result<Channel, ConnectError> {
    let connector = tls_connector(config)?;
    let name = ServerName::try_from(config.server_name.clone())?;
    let address = config.address.clone();
    // The scheme is `http` because the connector adds TLS.
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?
        .http2_keep_alive_interval(HEARTBEAT_INTERVAL)
        .keep_alive_while_idle(true);
    let connect = tower::service_fn(move |_: http::Uri| {
        let (connector, name, address) = (connector.clone(), name.clone(), address.clone());
        async move {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            let stream = connector.connect(name, stream).await?;
            Ok::<_, std::io::Error>(hyper_util::rt::TokioIo::new(stream))
        }
    });
    Ok(endpoint.connect_with_connector(connect).await?)
}

/// Maintains a tunnel to each server until the task is dropped.
pub(crate) async fn maintain_tunnels(mut servers: watch::Receiver<Vec<TunnelConfig>>, pods: Arc<PodManager>) {
    let mut tunnels: HashMap<TunnelConfig, AbortOnDropHandle<()>> = HashMap::new();
    loop {
        let wanted = servers.borrow_and_update().clone();
        tunnels.retain(|server, _| wanted.contains(server));
        for server in wanted {
            tunnels.entry(server).or_insert_with_key(|server| {
                AbortOnDropHandle::new(tokio::spawn(maintain_tunnel(server.clone(), pods.clone())))
            });
        }
        if servers.changed().await.is_err() {
            // The sender was dropped, so the list of servers is final.
            return std::future::pending().await;
        }
    }
}

/// Maintains the tunnel to one server until the task is dropped.
async fn maintain_tunnel(config: TunnelConfig, pods: Arc<PodManager>) {
    let mut backoff = Duration::from_millis(100);
    loop {
        match connect(&config).await {
            Ok(channel) => {
                backoff = Duration::from_millis(100);
                if let Err(status) = accept_sessions(channel, &pods).await {
                    tracing::debug!(server = config.address, %status, "the tunnel was closed, will reconnect");
                }
            }
            Err(error) => {
                tracing::debug!(server = config.address, %error, "cannot open a tunnel, will retry")
            }
        }
        tokio::time::sleep(backoff).await;
        backoff = (backoff * 2).min(MAX_BACKOFF);
    }
}

async fn accept_sessions(channel: Channel, pods: &Arc<PodManager>) -> Result<(), tonic::Status> {
    let node = pods.node.config.node_name.clone();
    let heartbeats = futures::stream::unfold(true, move |first| {
        let node = node.clone();
        async move {
            if !first {
                tokio::time::sleep(HEARTBEAT_INTERVAL).await;
            }
            Some((Heartbeat { node }, false))
        }
    });
    let mut client = TunnelClient::new(channel);
    let mut session_requests = client.register(Request::new(heartbeats)).await?.into_inner();
    while let Some(session_request) = session_requests.message().await? {
        let (client, pods) = (client.clone(), pods.clone());
        tokio::spawn(async move {
            if let Err(status) = serve_session(client, session_request, pods).await {
                tracing::debug!(%status, "a session failed");
            }
        });
    }
    Ok(())
}

async fn serve_session(
    mut client: TunnelClient<Channel>,
    session_request: SessionRequest,
    pods: Arc<PodManager>,
) -> Result<(), tonic::Status> {
    let (frames, out) = mpsc::channel(16);
    let mut request = Request::new(receiver(out));
    request.metadata_mut().insert("orlop-session", session_request.session.into());
    let mut incoming = client.session(request).await?.into_inner();
    let (inbound, frames_in) = mpsc::channel(16);
    // Read the stream to its end, even if its frames are not needed any more: dropping it earlier resets the stream
    // and loses sent frames.
    let relay = tokio::spawn(async move {
        while let Ok(Some(frame)) = incoming.message().await {
            // Fails when the request is finished.
            let _ = inbound.send(frame).await;
        }
    });
    if let Err(HttpError(code, message)) =
        serve_request(session_request.request, frames_in, &frames, &pods).await
    {
        send(&frames, frame::Frame::Error(SessionError { code, message })).await;
    }
    drop(frames);
    if tokio::time::timeout(CLOSE_TIMEOUT, relay).await.is_err() {
        tracing::debug!("the server did not close a session in time");
    }
    Ok(())
}

async fn send(frames: &Frames, frame: frame::Frame) -> bool {
    frames.send(Frame { frame: Some(frame) }).await.is_ok()
}

// === Requests ===

async fn serve_request(
    request: Option<session_request::Request>,
    incoming: mpsc::Receiver<Frame>,
    frames: &Frames,
    pods: &Arc<PodManager>,
) -> Result<(), HttpError> {
    let netns = pods.node.config.netns.as_deref();
    match request {
        Some(session_request::Request::Exec(exec)) => {
            let (_, status) =
                find_running_container(pods, &exec.namespace, &exec.pod, &exec.uid, &exec.container)?;
            let config =
                ExecRequest { command: exec.command, stdin: exec.stdin, tty: exec.tty, terminal_size: None };
            exec::run(&*pods.node.runtime, &status.id, config, incoming, frames).await
        }
        Some(session_request::Request::Attach(attach)) => {
            let (_, status) =
                find_running_container(pods, &attach.namespace, &attach.pod, &attach.uid, &attach.container)?;
            let session = pods.node.runtime.attach(&status.id).await.map_err(to_http_error)?;
            exec::attach(session, incoming, frames).await
        }
        Some(session_request::Request::Logs(request)) => logs::read(pods, request, incoming, frames).await,
        Some(session_request::Request::Connect(dial)) => {
            let ip: IpAddr = dial
                .address
                .parse()
                .map_err(|_| HttpError(400, format!("{:?} is not an IP address", dial.address)))?;
            let port = u16::try_from(dial.port).map_err(|_| HttpError(400, "invalid port".into()))?;
            copy_bidirectional(
                netns_tcp::connect(netns, SocketAddr::new(ip, port), CONNECT_TIMEOUT).await,
                incoming,
                frames,
            )
            .await
        }
        Some(session_request::Request::PortForward(forward)) => {
            let handle = pods
                .find(&forward.namespace, &forward.pod, &forward.uid)
                .ok_or_else(|| not_found(&forward.pod))?;
            let port = u16::try_from(forward.port).map_err(|_| HttpError(400, "invalid port".into()))?;
            copy_bidirectional(Ok(connect_to_pod(pods, &handle, port).await?), incoming, frames).await
        }
        Some(session_request::Request::KubeletApi(_)) => {
            let (client_io, server_io) = tokio::io::duplex(CHUNK_BYTES);
            let _serving = AbortOnDropHandle::new(tokio::spawn(server::serve(server_io, pods.clone())));
            copy_bidirectional(Ok(client_io), incoming, frames).await
        }
        None => Err(HttpError(501, "this version of the node agent does not support the request".into())),
    }
}

fn not_found(pod: &str) -> HttpError {
    HttpError(404, format!("pods \"{pod}\" not found on this node"))
}

fn to_http_error(error: RuntimeError) -> HttpError {
    match error {
        RuntimeError::NotFound { .. } => HttpError(404, error.to_string()),
        error => HttpError(500, error.to_string()),
    }
}

fn default_container(pod: &k8s_openapi::api::core::v1::Pod, named: &str) -> String {
    let first = pod::spec(pod).containers.first().map(|it| it.name.clone()).unwrap_or_default();
    if named.is_empty() { first } else { named.to_owned() }
}

fn find_running_container(
    pods: &PodManager,
    namespace: &str,
    name: &str,
    uid: &str,
    container: &str,
) -> Result<(PodHandle, ContainerStatus), HttpError> {
    let handle = pods.find(namespace, name, uid).ok_or_else(|| not_found(name))?;
    let container = default_container(&handle.pod(), container);
    let status = {
        let state_machine = handle.state_machine();
        state_machine.container_instances(&container).and_then(|(current, _)| current.cloned())
    };
    match status {
        Some(status) if matches!(status.state, ContainerState::Running { .. }) => Ok((handle, status)),
        _ => Err(HttpError(500, format!("container not found (\"{container}\")"))),
    }
}

/// Connects to a pod's port from inside its network namespace, so that servers that listen only on loopback are
/// reachable.
async fn connect_to_pod(pods: &PodManager, handle: &PodHandle, port: u16) -> Result<TcpStream, HttpError> {
    let pod = handle.pod();
    let sandboxes = pods.node.runtime.list_sandboxes().await.map_err(to_http_error)?;
    let sandbox = sandboxes
        .into_iter()
        .filter(|it| it.ready && it.pod_uid == pod.uid())
        .max_by_key(|it| it.attempt)
        .ok_or_else(|| HttpError(500, format!("failed to find sandbox of pod {}", pod.name())))?;
    let netns = pods.node.runtime.network_namespace(&sandbox.id).await.map_err(to_http_error)?;
    let connect_to =
        |ip: IpAddr| netns_tcp::connect(netns.as_deref(), SocketAddr::new(ip, port), CONNECT_TIMEOUT);
    let ipv4_error = match connect_to(Ipv4Addr::LOCALHOST.into()).await {
        Ok(stream) => return Ok(stream),
        Err(error) => error,
    };
    connect_to(Ipv6Addr::LOCALHOST.into()).await.map_err(|ipv6_error| {
        let inside = &sandbox.id.0;
        HttpError(
            502,
            format!(
                "failed to connect to localhost:{port} inside namespace {inside:?}, IPv4: {ipv4_error} IPv6: {ipv6_error}"
            ),
        )
    })
}

/// Copies data between a TCP connection and the tunnel until the server closes the session or the connection fails.
/// Each direction can be closed separately.
async fn copy_bidirectional(
    stream: std::io::Result<impl AsyncRead + AsyncWrite>,
    mut incoming: mpsc::Receiver<Frame>,
    frames: &Frames,
) -> Result<(), HttpError> {
    let stream = stream.map_err(|error| HttpError(502, error.to_string()))?;
    send(frames, frame::Frame::Ready(true)).await;
    let (mut read, mut write) = tokio::io::split(stream);
    let inbound = async move {
        let mut open = true;
        while let Some(Frame { frame }) = incoming.recv().await {
            match frame {
                // After a failed write, drop further data, but continue with the other direction.
                Some(frame::Frame::Data(bytes)) if open => open = write.write_all(&bytes).await.is_ok(),
                Some(frame::Frame::End(_)) if open => {
                    open = false;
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
                Err(error) => return Err(HttpError(502, error.to_string())),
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
