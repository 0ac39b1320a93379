//! Sockets and thread of the DNS server. With a thread of its own, it answers whatever the rest of the process waits for.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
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

use super::forwarder::{read_message, write_message};
use super::limit::Limit;
use super::{Activity, DnsHandler};

const TCP_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of connections of all clients.
const MAX_TCP_CONNECTIONS: usize = 500;
/// Time to wait after `accept` has failed, for example for lack of file descriptors.
const ACCEPT_ERROR_DELAY: Duration = Duration::from_millis(100);
/// Space for the queries that arrive while no process reads them: about 10,000. It takes memory only then.
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;
const TCP_SEND_BUFFER_BYTES: usize = 32 << 10;
const TCP_BACKLOG: i32 = 4096;
/// Maximum time for which queries stay in the sockets because the Services are not known yet. After it, names outside the
/// cluster are resolved, and the others get SERVFAIL.
const ZONE_TIMEOUT: Duration = Duration::from_secs(10);
const ZONE_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum time to wait for the answers to the last queries.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// Sockets on the DNS port. While any process has them open, the kernel queues queries instead of refusing them.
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
    /// Binds [`DNS_LISTEN_PORT`] of `address` in the network namespace at `netns`. No device needs to have the address yet.
    ///
    /// # Errors
    /// If the namespace cannot be entered, or the port is in use.
    pub fn bind(address: IpAddr, netns: Option<&Path>) -> io::Result<Self> {
        let family = if address.is_ipv6() {
            AddressFamily::INET6
        } else {
            AddressFamily::INET
        };
        let bind = |kind: SocketType| {
            let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
            let socket = netns::run_in(netns, || {
                rustix::net::socket_with(family, kind, flags, None)
            })??;
            if address.is_ipv6() {
                sockopt::set_ipv6_freebind(&socket, true)?;
            } else {
                sockopt::set_ip_freebind(&socket, true)?;
            }
            sockopt::set_socket_reuseaddr(&socket, kind == SocketType::STREAM)?;
            rustix::net::bind(&socket, &SocketAddr::new(address, DNS_LISTEN_PORT))?;
            Ok::<_, io::Error>(socket)
        };
        let udp = bind(SocketType::DGRAM)?;
        let tcp = bind(SocketType::STREAM)?;
        // In a user namespace, the size is limited to `net.core.rmem_max`.
        sockopt::set_socket_recv_buffer_size_force(&udp, RECEIVE_BUFFER_BYTES)
            .or_else(|_| sockopt::set_socket_recv_buffer_size(&udp, RECEIVE_BUFFER_BYTES))?;
        // Connections inherit it. Otherwise each could hold megabytes of responses that its client does not read.
        sockopt::set_socket_send_buffer_size(&tcp, TCP_SEND_BUFFER_BYTES)?;
        rustix::net::listen(&tcp, TCP_BACKLOG)?;
        Ok(Self {
            udp: udp.into(),
            tcp: tcp.into(),
        })
    }
}

// === impl DnsServer ===

impl DnsServer {
    pub(super) fn start(sockets: &[Arc<DnsSockets>], handler: DnsHandler) -> io::Result<Self> {
        let sockets = sockets.to_vec();
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let (report, started) = std::sync::mpsc::channel();
        let serve = move || {
            let open = || {
                let runtime = tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .build()?;
                let entered = runtime.enter();
                let mut udp = Vec::new();
                let mut tcp = Vec::new();
                for pair in sockets {
                    udp.push(tokio::net::UdpSocket::from_std(pair.udp.try_clone()?)?);
                    tcp.push(tokio::net::TcpListener::from_std(pair.tcp.try_clone()?)?);
                }
                drop(entered);
                Ok::<_, io::Error>((runtime, (udp, tcp)))
            };
            // Sending cannot fail, because the caller waits for it.
            match open() {
                Ok((runtime, (udp, tcp))) => {
                    let _ = report.send(Ok(()));
                    runtime.block_on(answer(udp, tcp, handler, stopped));
                }
                Err(error) => drop(report.send(Err(error))),
            }
        };
        let thread = std::thread::Builder::new()
            .name("dns".to_owned())
            .spawn(serve)?;
        started.recv().map_err(io::Error::other)??;
        Ok(Self {
            stop,
            thread: Some(thread),
        })
    }
}

impl Drop for DnsServer {
    fn drop(&mut self) {
        self.stop.cancel();
        // A panic of the thread has been logged.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// Answers queries from the time at which the zone is complete until `stop`.
async fn answer(
    udp: Vec<tokio::net::UdpSocket>,
    tcp: Vec<tokio::net::TcpListener>,
    handler: DnsHandler,
    stop: CancellationToken,
) {
    if stop
        .run_until_cancelled(timeout(ZONE_TIMEOUT, synced(&handler.zone)))
        .await
        .is_none()
    {
        return;
    }
    let activity = handler.activity.clone();
    let mut server = Server::new(handler.clone());
    udp.into_iter()
        .for_each(|socket| server.register_socket(socket));
    let limit = Limit::new(MAX_TCP_CONNECTIONS);
    stop.run_until_cancelled(join_all(
        tcp.iter()
            .map(|listener| accept(listener, &handler, &limit)),
    ))
    .await;
    // After the timeout, the clients of the remaining queries ask again.
    let _ = timeout(DRAIN_TIMEOUT, idle(&activity)).await;
}

/// Serves TCP. The server of hickory has no limit for the number of connections.
async fn accept(listener: &tokio::net::TcpListener, handler: &DnsHandler, limit: &Limit) {
    loop {
        let Ok((mut stream, client)) = listener.accept().await else {
            sleep(ACCEPT_ERROR_DELAY).await;
            continue;
        };
        let Some(permit) = limit.acquire(client.ip()) else {
            continue;
        };
        let handler = handler.clone();
        tokio::spawn(async move {
            let _permit = permit;
            while answer_query(&mut stream, client, &handler).await.is_some() {}
        });
    }
}

/// Answers the next query of a connection. `None` if the client has left, is too slow or has sent something else.
async fn answer_query(
    stream: &mut TcpStream,
    client: SocketAddr,
    handler: &DnsHandler,
) -> Option<()> {
    // Error ignored: the connection of a client that is gone or too slow is closed.
    let bytes = timeout(TCP_IDLE_TIMEOUT, read_message(stream))
        .await
        .ok()?
        .ok()?;
    let request = Request::from_bytes(bytes, client, Protocol::Tcp).ok()?;
    let response = handler.response_message(&request).await;
    // Error ignored: the connection of a client that is gone or too slow is closed.
    timeout(TCP_IDLE_TIMEOUT, write_message(stream, &response))
        .await
        .ok()?
        .ok()
}

async fn synced(zone: &Arc<ArcSwap<ClusterZone>>) {
    while !zone.load().is_synced() {
        sleep(ZONE_POLL_INTERVAL).await;
    }
}

/// Waits for a moment in which every query that was read has been answered.
async fn idle(activity: &Activity) {
    loop {
        let answered = activity.answered.load(Ordering::Relaxed);
        sleep(Duration::from_millis(1)).await;
        if activity.received.load(Ordering::Relaxed) == answered {
            return;
        }
    }
}
