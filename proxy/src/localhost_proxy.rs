//! Forwards connections to a TCP node port on 127.0.0.1 to the same port on the node's address.
//!
//! The service rules select the backend there, so session affinity and traffic policies need no
//! code here.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use hostnet::netns;
use rustix::net::sockopt::set_socket_linger;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, warn};

/// Maximum number of connections of all ports. Further connections are reset.
const MAX_CONNECTIONS: usize = 1024;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay after a failed accept, for example without free file descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// Free connections. They are counted per process, like its file descriptors.
static CONNECTION_PERMITS: Semaphore = Semaphore::const_new(MAX_CONNECTIONS);

/// Proxy for one port. Dropping it closes the port and its connections.
pub struct LocalhostProxy {
    node_address: watch::Sender<Ipv4Addr>,
    _task: AbortOnDropHandle<()>,
}

impl LocalhostProxy {
    /// Forwards the connections of `listener` to its port on `node_address`, in the network
    /// namespace at `netns`.
    ///
    /// # Errors
    /// If the socket cannot be registered with the runtime.
    pub fn start(
        listener: std::net::TcpListener,
        node_address: Ipv4Addr,
        netns: Option<PathBuf>,
    ) -> io::Result<LocalhostProxy> {
        let port = listener.local_addr()?.port();
        listener.set_nonblocking(true)?;
        let (node_address, receiver) = watch::channel(node_address);
        let task = tokio::spawn(accept_connections(
            TcpListener::from_std(listener)?,
            port,
            receiver,
            netns,
        ));
        Ok(LocalhostProxy {
            node_address,
            _task: AbortOnDropHandle::new(task),
        })
    }

    /// Sets the address for new connections.
    pub fn set_node_address(&self, address: Ipv4Addr) {
        self.node_address.send_replace(address);
    }
}

async fn accept_connections(
    listener: TcpListener,
    port: u16,
    node_address: watch::Receiver<Ipv4Addr>,
    netns: Option<PathBuf>,
) {
    let mut connections = JoinSet::new();
    let mut has_warned = false;
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = connections.join_next() => continue,
        };
        let mut client = match accepted {
            Ok((client, _)) => client,
            Err(error) => {
                warn!(%error, port, "cannot accept a connection on 127.0.0.1, will retry");
                tokio::time::sleep(ACCEPT_RETRY).await;
                continue;
            }
        };

        let Ok(permit) = CONNECTION_PERMITS.try_acquire() else {
            if !has_warned {
                has_warned = true;
                warn!(
                    port,
                    limit = MAX_CONNECTIONS,
                    "too many connections to node ports on 127.0.0.1, resetting new ones; \
                     use the node's address"
                );
            }
            reset_on_close(&client);
            continue;
        };
        // Warn again only after the load has dropped to half of the limit.
        if CONNECTION_PERMITS.available_permits() >= MAX_CONNECTIONS / 2 {
            has_warned = false;
        }

        let target = SocketAddr::from((*node_address.borrow(), port));
        let netns = netns.clone();
        connections.spawn(async move {
            if let Err(error) = forward(&mut client, target, netns.as_deref()).await {
                debug!(port, %error, "connection to a node port on 127.0.0.1 failed");
                reset_on_close(&client);
            }
            drop(permit);
        });
    }
}

async fn forward(
    client: &mut TcpStream,
    target: SocketAddr,
    netns: Option<&Path>,
) -> io::Result<()> {
    let socket = netns::run_in(netns, TcpSocket::new_v4)??;
    // Otherwise an idle connection to a backend that is gone would count against the limit forever.
    socket.set_keepalive(true)?;
    let mut backend = tokio::time::timeout(CONNECT_TIMEOUT, socket.connect(target)).await??;
    client.set_nodelay(true)?;
    backend.set_nodelay(true)?;

    if let Err(error) = tokio::io::copy_bidirectional(client, &mut backend).await {
        reset_on_close(&backend);
        return Err(error);
    }
    Ok(())
}

/// Makes the peer see an error, and not the regular end of the data.
fn reset_on_close(stream: &TcpStream) {
    if let Err(error) = set_socket_linger(stream, Some(Duration::ZERO)) {
        debug!(%error, "cannot reset a connection; closing it normally");
    }
}
