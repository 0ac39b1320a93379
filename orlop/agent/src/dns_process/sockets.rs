//! Passes the sockets of the cluster DNS from one agent to the next, so that the port stays open.
//!
//! For each address, the DNS process has the UDP socket, the TCP socket and a listening Unix
//! socket. To each connection it sends one byte with these three descriptors. It exits if it
//! receives a byte, which agents of earlier versions send. This must stay compatible between
//! versions.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Read};
use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use hostnet::descriptors;
use proxy::dns::{DNS_LISTEN_PORT, DnsSockets};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

/// Maximum time for the previous process to send the sockets.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// Sockets of one DNS address, which the agent shares with its DNS process.
pub(super) struct SharedSockets {
    pub(super) sockets: Arc<DnsSockets>,
    /// Directory of the Unix socket. Only root can enter it.
    dir: PathBuf,
    /// `None` until the Unix socket was created or taken over.
    listener: Option<UnixListener>,
}

// === impl SharedSockets ===

impl SharedSockets {
    /// Binds the DNS port of `address`, or takes the sockets over from the previous agent. Calls
    /// `free_port` to end a DNS process whose sockets are of no use. Blocks.
    ///
    /// # Errors
    /// When another program has the port.
    pub(super) fn open(
        state_dir: &Path,
        address: IpAddr,
        netns: Option<&Path>,
        free_port: impl FnOnce(),
    ) -> Result<Self> {
        let dir = state_dir.join(if address.is_ipv4() { "dns" } else { "dns-ipv6" });
        let bind = || DnsSockets::bind(address, netns);
        let (bound, listener) = match (bind(), take_over(&dir, address)) {
            (Err(error), Ok((sockets, listener))) if error.kind() == io::ErrorKind::AddrInUse => {
                (Ok(sockets), Some(listener))
            }
            // A previous process does not respond, or has sockets of another address or network
            // namespace.
            (bound, _) => {
                free_port();
                let bound = bound.or_else(|error| {
                    debug!(%error, %address, "cannot open the DNS port; retrying once");
                    bind()
                });
                (bound, None)
            }
        };

        let sockets = bound.with_context(|| {
            format!("cannot open port {DNS_LISTEN_PORT} of {address} for the cluster DNS")
        })?;
        Ok(Self {
            sockets: Arc::new(sockets),
            dir,
            listener,
        })
    }

    /// Sends the sockets to a new DNS process, which calls [`hold`].
    pub(super) fn send(&mut self, connection: &UnixStream) -> io::Result<()> {
        let listener = match self.listener.take() {
            Some(listener) => listener,
            None => listen(&self.dir)?,
        };
        send(connection, &self.sockets, self.listener.insert(listener))
    }
}

/// Receives the sockets of one address, and starts a thread that offers them to later agents. The
/// thread cancels `replaced` when this process must exit.
pub(super) fn hold(agent: impl AsFd, replaced: CancellationToken) -> io::Result<Arc<DnsSockets>> {
    let (sockets, listener) = receive(agent)?;
    let sockets = Arc::new(sockets);

    let offered = sockets.clone();
    std::thread::Builder::new().spawn(move || {
        if let Err(error) = hand_over(&offered, &listener) {
            warn!(%error, "cannot offer the DNS sockets to the next agent; exiting");
        }
        replaced.cancel();
    })?;
    Ok(sockets)
}

fn hand_over(sockets: &DnsSockets, listener: &UnixListener) -> io::Result<()> {
    loop {
        let (mut connection, _) = listener.accept()?;
        let sent = send(&connection, sockets, listener);
        match sent.and_then(|()| connection.read_exact(&mut [0])) {
            Ok(()) => return Ok(()),
            Err(error) => debug!(%error, "an agent has disconnected; keeping the DNS sockets"),
        }
    }
}

/// Gets the sockets from the process of the previous agent.
fn take_over(dir: &Path, address: IpAddr) -> io::Result<(DnsSockets, UnixListener)> {
    let connection = with_address(dir, |address| UnixStream::connect(address))?;
    connection.set_read_timeout(Some(TAKEOVER_TIMEOUT))?;

    let (sockets, listener) = receive(&connection)?;
    if sockets.udp.local_addr()?.ip() != address {
        return Err(io::ErrorKind::AddrNotAvailable.into());
    }
    Ok((sockets, listener))
}

fn send(connection: &UnixStream, sockets: &DnsSockets, listener: &UnixListener) -> io::Result<()> {
    let all = [sockets.udp.as_fd(), sockets.tcp.as_fd(), listener.as_fd()];
    descriptors::send(connection, &[0], &all)
}

fn receive(connection: impl AsFd) -> io::Result<(DnsSockets, UnixListener)> {
    let (_, received) = descriptors::receive(connection, &mut [0])?;
    let [udp, tcp, listener] =
        <[OwnedFd; 3]>::try_from(received).map_err(|_| io::ErrorKind::InvalidData)?;
    let sockets = DnsSockets {
        udp: udp.into(),
        tcp: tcp.into(),
    };
    Ok((sockets, listener.into()))
}

fn listen(dir: &Path) -> io::Result<UnixListener> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    with_address(dir, |address| {
        // If the file stays, `bind` reports that.
        let _ = fs::remove_file(address);
        UnixListener::bind(address)
    })
}

/// Calls `with` with an address of the Unix socket. The address begins with a descriptor, because
/// `dir` can be too long for it.
fn with_address<T>(dir: &Path, with: impl FnOnce(&str) -> io::Result<T>) -> io::Result<T> {
    let dir = File::open(dir)?;
    with(&format!("/proc/self/fd/{}/socket", dir.as_raw_fd()))
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::{TcpListener, UdpSocket};

    use super::*;

    #[test]
    fn queries_wait_for_the_next_agent() {
        let folder = tempfile::tempdir().unwrap();
        let address = IpAddr::from([127, 0, 0, 1]);
        let udp = UdpSocket::bind((address, 0)).unwrap();
        let tcp = TcpListener::bind((address, 0)).unwrap();
        UdpSocket::bind((address, 0))
            .unwrap()
            .send_to(b"query", udp.local_addr().unwrap())
            .unwrap();
        let listener = with_address(folder.path(), |address| UnixListener::bind(address)).unwrap();
        let holder = std::thread::spawn(move || hand_over(&DnsSockets { udp, tcp }, &listener));
        // The first agent has another address, and the second is killed before it has started a successor.
        take_over(folder.path(), [10, 96, 0, 10].into()).unwrap_err();
        take_over(folder.path(), address).unwrap();

        // An agent of an earlier version ends the process with one byte.
        let mut connection = with_address(folder.path(), |path| UnixStream::connect(path)).unwrap();
        let (sockets, _) = receive(&connection).unwrap();
        connection.write_all(&[0]).unwrap();
        holder.join().unwrap().unwrap();
        assert_eq!(sockets.udp.recv(&mut [0; 16]).unwrap(), 5);
    }
}
