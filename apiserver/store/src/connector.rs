//! Connections to other members: TCP with fast detection of dead peers, TLS of the caller, and the protocol by ALPN.

use std::io;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use rustix::net::sockopt;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, TlsStream};
use tonic::transport::{Channel, Endpoint};

/// ALPN protocol of Raft message streams ([`Store::accept_peer`](crate::Store::accept_peer)). The server for peer
/// connections must offer it in addition to `h2`.
pub const PEER_PROTOCOL: &[u8] = b"orlop-peer/1";

const GRPC_PROTOCOL: &[u8] = b"h2";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time without a response after which a connection counts as dead.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(2);
/// Placeholder for invalid peer addresses. Connections to it fail.
const UNREACHABLE_URL: &str = "http://0.0.0.0:0";

/// TLS configuration for connections to other members. The caller owns the certificates; the store knows the
/// addresses.
pub trait Connector: Send + Sync + 'static {
    /// Returns the TLS configuration with this member's client certificate and the trusted CAs.
    ///
    /// Called for each connection, so that renewed certificates are used. Must not block. The store sets the ALPN
    /// protocols itself.
    fn tls(&self) -> io::Result<PeerTls>;
}

/// Shared connector.
pub type SharedConnector = Arc<dyn Connector>;

/// TLS configuration of a connection to another member.
#[derive(Clone, Debug)]
pub struct PeerTls {
    /// Client certificate and trusted CAs.
    pub config: ClientConfig,
    /// DNS name that all member certificates contain.
    pub name: ServerName<'static>,
}

/// Opens a connection for a Raft message stream.
pub(crate) async fn dial(connector: SharedConnector, address: String) -> io::Result<TlsStream<TcpStream>> {
    connect(&*connector, &address, PEER_PROTOCOL).await
}

/// Creates a gRPC channel. It connects on first use.
pub(crate) fn channel(connector: &SharedConnector, address: &str) -> Channel {
    // The scheme is `http` because the connector below adds TLS.
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap_or_else(|error| {
        tracing::warn!(address, %error, "invalid peer address");
        Endpoint::from_static(UNREACHABLE_URL)
    });
    let (connector, address) = (connector.clone(), address.to_owned());
    let endpoint = endpoint
        .http2_keep_alive_interval(Duration::from_secs(1))
        .keep_alive_timeout(Duration::from_secs(1))
        .initial_stream_window_size(8 << 20)
        .initial_connection_window_size(16 << 20);
    endpoint.connect_with_connector_lazy(tower::service_fn(move |_: http::Uri| {
        let (connector, address) = (connector.clone(), address.clone());
        async move { connect(&*connector, &address, GRPC_PROTOCOL).await.map(TokioIo::new) }
    }))
}

async fn connect(
    connector: &dyn Connector,
    address: &str,
    protocol: &[u8],
) -> io::Result<TlsStream<TcpStream>> {
    let PeerTls { mut config, name } = connector.tls()?;
    config.alpn_protocols = vec![protocol.to_vec()];
    let connecting = async {
        let stream = TcpStream::connect(address).await?;
        configure_socket(&stream)?;
        TlsConnector::from(Arc::new(config)).connect(name, stream).await
    };
    let timeout_error = |_| io::Error::new(io::ErrorKind::TimedOut, "connection timed out after 1s");
    tokio::time::timeout(CONNECT_TIMEOUT, connecting).await.map_err(timeout_error)?.map(TlsStream::from)
}

/// Configures a socket: no delay for small messages, and keep-alives and timeouts to detect dead peers.
fn configure_socket(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = stream.as_fd();
    sockopt::set_socket_keepalive(socket, true)?;
    sockopt::set_tcp_keepidle(socket, TCP_USER_TIMEOUT / 2)?;
    sockopt::set_tcp_keepintvl(socket, TCP_USER_TIMEOUT / 2)?;
    sockopt::set_tcp_keepcnt(socket, 2)?;
    Ok(sockopt::set_tcp_user_timeout(socket, TCP_USER_TIMEOUT.as_millis() as u32)?)
}

/// Moves a connection to the runtime of the calling task, by registering its socket there.
pub(crate) fn move_to_runtime(stream: &mut TlsStream<TcpStream>) -> io::Result<()> {
    let socket = match stream {
        TlsStream::Client(stream) => stream.get_mut().0,
        TlsStream::Server(stream) => stream.get_mut().0,
    };
    let std_stream = std::net::TcpStream::from(socket.as_fd().try_clone_to_owned()?);
    *socket = TcpStream::from_std(std_stream)?;
    configure_socket(socket)
}
