//! Control socket of the WireGuard process, through which the agent and the server of its host
//! follow it.
//!
//! Both directions have one line of JSON for each change: [`LocalStatus`] from the process, and a
//! list of addresses of servers from the agent. This must stay compatible between versions.
//!
//! An empty line is a ping. The process returns it when its helper has answered too.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde::{Deserialize, Serialize};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
pub use wireguard_core::servers::ServerAddresses;

use crate::helper::{Helper, Request};

/// What the process tells the others on its host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LocalStatus {
    /// Text with which the agent recognises a process that has its own executable and settings.
    pub launch: String,
    /// Overlay addresses. Empty until they are assigned, and are on the network device.
    pub addresses: Vec<IpAddr>,
    /// Servers of the cluster.
    pub servers: Vec<ServerStatus>,
    /// Reason why the last connection to a server has failed, or why the key is not registered.
    pub problem: Option<String>,
}

/// How this host reaches one server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ServerStatus {
    /// Member id.
    pub member: u64,
    /// `HOST:PORT` that it announces.
    pub announced: String,
    /// Whether it runs this node.
    pub is_own: bool,
    /// `HOST:PORT` of the last connection to it.
    pub reached_at: Option<String>,
    /// All its addresses.
    pub addresses: ServerAddresses,
}

/// Connection to a running process.
pub struct Connection {
    lines: Lines<BufReader<OwnedReadHalf>>,
    writer: OwnedWriteHalf,
    /// Unlike the process ID, it never refers to another process.
    pidfd: OwnedFd,
}

/// Returns an address of the socket. It begins with the descriptor of its directory, whose path can
/// be too long.
fn address(dir: &File) -> String {
    format!("/proc/self/fd/{}/socket", dir.as_raw_fd())
}

/// Creates the directory, which only root can enter, and the socket in it.
pub(crate) fn listen(dir: &Path) -> io::Result<std::os::unix::net::UnixListener> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let dir = File::open(dir)?;
    // If the file stays, `bind` reports that.
    let _ = fs::remove_file(address(&dir));
    let listener = std::os::unix::net::UnixListener::bind(address(&dir))?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// Sends `status` to all clients, and passes their addresses of servers to `servers`.
pub(crate) async fn serve(
    listener: UnixListener,
    status: watch::Receiver<LocalStatus>,
    servers: watch::Sender<Vec<String>>,
    helper: Helper,
) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                tokio::spawn(serve_client(
                    stream,
                    status.clone(),
                    servers.clone(),
                    helper.clone(),
                ));
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a control connection; retrying");
                tokio::time::sleep(wireguard_core::paths::TICK).await;
            }
        }
    }
}

async fn serve_client(
    stream: UnixStream,
    mut status: watch::Receiver<LocalStatus>,
    servers: watch::Sender<Vec<String>>,
    helper: Helper,
) -> io::Result<()> {
    let (reader, mut writer) = stream.into_split();
    let mut lines = BufReader::new(reader).lines();
    status.mark_changed();
    loop {
        tokio::select! {
            Ok(()) = status.changed() => {
                let line = line(&*status.borrow_and_update())?;
                writer.write_all(&line).await?;
            }
            line = lines.next_line() => {
                let Some(line) = line? else { return Ok(()) };
                if line.is_empty() {
                    helper.call::<()>(Request::Ping).await?;
                    writer.write_all(b"\n").await?;
                } else {
                    servers.send_replace(serde_json::from_str(&line)?);
                }
            }
        }
    }
}

fn line(value: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(value)?;
    line.push(b'\n');
    Ok(line)
}

// === impl Connection ===

impl Connection {
    /// Connects to the process with the directory `dir`.
    ///
    /// # Errors
    /// If none is running.
    pub async fn open(dir: &Path) -> io::Result<Connection> {
        let dir = tokio::fs::File::open(dir).await?.into_std().await;
        let stream = UnixStream::connect(address(&dir)).await?;
        let pid = stream
            .peer_cred()?
            .pid()
            .and_then(Pid::from_raw)
            .ok_or(io::ErrorKind::NotFound)?;
        let (reader, writer) = stream.into_split();
        Ok(Connection {
            lines: BufReader::new(reader).lines(),
            writer,
            pidfd: pidfd_open(pid, PidfdFlags::empty())?,
        })
    }

    /// Returns the next status; the first time, the current one. Cancel-safe.
    ///
    /// # Errors
    /// If the process has exited.
    pub async fn next(&mut self) -> io::Result<LocalStatus> {
        Ok(serde_json::from_str(
            &self
                .lines
                .next_line()
                .await?
                .ok_or(io::ErrorKind::UnexpectedEof)?,
        )?)
    }

    /// Waits until the process and its helper have answered. Returns the status if it has changed
    /// meanwhile. Only a process of this version understands a ping.
    ///
    /// # Errors
    /// If the process or its helper has exited.
    pub async fn ping(&mut self) -> io::Result<Option<LocalStatus>> {
        self.writer.write_all(b"\n").await?;

        let mut status = None;
        while let Some(line) = self.lines.next_line().await? {
            if line.is_empty() {
                return Ok(status);
            }
            status = Some(serde_json::from_str(&line)?);
        }
        Err(io::ErrorKind::UnexpectedEof.into())
    }

    /// Sets further addresses (`HOST:PORT`) at which the process looks for servers.
    ///
    /// # Errors
    /// If the process has exited.
    pub async fn set_servers(&mut self, addresses: &[String]) -> io::Result<()> {
        self.writer.write_all(&line(&addresses)?).await
    }

    /// Kills the process, and waits until it has exited. Its network device and its routes stay.
    ///
    /// # Errors
    /// If it has already exited.
    pub async fn kill(self) -> io::Result<()> {
        pidfd_send_signal(&self.pidfd, Signal::KILL)?;
        // SAFETY: an `OwnedFd` keeps its descriptor open, and always names the same one.
        unsafe { AsyncFd::register(self.pidfd) }?
            .readable()
            .await
            .map(drop)
    }
}
