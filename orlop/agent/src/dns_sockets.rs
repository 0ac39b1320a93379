//! Keeps the sockets of the cluster DNS open while no agent runs, so that queries wait for the next one.
//!
//! For each address, a process of its own holds them, and never reads from them. Its stdin is the UDP socket, its stdout the TCP socket, and
//! its stderr a listening Unix socket. To each connection it sends one byte with these three descriptors, and it exits if
//! it gets a byte back. This must stay compatible between versions: each agent replaces the process of the previous one.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Write};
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
use runtime::cgroup::CgroupManager;
use tokio::process::{Child, Command};
use tracing::{debug, warn};

/// Maximum time for the previous process to send the sockets.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before a process that has exited or could not be started is started again.
const RESTART_DELAY: Duration = Duration::from_secs(10);

/// Sockets of the node's DNS server, and the process that holds them.
pub struct SocketHolder {
    sockets: Arc<DnsSockets>,
    /// Directory of the Unix socket. Only root can enter it.
    dir: PathBuf,
    /// Cgroup of the process. Removing it is what ends the process when the node is removed.
    cgroup: String,
    /// Unix socket of the previous process, and the connection to it.
    previous: Option<(UnixListener, UnixStream)>,
}

fn cgroup(cgroup_root: &str) -> String {
    format!("{cgroup_root}/dns")
}

/// Ends the process that holds the sockets, if there is one. This frees the DNS port. Blocks.
pub fn release(cgroup_root: &str) {
    if let Err(error) =
        CgroupManager::detect().and_then(|cgroups| cgroups.remove(&cgroup(cgroup_root)))
    {
        warn!(%error, "cannot end the process that holds the DNS port");
    }
}

/// Calls `with` with an address of the Unix socket. It begins with a descriptor, because `dir` can be too long for it.
fn with_address<T>(dir: &Path, with: impl FnOnce(&str) -> io::Result<T>) -> io::Result<T> {
    let dir = File::open(dir)?;
    with(&format!("/proc/self/fd/{}/socket", dir.as_raw_fd()))
}

// === impl SocketHolder ===

impl SocketHolder {
    /// Binds the DNS port of `address`, or takes the sockets over from the previous agent. Blocks.
    ///
    /// It can end the processes of all addresses. So open all holders before any of them runs.
    ///
    /// # Errors
    /// When another program has the port.
    pub fn open(
        state_dir: &Path,
        cgroup_root: &str,
        address: IpAddr,
        netns: Option<&Path>,
    ) -> Result<Self> {
        let dir = state_dir.join(if address.is_ipv4() { "dns" } else { "dns-ipv6" });
        let bind = || DnsSockets::bind(address, netns);
        let (bound, previous) = match (bind(), take_over(&dir, address)) {
            (Err(error), Ok((sockets, previous))) if error.kind() == io::ErrorKind::AddrInUse => {
                (Ok(sockets), Some(previous))
            }
            // A previous process does not respond, or has sockets of another address or network namespace.
            (bound, _) => {
                release(cgroup_root);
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
            cgroup: cgroup(cgroup_root),
            previous,
        })
    }

    /// Returns the sockets on which queries arrive.
    pub fn sockets(&self) -> Arc<DnsSockets> {
        self.sockets.clone()
    }

    /// Keeps a process running that holds the sockets. It goes on when the future is dropped.
    pub async fn run(mut self) {
        loop {
            let outcome = match hostfs::blocking::run(|| self.start()) {
                Ok(mut child) => child
                    .wait()
                    .await
                    .map_or_else(|error| error.to_string(), |status| status.to_string()),
                Err(error) => error.to_string(),
            };
            warn!(
                outcome,
                "no process holds the DNS port, will retry; until then, a restart of the agent loses queries"
            );
            tokio::time::sleep(RESTART_DELAY).await;
        }
    }

    /// Starts a process, and then ends the previous one.
    fn start(&mut self) -> io::Result<Child> {
        let listener = match &self.previous {
            Some((listener, _)) => listener.try_clone()?,
            None => self.listen()?,
        };
        let cgroups = CgroupManager::detect()?;
        cgroups
            .create(&self.cgroup, &cri::CgroupResources::default())
            .map_err(io::Error::other)?;
        let mut child = Command::new("/proc/self/exe")
            .arg0("orlop")
            .args(["internal", "dns-sockets"])
            .env_clear()
            .current_dir("/")
            .process_group(0)
            .stdin(OwnedFd::from(self.sockets.udp.try_clone()?))
            .stdout(OwnedFd::from(self.sockets.tcp.try_clone()?))
            .stderr(OwnedFd::from(listener))
            .spawn()?;
        let pid = child.id().ok_or(io::ErrorKind::NotFound)?.to_string();
        let dirs = cgroups.dirs(&self.cgroup);
        if let Err(error) = dirs
            .iter()
            .try_for_each(|dir| fs::write(dir.join("cgroup.procs"), &pid))
        {
            child.start_kill()?;
            return Err(error);
        }
        if let Some((_, mut connection)) = self.previous.take() {
            // This fails only if that process has already exited.
            let _ = connection.write_all(&[0]);
        }
        Ok(child)
    }

    fn listen(&self) -> io::Result<UnixListener> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.dir)?;
        with_address(&self.dir, |address| {
            // If the file stays, `bind` reports that.
            let _ = fs::remove_file(address);
            UnixListener::bind(address)
        })
    }
}

/// Gets the sockets from the process of the previous agent.
fn take_over(dir: &Path, address: IpAddr) -> io::Result<(DnsSockets, (UnixListener, UnixStream))> {
    let connection = with_address(dir, |address| UnixStream::connect(address))?;
    connection.set_read_timeout(Some(TAKEOVER_TIMEOUT))?;
    let (_, received) = descriptors::receive(&connection, &mut [0])?;
    let [udp, tcp, listener] =
        <[OwnedFd; 3]>::try_from(received).map_err(|_| io::ErrorKind::InvalidData)?;
    let sockets = DnsSockets {
        udp: udp.into(),
        tcp: tcp.into(),
    };
    if sockets.udp.local_addr()?.ip() != address {
        return Err(io::ErrorKind::AddrNotAvailable.into());
    }
    Ok((sockets, (listener.into(), connection)))
}

/// Runs `orlop internal dns-sockets`, until an agent has started its successor.
///
/// # Errors
/// When stderr is not a listening Unix socket.
pub fn hold() -> io::Result<()> {
    nix::sys::prctl::set_name(c"orlop-dns")?;
    let listener = UnixListener::from(io::stderr().as_fd().try_clone_to_owned()?);
    hand_over(&io::stdin(), &io::stdout(), &listener)
}

fn hand_over(udp: &impl AsFd, tcp: &impl AsFd, listener: &UnixListener) -> io::Result<()> {
    let sockets = [udp.as_fd(), tcp.as_fd(), listener.as_fd()];
    loop {
        let (mut connection, _) = listener.accept()?;
        let sent = descriptors::send(&connection, &[0], &sockets);
        match sent.and_then(|()| connection.read_exact(&mut [0])) {
            Ok(()) => return Ok(()),
            Err(error) => debug!(%error, "cannot hand over the DNS sockets; keeping them"),
        }
    }
}

#[cfg(test)]
mod tests {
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
        let holder = std::thread::spawn(move || hand_over(&udp, &tcp, &listener));
        // The first agent has another address, and the second is killed before it has started a successor.
        take_over(folder.path(), [10, 96, 0, 10].into()).unwrap_err();
        take_over(folder.path(), address).unwrap();
        let (sockets, (_, mut connection)) = take_over(folder.path(), address).unwrap();
        connection.write_all(&[0]).unwrap();
        holder.join().unwrap().unwrap();
        assert_eq!(sockets.udp.recv(&mut [0; 16]).unwrap(), 5);
    }
}
