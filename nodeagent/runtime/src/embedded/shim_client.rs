//! Agent-side client of the zygote and the shims.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixListener;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use cri::RuntimeError;
use hostnet::descriptors;
use nix::sys::socket::sockopt::ReceiveTimeout;
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockType, recv, setsockopt, socketpair};
use nix::sys::time::{TimeVal, TimeValLike};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use crate::LOW_MEMORY_MALLOC_CONF;
use crate::shim::protocol::{self, FrameType, ParseResult};
use crate::shim::{ARGV, bundle, executable, zygote};

/// Maximum time in seconds until the zygote has started a process.
const ZYGOTE_TIMEOUT_SECONDS: i64 = 30;

/// Starts shims through a zygote process. Starts the zygote on demand, because it exits when idle.
pub struct ZygoteClient {
    cgroups: Vec<PathBuf>,
    running: Mutex<Option<ZygoteProcess>>,
}

struct ZygoteProcess {
    socket: OwnedFd,
    child: Child,
}

impl Drop for ZygoteProcess {
    fn drop(&mut self) {
        // The zygote exits when its socket closes. Reap it.
        let _ =
            nix::sys::socket::shutdown(self.socket.as_raw_fd(), nix::sys::socket::Shutdown::Both);
        let _ = self.child.wait();
    }
}

// === impl ZygoteClient ===

impl ZygoteClient {
    /// Creates a client whose shims run in these cgroup directories.
    pub fn new(cgroups: Vec<PathBuf>) -> ZygoteClient {
        ZygoteClient {
            cgroups,
            running: Mutex::new(None),
        }
    }

    /// Starts the shim of a container. Blocks for about a millisecond.
    ///
    /// # Errors
    /// If the shim's socket cannot be created, or the zygote fails or does not answer.
    pub fn start_shim(&self, dir: &Path) -> io::Result<()> {
        let socket = dir.join(bundle::SOCKET_FILE);
        // Usually there is no stale socket. If it cannot be removed, `bind` reports the error.
        let _ = std::fs::remove_file(&socket);
        let listener = UnixListener::bind(short_path(&open_path(dir)?).join(bundle::SOCKET_FILE))?;
        self.request(zygote::SHIM, &[dir], Some(&listener))
            .map(|_| ())
    }

    /// Creates a PID namespace pinned at `pin`. Returns the pid of its pause process, which runs in
    /// the cgroup with these directories.
    ///
    /// # Errors
    /// If the zygote fails or does not answer.
    pub fn create_pid_namespace(&self, pin: &Path, cgroups: &[PathBuf]) -> io::Result<i32> {
        let paths: Vec<&Path> = std::iter::once(pin)
            .chain(cgroups.iter().map(PathBuf::as_path))
            .collect();
        self.request(zygote::PAUSE, &paths, None)
    }

    /// Stops the zygote.
    pub fn stop(&self) {
        self.running.lock().take();
    }

    fn request(
        &self,
        kind: u8,
        paths: &[&Path],
        listener: Option<&UnixListener>,
    ) -> io::Result<i32> {
        let mut message = vec![kind];
        let paths: Vec<&[u8]> = paths
            .iter()
            .map(|path| path.as_os_str().as_bytes())
            .collect();
        message.extend(paths.join(&0));
        let fds: Vec<_> = listener.into_iter().map(AsFd::as_fd).collect();

        let mut slot = self.running.lock();
        let mut buffer = [0u8; 256];
        for is_retry in [false, true] {
            let mut running = match slot.take() {
                Some(running) => running,
                None => self.spawn()?,
            };
            let sent = descriptors::send(&running.socket, &message, &fds);
            let response = sent.and_then(|()| {
                recv(running.socket.as_raw_fd(), &mut buffer, MsgFlags::empty())
                    .map_err(io::Error::from)
            });
            match response {
                Ok(length) if length > 0 => {
                    *slot = Some(running);
                    // The response is a pid, or `!` and an error message.
                    let text = String::from_utf8_lossy(&buffer[..length]);
                    return text
                        .parse()
                        .map_err(|_| io::Error::other(text.trim_start_matches('!').to_owned()));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    return Err(io::Error::other(
                        "the zygote process, which starts the shims, does not answer",
                    ));
                }
                // The zygote exited because it was idle. Retry once with a new one.
                _ if !is_retry => {
                    let _ = running.child.try_wait();
                }
                Ok(_) => break,
                Err(error) => return Err(error),
            }
        }
        Err(io::Error::other(
            "the zygote process, which starts the shims, has exited",
        ))
    }

    fn spawn(&self) -> io::Result<ZygoteProcess> {
        let (agent_socket, zygote_socket) = socketpair(
            AddressFamily::Unix,
            SockType::SeqPacket,
            None,
            SockFlag::SOCK_CLOEXEC,
        )?;
        // A process with a low memory limit can be killed before it answers.
        setsockopt(
            &agent_socket,
            ReceiveTimeout,
            &TimeVal::seconds(ZYGOTE_TIMEOUT_SECONDS),
        )?;

        let executable = executable::open_protected()?;
        let child = Command::new(format!("/proc/self/fd/{}", executable.as_raw_fd()))
            .arg0("orlop")
            .args(ARGV)
            .arg("zygote")
            .args(&self.cgroups)
            .env_clear()
            .env(LOW_MEMORY_MALLOC_CONF.0, LOW_MEMORY_MALLOC_CONF.1)
            .stdin(Stdio::from(zygote_socket))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        Ok(ZygoteProcess {
            socket: agent_socket,
            child,
        })
    }
}

fn open_path(dir: &Path) -> io::Result<File> {
    File::options()
        .read(true)
        .custom_flags(libc::O_PATH | libc::O_DIRECTORY)
        .open(dir)
}

/// Returns a short path of an open directory, because Unix socket paths are limited to 107 bytes.
fn short_path(dir: &File) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd()))
}

/// Open connection to a shim that has accepted the request.
pub struct ShimConnection {
    /// The socket.
    pub stream: UnixStream,
    /// Bytes received after the response.
    pub rest: Vec<u8>,
}

/// Error of a request to a shim.
#[derive(Debug, thiserror::Error)]
pub enum ShimError {
    /// The connection failed or was closed.
    #[error("cannot reach the container's shim: {0}")]
    Gone(#[from] io::Error),
    /// The shim returned an error.
    #[error("{0}")]
    Refused(String),
}

// === impl ShimError ===

impl ShimError {
    /// Whether the container has no shim: its socket is missing or nothing listens on it.
    pub fn is_absent(&self) -> bool {
        use io::ErrorKind::{ConnectionRefused, NotFound};
        matches!(self, ShimError::Gone(error) if matches!(error.kind(), ConnectionRefused | NotFound))
    }
}

impl From<ShimError> for RuntimeError {
    fn from(error: ShimError) -> RuntimeError {
        RuntimeError::Internal(error.to_string())
    }
}

/// Maximum time for the response to a request. The shim waits less for what a container can delay:
/// its start, and the start of an exec'd process.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(75);

/// Sends a request to a container's shim and waits for the response.
///
/// # Errors
/// [`ShimError::Gone`] if the shim is unreachable or does not answer in time, and
/// [`ShimError::Refused`] if it rejects the request.
pub async fn request(
    dir: &Path,
    kind: FrameType,
    body: &[u8],
) -> Result<ShimConnection, ShimError> {
    let response = tokio::time::timeout(RESPONSE_TIMEOUT, request_without_timeout(dir, kind, body));
    response
        .await
        .unwrap_or_else(|_| Err(ShimError::Gone(io::ErrorKind::TimedOut.into())))
}

/// Sends a signal to the container's init process. Returns false if the shim does not confirm this
/// within `timeout`: it is lost, or it waits for the container.
pub async fn signal(dir: &Path, signal: i32, timeout: Duration) -> bool {
    let body = [signal as u8];
    let request = request_without_timeout(dir, FrameType::Signal, &body);
    match tokio::time::timeout(timeout, request).await {
        Ok(Ok(_)) => true,
        Ok(Err(error)) => {
            tracing::debug!(?dir, signal, %error, "cannot send a signal through the shim");
            false
        }
        Err(error) => {
            tracing::debug!(?dir, signal, %error, "the shim did not confirm a signal");
            false
        }
    }
}

async fn request_without_timeout(
    dir: &Path,
    kind: FrameType,
    body: &[u8],
) -> Result<ShimConnection, ShimError> {
    let dir = open_path(dir)?;
    let mut stream = UnixStream::connect(short_path(&dir).join(bundle::SOCKET_FILE)).await?;
    stream.write_all(&protocol::request(kind, body)).await?;

    let mut rest = Vec::new();
    match next_frame(&mut stream, &mut rest).await? {
        Some((FrameType::Ok, _)) => Ok(ShimConnection { stream, rest }),
        Some((FrameType::Error, text)) => Err(ShimError::Refused(
            String::from_utf8_lossy(&text).into_owned(),
        )),
        Some(_) => Err(ShimError::Refused(
            "unexpected response from the container's shim".to_owned(),
        )),
        None => Err(ShimError::Gone(io::ErrorKind::UnexpectedEof.into())),
    }
}

/// Waits until a container exits and returns its exit code. `None` if the connection to the shim
/// failed.
pub async fn wait(dir: &Path) -> Option<i32> {
    let response = async {
        let mut connection = request(dir, FrameType::Wait, b"").await?;
        next_frame(&mut connection.stream, &mut connection.rest)
            .await
            .map_err(ShimError::from)
    };
    match response.await {
        Ok(Some((FrameType::Exit, status))) => Some(exit_code(&status)),
        Ok(_) => None,
        Err(error) => {
            tracing::debug!(?dir, %error, "cannot wait for the shim; reading its records instead");
            None
        }
    }
}

/// Decodes the exit code in the payload of [`FrameType::Exit`].
pub fn exit_code(payload: &[u8]) -> i32 {
    payload.try_into().map_or(255, i32::from_le_bytes)
}

/// Reads the next frame. `None` if the shim has closed the connection.
///
/// # Errors
/// If the connection fails or the frame is malformed.
pub async fn next_frame(
    stream: &mut (impl AsyncReadExt + Unpin),
    buffer: &mut Vec<u8>,
) -> io::Result<Option<(FrameType, Vec<u8>)>> {
    loop {
        match protocol::parse(buffer) {
            ParseResult::Frame(kind, payload, used) => {
                let payload = payload.to_vec();
                buffer.drain(..used);
                return Ok(Some((kind, payload)));
            }
            ParseResult::Malformed => return Err(io::ErrorKind::InvalidData.into()),
            ParseResult::Incomplete => {}
        }
        if stream.read_buf(buffer).await? == 0 {
            return Ok(None);
        }
    }
}
