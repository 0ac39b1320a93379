//! Protocol between the agent and a gateway process: commands and replies on a Unix socket, with
//! listening sockets attached.
//!
//! A message consists of:
//!
//! 1. the length of the JSON and the number of sockets (32 bits each, big-endian),
//! 2. the JSON,
//! 3. one byte for each socket, to which the file descriptor is attached.
//!
//! This format, [`Command::Adopt`] and [`Command::Drain`] must stay compatible between versions,
//! because an upgraded agent uses them to replace the running process.

use std::fs::File;
use std::io;
use std::net::TcpListener;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use gateway_core::error_counts::{Query, Report};
use gateway_core::model::Config;
use hostnet::descriptors;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::UnixStream;
use tracing::{debug, warn};

use crate::settings::Options;

/// Maximum time for a command and its reply.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum length of the JSON in a message, in bytes.
const MAX_LENGTH: u32 = 256 << 20;

/// Argument of `orlop internal gateway`, as JSON. The agent replaces a process that was started
/// with a different argument.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Launch {
    pub(crate) state_dir: PathBuf,
    pub(crate) netns: Option<PathBuf>,
    pub(crate) options: Options,
    /// Text that changes when the executable is replaced.
    pub(crate) executable_id: String,
}

/// Message from the agent. Each has one reply, which is a string.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    /// Replies with the argument of the process, and with its listening sockets.
    Adopt,
    /// Replaces the configuration. The attached sockets replace the listening sockets.
    Configure(Arc<Config>),
    /// Replies when each worker has run a task.
    Ping,
    /// Replies with the metrics.
    Metrics,
    /// Replies with a [`Report`] as JSON.
    RouteErrors(Query),
    /// Turns the connection into a stream of messages about the use of Services that can be scaled
    /// to zero.
    WatchIdle,
    /// Replies with the IP addresses of the removed endpoints that requests still use, as JSON.
    BusyAddresses,
    /// Closes the listening sockets. The process exits after its last connection, or after this
    /// many seconds.
    Drain(u64),
}

/// Connection between the agent and a gateway process.
pub(crate) struct Channel(pub(crate) UnixStream);

/// Directory with the socket of each gateway process of a node, named by its process ID. Only root
/// can enter it.
pub(crate) struct SocketDir {
    /// Sockets are addressed through `/proc/self/fd` and this descriptor, because the real path can
    /// exceed the length limit of a Unix socket address.
    dir: File,
}

// === impl Channel ===

impl Channel {
    /// Sends a command, and returns its reply.
    pub(crate) async fn call(
        &mut self,
        command: &Command,
        sockets: &[BorrowedFd<'_>],
    ) -> io::Result<(String, Vec<TcpListener>)> {
        tokio::time::timeout(CALL_TIMEOUT, self.call_without_timeout(command, sockets)).await?
    }

    /// Like [`Channel::call`], for a caller that would kill the process after a timeout.
    pub(crate) async fn call_without_timeout(
        &mut self,
        command: &Command,
        sockets: &[BorrowedFd<'_>],
    ) -> io::Result<(String, Vec<TcpListener>)> {
        self.send(command, sockets).await?;
        self.receive().await
    }

    pub(crate) async fn send(
        &mut self,
        message: &impl Serialize,
        sockets: &[BorrowedFd<'_>],
    ) -> io::Result<()> {
        let json = serde_json::to_vec(message)?;
        for count in [json.len(), sockets.len()] {
            self.0
                .write_u32(count.try_into().map_err(io::Error::other)?)
                .await?;
        }
        self.0.write_all(&json).await?;

        for socket in sockets {
            self.0
                .async_io(Interest::WRITABLE, || {
                    descriptors::send(&self.0, &[0], &[*socket])
                })
                .await?;
        }
        Ok(())
    }

    pub(crate) async fn receive<T: DeserializeOwned>(
        &mut self,
    ) -> io::Result<(T, Vec<TcpListener>)> {
        let length = self.0.read_u32().await?;
        let socket_count = self.0.read_u32().await?;
        if length > MAX_LENGTH {
            return Err(io::Error::other(format!(
                "a message of {length} bytes is too long"
            )));
        }

        let mut json = vec![0; length as usize];
        self.0.read_exact(&mut json).await?;

        let mut sockets = Vec::new();
        for _ in 0..socket_count {
            let receive = || descriptors::receive(&self.0, &mut [0]);
            let (_, mut received) = self.0.async_io(Interest::READABLE, receive).await?;
            let socket = received
                .pop()
                .ok_or_else(|| io::Error::other("a socket is missing from the message"))?;
            sockets.push(socket.into());
        }
        Ok((serde_json::from_slice(&json)?, sockets))
    }

    /// Waits until the other process has closed the connection, or has sent something that is not a
    /// reply.
    pub(crate) async fn closed(&mut self) {
        // Data, the end of the stream and errors all mean that the connection is unusable.
        let _ = self.0.read_u8().await;
    }
}

// === impl SocketDir ===

impl SocketDir {
    /// Returns the path of the directory.
    pub(crate) fn path(state_dir: &Path) -> PathBuf {
        state_dir.join("gateway")
    }

    pub(crate) fn open(state_dir: &Path) -> io::Result<SocketDir> {
        Ok(SocketDir {
            dir: File::open(SocketDir::path(state_dir))?,
        })
    }

    /// Opens the directory. Returns `None` if no gateway process has run yet, or after logging an
    /// error.
    pub(crate) fn open_if_present(state_dir: &Path) -> Option<SocketDir> {
        match SocketDir::open(state_dir) {
            Ok(dir) => Some(dir),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                let path = SocketDir::path(state_dir);
                warn!(%error, ?path, "cannot open the control sockets; assuming no gateway runs");
                None
            }
        }
    }

    /// Returns a short path for an entry of the directory.
    fn entry_path(&self, name: impl std::fmt::Display) -> String {
        format!("/proc/self/fd/{}/{name}", self.dir.as_raw_fd())
    }

    /// Creates the socket of this process.
    pub(crate) fn listen(&self) -> io::Result<UnixListener> {
        let pid = std::process::id();
        self.remove(pid);
        UnixListener::bind(self.entry_path(pid))
    }

    pub(crate) fn remove(&self, pid: u32) {
        // A leftover socket does no harm, because connections to it are refused.
        if let Err(error) = std::fs::remove_file(self.entry_path(pid))
            && error.kind() != io::ErrorKind::NotFound
        {
            debug!(%error, pid, "cannot remove a control socket; leaving it");
        }
    }

    pub(crate) async fn connect(&self, pid: u32) -> io::Result<Channel> {
        UnixStream::connect(self.entry_path(pid)).await.map(Channel)
    }

    /// Returns the process IDs of all sockets, each with a connection if the process still listens.
    pub(crate) async fn connect_all(&self) -> Vec<(u32, Option<Channel>)> {
        let mut channels = Vec::new();
        for pid in self.process_ids() {
            match self.connect(pid).await {
                Ok(channel) => channels.push((pid, Some(channel))),
                Err(error) => {
                    debug!(%error, pid, "cannot connect to a gateway process; assuming it exited");
                    channels.push((pid, None));
                }
            }
        }
        channels
    }

    /// Returns a connection to each process that still listens.
    async fn connect_running(&self) -> Vec<Channel> {
        let channels = self.connect_all().await;
        channels
            .into_iter()
            .filter_map(|(_, channel)| channel)
            .collect()
    }

    /// Returns the process IDs after which the sockets are named.
    fn process_ids(&self) -> Vec<u32> {
        match std::fs::read_dir(self.entry_path(".")) {
            Ok(entries) => entries
                .flatten()
                .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
                .collect(),
            Err(error) => {
                warn!(%error, "cannot list the control sockets; assuming no gateway runs");
                Vec::new()
            }
        }
    }
}

/// Returns the metrics of a node's gateway in the text format of Prometheus. Empty if no gateway
/// process runs.
pub fn metrics(state_dir: PathBuf) -> BoxFuture<'static, String> {
    Box::pin(async move {
        let Some(dir) = SocketDir::open_if_present(&state_dir) else {
            return String::new();
        };

        for mut channel in dir.connect_running().await {
            match channel.call(&Command::Metrics, &[]).await {
                Ok((text, _)) => return text,
                Err(error) => debug!(%error, "a gateway process sent no metrics; skipping it"),
            }
        }
        String::new()
    })
}

/// Returns the [`Report`] of a node's gateway for a [`Query`], both as JSON. It is empty if no
/// gateway process runs.
///
/// # Errors
/// If the query is invalid, or gateway processes run but none replies.
pub fn route_errors(state_dir: PathBuf, query: String) -> BoxFuture<'static, io::Result<String>> {
    Box::pin(async move {
        let command = Command::RouteErrors(serde_json::from_str(&query)?);
        let mut result = Ok(serde_json::to_string(&Report::default())?);
        let dir = match SocketDir::open(&state_dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return result,
            dir => dir?,
        };

        // Return the first reply, or else the last error.
        for mut channel in dir.connect_running().await {
            match channel.call(&command, &[]).await {
                Ok((json, _)) => return Ok(json),
                Err(error) => result = Err(error),
            }
        }
        result
    })
}
