//! Opens TLS connections to other members. The user of the store supplies the certificates, and
//! ALPN selects between a Raft message stream and gRPC. TCP timeouts detect dead peers.

use std::io;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use hyper_util::rt::TokioIo;
use rustix::net::sockopt;
use rustls::ClientConfig;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::{TlsConnector, TlsStream};
use tonic::transport::{Channel, Endpoint};

use crate::peer_addresses::PeerAddresses;

/// ALPN protocol of Raft message streams ([`Store::accept_peer`](crate::Store::accept_peer)). The
/// server for peer connections must offer it in addition to `h2`.
pub const PEER_PROTOCOL: &[u8] = b"orlop-peer/1";

const GRPC_PROTOCOL: &[u8] = b"h2";
/// Time for each of the TCP and TLS handshakes. It allows for one lost SYN, and only starts a retry.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time in which the peer's kernel acknowledges no byte, after which the connection is replaced.
///
/// A dead path sends no signal, so only a time can start the search for another path. A slow link
/// keeps acknowledging bytes. There are no HTTP/2 pings, because they would wait behind a snapshot.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval of TCP keep-alive probes on an idle connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which the other addresses of a member are tried too.
const FALLBACK_DELAY: Duration = Duration::from_millis(100);
/// Flow-control windows of HTTP/2, in bytes.
const STREAM_WINDOW_BYTES: u32 = 8 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// URL of all gRPC requests. The connector selects the address, and adds TLS.
const PEER_URL: &str = "http://member";

/// TLS configuration for connections to other members. The caller owns the certificates; the store
/// knows the addresses.
pub trait Connector: Send + Sync + 'static {
    /// Returns the TLS configuration with this member's client certificate and the trusted CAs.
    ///
    /// Called for each connection, so that renewed certificates are used. Must not block. The store
    /// sets the ALPN protocols itself.
    ///
    /// # Errors
    /// Returns an error if the certificates are not available.
    fn tls(&self) -> io::Result<PeerTls>;

    /// Returns further addresses (`HOST:PORT`) at which a member may be reachable, such as its
    /// address in an overlay network. Must not block.
    fn other_addresses(&self, _member: u64) -> Vec<String> {
        Vec::new()
    }

    /// Returns whether a verified server certificate belongs to another member than `member`.
    fn is_other_member(&self, _certificate: &CertificateDer<'_>, _member: u64) -> bool {
        false
    }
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

/// Other end of a connection.
#[derive(Clone, Debug)]
pub(crate) enum Target {
    /// The member with this id, at any of its addresses.
    Member(u64),
    /// Whichever member has this address.
    Address(String),
}

/// Opens a connection for a Raft message stream.
pub(crate) async fn dial(
    connector: SharedConnector,
    addresses: Arc<PeerAddresses>,
    member: u64,
) -> io::Result<TlsStream<TcpStream>> {
    connect(
        &*connector,
        &addresses,
        &Target::Member(member),
        PEER_PROTOCOL,
    )
    .await
}

/// Creates a gRPC channel. It connects on first use.
pub(crate) fn channel(
    connector: &SharedConnector,
    addresses: &Arc<PeerAddresses>,
    target: Target,
) -> Channel {
    let connector = connector.clone();
    let addresses = addresses.clone();
    let endpoint = Endpoint::from_static(PEER_URL)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES);

    endpoint.connect_with_connector_lazy(tower::service_fn(move |_: http::Uri| {
        let connector = connector.clone();
        let addresses = addresses.clone();
        let target = target.clone();
        async move {
            connect(&*connector, &addresses, &target, GRPC_PROTOCOL)
                .await
                .map(TokioIo::new)
        }
    }))
}

/// Connects to the first address at which the target answers.
async fn connect(
    connector: &dyn Connector,
    addresses: &PeerAddresses,
    target: &Target,
    protocol: &[u8],
) -> io::Result<TlsStream<TcpStream>> {
    let PeerTls { mut config, name } = connector.tls()?;
    config.alpn_protocols = vec![protocol.to_vec()];
    let tls = &TlsConnector::from(Arc::new(config));
    let name = &name;

    let member = match target {
        Target::Member(member) => *member,
        Target::Address(address) => {
            let (stream, _rtt) = connect_to(address, tls, name).await?;
            return Ok(stream);
        }
    };

    // Try all addresses concurrently, with a head start for the first address.
    let attempt = |(index, address): (usize, String)| async move {
        if index > 0 {
            tokio::time::sleep(FALLBACK_DELAY).await;
        }
        let (stream, rtt) = connect_to(&address, tls, name).await?;
        let (_socket, session) = stream.get_ref();
        let certificate = session.peer_certificates().and_then(|chain| chain.first());
        // Members in different networks can have the same private address.
        if certificate.is_some_and(|certificate| connector.is_other_member(certificate, member)) {
            return Err(io::Error::other(format!(
                "{address} is the address of another member"
            )));
        }
        Ok((stream, address, rtt))
    };

    let candidates = addresses.candidates(member, connector.other_addresses(member));
    let mut attempts: FuturesUnordered<_> =
        candidates.into_iter().enumerate().map(attempt).collect();
    let mut last_error = io::ErrorKind::AddrNotAvailable.into();
    while let Some(outcome) = attempts.next().await {
        match outcome {
            Ok((stream, address, rtt)) => {
                addresses.set_reached(member, &address, rtt);
                return Ok(stream);
            }
            Err(error) => {
                tracing::debug!(member, %error, "skipping an address of the member");
                last_error = error;
            }
        }
    }
    Err(last_error)
}

/// Connects to one address. Also estimates the round-trip time as the duration of the faster
/// handshake, because the TCP and TLS handshakes each take at least one round trip.
async fn connect_to(
    address: &str,
    tls: &TlsConnector,
    name: &ServerName<'static>,
) -> io::Result<(TlsStream<TcpStream>, Duration)> {
    let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, "connection timed out");
    let start = Instant::now();
    let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(address))
        .await
        .map_err(timed_out)??;
    let tcp_time = start.elapsed();
    configure_socket(&stream)?;

    let handshake = timeout(
        CONNECT_TIMEOUT + tcp_time,
        tls.connect(name.clone(), stream),
    );
    let stream = handshake.await.map_err(timed_out)??;
    let tls_time = start.elapsed() - tcp_time;
    Ok((stream.into(), tcp_time.min(tls_time)))
}

/// Configures a socket: no delay for small messages, and keep-alives and timeouts to detect dead
/// peers.
fn configure_socket(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = stream.as_fd();
    sockopt::set_socket_keepalive(socket, true)?;
    sockopt::set_tcp_keepidle(socket, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(socket, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_user_timeout(socket, TCP_USER_TIMEOUT.as_millis() as u32)?;
    Ok(())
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
