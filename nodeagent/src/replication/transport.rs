//! Blocking connections between nodes, with mutual TLS. No server takes part.

mod tls;

use std::io;
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Weak};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use api_typed::replication::PORT;
use parking_lot::Mutex;
use rustls::{ClientConnection, StreamOwned};
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
use volume_store::loop_volume::replication::Stream;

use crate::config::KubeletConfig;
use tls::Credentials;

/// Time for a handshake, and for the other kernel to accept data or to answer a keep-alive.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Interval of keep-alives, and of the search for expired handshakes.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const LISTEN_BACKLOG: i32 = 1024;
/// Maximum number of connections that have not authenticated yet.
const MAX_HANDSHAKES: usize = 128;
/// Maximum number of connections from one node, which needs one for each group of volumes.
const MAX_PER_NODE: usize = 256;

/// Connection to another node. A read waits for as long as the kernel of that node answers.
pub(crate) type Connection = StreamOwned<ClientConnection, TcpStream>;

/// Open port of this node. When it is dropped, it shuts down all its connections, but does not wait
/// for their handlers.
pub(crate) struct Listener {
    socket: TcpListener,
    thread: Option<JoinHandle<()>>,
}

/// Serves one connection, given the name of the other node.
pub(crate) type Handler = Box<dyn Fn(&str, &mut dyn Stream) + Send + Sync>;

struct Acceptor {
    config: KubeletConfig,
    handler: Handler,
    /// Connections in the order of their arrival.
    accepted: Mutex<Vec<Accepted>>,
}

/// Accepted connection. Dropping this value shuts the connection down.
struct Accepted {
    socket: Weak<TcpStream>,
    address: IpAddr,
    since: Instant,
    /// `None` during the handshake.
    node: Option<String>,
}

/// Connects to `node` at its first `address`. If that node refuses this one, the first read fails.
pub(crate) fn connect(
    config: &KubeletConfig,
    address: IpAddr,
    node: &str,
) -> io::Result<Connection> {
    let address = SocketAddr::new(address, PORT);
    let connect = || {
        let socket = open_socket(config, address)?;
        socket.connect_timeout(&address.into(), TIMEOUT)?;
        let mut socket = TcpStream::from(socket);
        configure(&socket)?;

        socket.set_read_timeout(Some(TIMEOUT))?;
        let tls = Credentials::read(config)?.connect(&mut socket, node)?;
        socket.set_read_timeout(None)?;
        io::Result::Ok(StreamOwned::new(tls, socket))
    };
    connect().map_err(|error| {
        error_with_context(&format!("connect to node {node} at {address}"), &error)
    })
}

/// Listens on the first address of this node, and runs `handler` on a thread for each connection of
/// a node.
pub(crate) fn listen(config: &KubeletConfig, handler: Handler) -> io::Result<Listener> {
    let address = config
        .addresses
        .first()
        .ok_or_else(|| io::Error::other("the node has no address"))?;
    let address = SocketAddr::new(*address, PORT);

    let socket = open_socket(config, address)?;
    socket.set_reuse_address(true)?;
    // The device with the overlay address may not exist yet. The option also applies to IPv6.
    socket.set_freebind_v4(true)?;
    socket
        .bind(&address.into())
        .map_err(|error| error_with_context(&format!("listen on {address}"), &error))?;
    socket.listen(LISTEN_BACKLOG)?;
    socket.set_read_timeout(Some(CHECK_INTERVAL))?;

    let socket = TcpListener::from(socket);
    let accepting = socket.try_clone()?;
    let acceptor = Arc::new(Acceptor {
        config: config.clone(),
        handler,
        accepted: Mutex::default(),
    });
    let thread = thread::Builder::new()
        .name("replica-accept".into())
        .spawn(move || acceptor.run(&accepting))?;
    Ok(Listener {
        socket,
        thread: Some(thread),
    })
}

fn open_socket(config: &KubeletConfig, address: SocketAddr) -> io::Result<Socket> {
    let open = || Socket::new(Domain::for_address(address), Type::STREAM, None);
    hostnet::netns::run_in(config.netns.as_deref(), open)?
}

fn configure(socket: &TcpStream) -> io::Result<()> {
    let socket = SockRef::from(socket);
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(
        &TcpKeepalive::new()
            .with_time(CHECK_INTERVAL)
            .with_interval(CHECK_INTERVAL),
    )?;
    socket.set_tcp_user_timeout(Some(TIMEOUT))
}

fn error_with_context(what: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot {what}: {error}"))
}

impl Drop for Listener {
    fn drop(&mut self) {
        // This ends `accept`. The port is free when the thread has closed its socket.
        let _ = SockRef::from(&self.socket).shutdown(Shutdown::Both);
        if let Some(thread) = self.thread.take() {
            // This only fails after a panic, which the thread has already printed.
            let _ = thread.join();
        }
    }
}

// === impl Acceptor ===

impl Acceptor {
    fn run(self: Arc<Self>, listener: &TcpListener) {
        loop {
            match listener
                .accept()
                .and_then(|(socket, peer)| self.start(socket, peer.ip()))
            {
                Ok(()) => {}
                // No connection has arrived within `CHECK_INTERVAL`.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                // The listener was shut down.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => break,
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection for replicas, will retry");
                    thread::sleep(CHECK_INTERVAL);
                }
            }
            limit_handshakes(&mut self.accepted.lock());
        }
        self.accepted.lock().clear();
    }

    fn start(self: &Arc<Self>, socket: TcpStream, address: IpAddr) -> io::Result<()> {
        let socket = Arc::new(socket);
        let accepted = Accepted {
            socket: Arc::downgrade(&socket),
            address,
            since: Instant::now(),
            node: None,
        };
        self.accepted.lock().push(accepted);

        let acceptor = Arc::clone(self);
        thread::Builder::new()
            .name("replica".into())
            .spawn(move || {
                if let Err(error) = acceptor.serve(&socket) {
                    // Any pod can cause this. A node that is refused reports it itself.
                    tracing::debug!(%address, %error, "refused a connection for replicas");
                }
            })?;
        Ok(())
    }

    fn serve(&self, shared: &Arc<TcpStream>) -> io::Result<()> {
        let mut socket = shared.try_clone()?;
        configure(&socket)?;
        // The socket has inherited the timeout of the listener.
        socket.set_read_timeout(None)?;
        let (tls, node) = Credentials::read(&self.config)?.accept(&mut socket)?;

        let mut accepted = self.accepted.lock();
        let node_connections = accepted
            .iter()
            .filter(|connection| connection.node.as_ref() == Some(&node))
            .count();
        // The entry is missing if `limit_handshakes` has ended this connection.
        let entry = accepted
            .iter_mut()
            .find(|connection| connection.socket.as_ptr() == Arc::as_ptr(shared));
        match entry {
            Some(entry) if node_connections < MAX_PER_NODE => entry.node = Some(node.clone()),
            _ => return Err(io::Error::other("too many connections")),
        }
        drop(accepted);

        (self.handler)(&node, &mut StreamOwned::new(tls, socket));
        Ok(())
    }
}

/// Ends the handshakes that have expired. If too many remain, also ends the oldest handshake of the
/// address with the most handshakes, so that a pod which floods the port only displaces itself.
fn limit_handshakes(accepted: &mut Vec<Accepted>) {
    accepted.retain(|connection| {
        let is_open = connection.socket.strong_count() > 0;
        is_open && (connection.node.is_some() || connection.since.elapsed() < TIMEOUT)
    });

    let mut handshakes = Vec::new();
    for (index, connection) in accepted.iter().enumerate() {
        if connection.node.is_none() {
            handshakes.push((index, connection.address));
        }
    }
    if handshakes.len() <= MAX_HANDSHAKES {
        return;
    }

    // `max_by_key` returns the last of equal elements, which in reverse order is the oldest.
    let count_from = |peer: IpAddr| {
        handshakes
            .iter()
            .filter(|(_, address)| *address == peer)
            .count()
    };
    let displaced = handshakes
        .iter()
        .rev()
        .max_by_key(|(_, address)| count_from(*address));
    if let Some(&(index, _)) = displaced {
        accepted.remove(index);
    }
}

impl Drop for Accepted {
    fn drop(&mut self) {
        if let Some(socket) = self.socket.upgrade() {
            // This only fails if the peer has already closed the connection.
            let _ = socket.shutdown(Shutdown::Both);
        }
    }
}

#[cfg(test)]
mod tests;
