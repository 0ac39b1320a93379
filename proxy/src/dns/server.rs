//! Sockets and thread of the DNS server. A dedicated thread keeps answering while the rest of the
//! process is busy or blocked.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use arc_swap::ArcSwap;
use formats::cidr::DNS_LISTEN_PORT;
use futures::future::join_all;
use hickory_server::Server;
use hickory_server::net::xfer::Protocol;
use hickory_server::server::Request;
use hostnet::netns;
use proxy_core::zone::ClusterZone;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use super::forwarder::{read_message, write_message};
use super::limit::Limit;
use super::{Activity, DnsHandler};

const TCP_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of connections of all clients.
const MAX_TCP_CONNECTIONS: usize = 500;
/// Time to wait after accepting a connection has failed, for example for lack of file descriptors.
const ACCEPT_ERROR_DELAY: Duration = Duration::from_millis(100);
/// Size of the UDP receive buffer. It holds about 10,000 queries while no process reads the socket.
/// The kernel allocates memory only for the queries that are waiting.
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;
const TCP_SEND_BUFFER_BYTES: usize = 32 << 10;
const TCP_BACKLOG: i32 = 4096;
/// Maximum time to wait at startup until the Services are known. Meanwhile, queries queue in the
/// sockets. After the timeout, names outside the cluster are resolved, and the others get SERVFAIL.
const ZONE_TIMEOUT: Duration = Duration::from_secs(10);
const ZONE_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum time to wait for the answers to the last queries.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// Sockets on the DNS port. While any process has them open, the kernel queues queries instead of
/// refusing them.
#[derive(Debug)]
pub struct DnsSockets {
    /// Socket for queries over UDP.
    pub udp: UdpSocket,
    /// Socket for queries over TCP.
    pub tcp: TcpListener,
}

/// Running DNS server. Dropping it waits shortly for the answers to the queries that it has read.
#[derive(Debug)]
pub struct DnsServer {
    stop: CancellationToken,
    thread: Option<JoinHandle<()>>,
}

// === impl DnsSockets ===

impl DnsSockets {
    /// Binds [`DNS_LISTEN_PORT`] of `address` in the network namespace at `netns`. No device needs
    /// to have the address yet.
    ///
    /// # Errors
    /// If the namespace cannot be entered, or the port is in use.
    pub fn bind(address: IpAddr, netns: Option<&Path>) -> io::Result<Self> {
        let udp = bind_socket(address, SocketType::DGRAM, netns)?;
        let tcp = bind_socket(address, SocketType::STREAM, netns)?;

        // Forcing the size is not permitted in a user namespace.
        if let Err(error) = sockopt::set_socket_recv_buffer_size_force(&udp, RECEIVE_BUFFER_BYTES) {
            debug!(%error, %address, "cannot force the DNS buffer size; net.core.rmem_max applies");
            sockopt::set_socket_recv_buffer_size(&udp, RECEIVE_BUFFER_BYTES)?;
        }

        // Connections inherit this limit. Without it, each could hold megabytes of responses that
        // its client does not read.
        sockopt::set_socket_send_buffer_size(&tcp, TCP_SEND_BUFFER_BYTES)?;
        rustix::net::listen(&tcp, TCP_BACKLOG)?;
        Ok(Self {
            udp: udp.into(),
            tcp: tcp.into(),
        })
    }
}

fn bind_socket(address: IpAddr, kind: SocketType, netns: Option<&Path>) -> io::Result<OwnedFd> {
    let family = if address.is_ipv6() {
        AddressFamily::INET6
    } else {
        AddressFamily::INET
    };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = netns::run_in(netns, || {
        rustix::net::socket_with(family, kind, flags, None)
    })??;

    if address.is_ipv6() {
        sockopt::set_ipv6_freebind(&socket, true)?;
    } else {
        sockopt::set_ip_freebind(&socket, true)?;
    }
    // For TCP, this option allows binding while old connections are in `TIME_WAIT`. UDP has no such
    // state, and there the option would let a second socket bind the same port.
    sockopt::set_socket_reuseaddr(&socket, kind == SocketType::STREAM)?;

    rustix::net::bind(&socket, &SocketAddr::new(address, DNS_LISTEN_PORT))?;
    Ok(socket)
}

/// Runtime of the DNS thread, with the sockets that are registered in it.
struct DnsRuntime {
    runtime: tokio::runtime::Runtime,
    udp: Vec<tokio::net::UdpSocket>,
    tcp: Vec<tokio::net::TcpListener>,
}

impl DnsRuntime {
    fn new(sockets: Vec<Arc<DnsSockets>>) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;

        let mut udp = Vec::new();
        let mut tcp = Vec::new();
        for pair in sockets {
            let _context = runtime.enter();
            udp.push(tokio::net::UdpSocket::from_std(pair.udp.try_clone()?)?);
            tcp.push(tokio::net::TcpListener::from_std(pair.tcp.try_clone()?)?);
        }
        Ok(Self { runtime, udp, tcp })
    }
}

// === impl DnsServer ===

impl DnsServer {
    pub(super) fn start(sockets: &[Arc<DnsSockets>], handler: DnsHandler) -> io::Result<Self> {
        let sockets = sockets.to_vec();
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let (startup_sender, startup_result) = std::sync::mpsc::channel();
        let serve = move || {
            // Sending cannot fail, because the caller waits for the report.
            match DnsRuntime::new(sockets) {
                Ok(DnsRuntime { runtime, udp, tcp }) => {
                    let _ = startup_sender.send(Ok(()));
                    runtime.block_on(serve_queries(udp, tcp, handler, stopped));
                }
                Err(error) => {
                    let _ = startup_sender.send(Err(error));
                }
            }
        };

        let thread = std::thread::Builder::new()
            .name("dns".to_owned())
            .spawn(serve)?;
        startup_result.recv().map_err(io::Error::other)??;
        Ok(Self {
            stop,
            thread: Some(thread),
        })
    }
}

impl Drop for DnsServer {
    fn drop(&mut self) {
        self.stop.cancel();
        if let Some(thread) = self.thread.take() {
            // A panic of the thread has been logged.
            let _ = thread.join();
        }
    }
}

/// Answers queries from the time at which the zone is complete until `stop`.
async fn serve_queries(
    udp: Vec<tokio::net::UdpSocket>,
    tcp: Vec<tokio::net::TcpListener>,
    handler: DnsHandler,
    stop: CancellationToken,
) {
    let zone_synced = timeout(ZONE_TIMEOUT, wait_until_synced(&handler.zone));
    match stop.run_until_cancelled(zone_synced).await {
        None => return,
        Some(Ok(())) => {}
        Some(Err(_)) => debug!("the Services are not known yet; resolving only external names"),
    }

    let activity = handler.activity.clone();
    let mut server = Server::new(handler.clone());
    for socket in udp {
        server.register_socket(socket);
    }
    let limit = Limit::new(MAX_TCP_CONNECTIONS);
    let accept_loops = tcp
        .iter()
        .map(|listener| serve_tcp(listener, &handler, &limit));
    stop.run_until_cancelled(join_all(accept_loops)).await;

    if timeout(DRAIN_TIMEOUT, wait_until_idle(&activity))
        .await
        .is_err()
    {
        debug!("stopping with unanswered DNS queries; their clients will ask again");
    }
}

/// Serves TCP without hickory's server, which cannot limit the number of connections.
async fn serve_tcp(listener: &tokio::net::TcpListener, handler: &DnsHandler, limit: &Limit) {
    loop {
        let (mut stream, client) = match listener.accept().await {
            Ok(connection) => connection,
            Err(error) => {
                warn!(%error, "cannot accept a DNS connection, will retry");
                sleep(ACCEPT_ERROR_DELAY).await;
                continue;
            }
        };
        let Some(permit) = limit.acquire(client.ip()) else {
            debug!(%client, "too many DNS connections; closing the new connection");
            continue;
        };

        let handler = handler.clone();
        tokio::spawn(async move {
            let _permit = permit;
            loop {
                if let Err(error) = answer_query(&mut stream, client, &handler).await {
                    debug!(%error, %client, "closing a DNS connection");
                    return;
                }
            }
        });
    }
}

/// Answers the next query of a connection. Fails if the client has left, is too slow, or sent a
/// malformed query.
async fn answer_query(
    stream: &mut TcpStream,
    client: SocketAddr,
    handler: &DnsHandler,
) -> io::Result<()> {
    let bytes = timeout(TCP_IDLE_TIMEOUT, read_message(stream)).await??;
    let request = Request::from_bytes(bytes, client, Protocol::Tcp).map_err(io::Error::other)?;
    let response = handler.response_message(&request).await;
    timeout(TCP_IDLE_TIMEOUT, write_message(stream, &response)).await?
}

async fn wait_until_synced(zone: &Arc<ArcSwap<ClusterZone>>) {
    while !zone.load().is_synced() {
        sleep(ZONE_POLL_INTERVAL).await;
    }
}

/// Waits for a moment in which every query that was read has been answered.
async fn wait_until_idle(activity: &Activity) {
    loop {
        // Read the answers before the sleep, so that a match also means that no query has arrived
        // during the sleep.
        let answered = activity.answered.load(Ordering::Relaxed);
        sleep(Duration::from_millis(1)).await;
        if activity.received.load(Ordering::Relaxed) == answered {
            return;
        }
    }
}
