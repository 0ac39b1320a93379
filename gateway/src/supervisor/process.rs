//! Gateway process, as the agent sees it. Dropping this handle leaves the process running.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, TcpListener};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use gateway_core::model::Config;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tokio::fs::{DirBuilder, File};
use tokio::net::UnixStream;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};
use watchdog::{DATA_PATH_LIMIT, PING_INTERVAL, Watchdog};

use crate::control::{Channel, Command, Launch, SocketDir};
use crate::settings::Settings;

const EXECUTABLE: &str = "/proc/self/exe";

pub(super) struct Process {
    pid: u32,
    /// Handle for sending signals. Unlike the process ID, it is never reused for another process.
    pidfd: OwnedFd,
    pub(super) channel: Channel,
    dir: Arc<SocketDir>,
    watchdog: Watchdog,
    /// Whether a task runs [`kill_when_hung`].
    is_pinged: bool,
}

/// Process that a previous agent has started.
pub(super) struct Adopted {
    pub(super) process: Process,
    pub(super) sockets: Vec<TcpListener>,
    /// Whether the process has the executable and the options of this agent.
    pub(super) is_current: bool,
}

impl Process {
    fn new(
        pid: u32,
        channel: Channel,
        dir: Arc<SocketDir>,
        settings: &Settings,
    ) -> io::Result<Process> {
        let id = i32::try_from(pid)
            .ok()
            .and_then(Pid::from_raw)
            .ok_or(io::ErrorKind::InvalidInput)?;
        Ok(Process {
            pid,
            pidfd: pidfd_open(id, PidfdFlags::empty())?,
            channel,
            dir,
            watchdog: Watchdog::new(vec![pid], DATA_PATH_LIMIT, &settings.state_dir),
            is_pinged: false,
        })
    }

    /// Sends a command, and returns its reply. Fails if the process hangs, but not if it is slow.
    async fn call(
        &mut self,
        command: &Command,
        sockets: &[BorrowedFd<'_>],
    ) -> io::Result<(String, Vec<TcpListener>)> {
        let reply = self.channel.call_without_timeout(command, sockets);
        self.watchdog.wait(reply).await
    }

    /// Starts to ping the process. The pings continue while the process drains.
    async fn start_pings(&mut self) -> io::Result<()> {
        let channel = self.dir.connect(self.pid).await?;
        tokio::spawn(kill_when_hung(
            channel,
            self.watchdog.clone(),
            self.pidfd.try_clone()?,
        ));
        self.is_pinged = true;
        Ok(())
    }

    /// Starts a process. It exits if this handle is dropped before the first configuration. A
    /// failure is logged, except after `shutdown`: a node that stops kills the process together
    /// with its containers.
    pub(super) async fn start(
        settings: &Settings,
        shutdown: CancellationToken,
    ) -> io::Result<Process> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(SocketDir::path(&settings.state_dir))
            .await?;
        let dir = Arc::new(SocketDir::open(&settings.state_dir)?);

        // The process gets its first control connection as stdin, and the access log as stdout.
        let (agent_end, process_end) = UnixStream::pair()?;
        let access_log = open_access_log(settings).await?;
        let mut child = tokio::process::Command::new(EXECUTABLE)
            .arg0("orlop")
            .args(["internal", "gateway", &launch_argument(settings)?])
            .env_clear()
            .envs(settings.environment.iter().cloned())
            .stdin(OwnedFd::from(process_end.into_std()?))
            .stdout(access_log)
            .spawn()?;
        let process = Process::new(
            child.id().ok_or(io::ErrorKind::NotFound)?,
            Channel(agent_end),
            dir,
            settings,
        )?;

        // Reap the process when it exits.
        tokio::spawn(async move {
            match child.wait().await {
                Ok(status) if status.success() || shutdown.is_cancelled() => {}
                Ok(status) => warn!("the gateway process has failed with {status}"),
                Err(error) => debug!(%error, "cannot get the exit status of the gateway process"),
            }
        });

        let enter_cgroup = settings.enter_cgroup.clone();
        let pid = process.pid;
        match tokio::task::spawn_blocking(move || enter_cgroup(pid)).await? {
            Ok(()) => Ok(process),
            Err(error) => {
                process.kill();
                Err(io::Error::other(format!(
                    "cannot move it to its cgroup: {error}"
                )))
            }
        }
    }

    /// Connects to the running processes of this node. Kills processes that hang, which frees
    /// their ports.
    pub(super) async fn adopt_all(settings: &Settings) -> Vec<Adopted> {
        let Some(dir) = SocketDir::open_if_present(&settings.state_dir).map(Arc::new) else {
            return Vec::new();
        };

        let mut adopted = Vec::new();
        for (pid, channel) in dir.connect_all().await {
            let Some(channel) = channel else {
                dir.remove(pid);
                continue;
            };
            let mut process = match Process::new(pid, channel, dir.clone(), settings) {
                Ok(process) => process,
                Err(error) => {
                    debug!(%error, pid, "cannot open a gateway process; removing its socket");
                    dir.remove(pid);
                    continue;
                }
            };

            match process.call(&Command::Adopt, &[]).await {
                Ok((process_argument, sockets)) => {
                    // A process without sockets was never configured, and is about to exit.
                    let is_current =
                        !sockets.is_empty() && is_current_argument(&process_argument, settings);
                    adopted.push(Adopted {
                        process,
                        sockets,
                        is_current,
                    });
                }
                Err(error) => {
                    warn!(%error, pid, "cannot take over the gateway process, killing it");
                    process.kill();
                }
            }
        }
        adopted
    }

    /// Returns when the process serves this configuration on these sockets. After an error, it is
    /// killed.
    pub(super) async fn configure(
        mut self,
        config: Arc<Config>,
        sockets: &[BorrowedFd<'_>],
    ) -> io::Result<Process> {
        if let Err(error) = self.call(&Command::Configure(config), sockets).await {
            self.kill();
            return Err(error);
        }

        if !self.is_pinged
            && let Err(error) = self.start_pings().await
        {
            warn!(%error, "cannot ping the gateway process; will retry at the next change");
        }
        Ok(self)
    }

    /// Returns the addresses of the removed endpoints that requests still use. A process that fails
    /// to reply is killed, which ends its requests. The supervisor then notices the exit.
    pub(super) async fn busy_addresses(&mut self) -> BTreeSet<IpAddr> {
        let reply = self.call(&Command::BusyAddresses, &[]).await;
        match reply.and_then(|(json, _)| serde_json::from_str(&json).map_err(io::Error::from)) {
            Ok(addresses) => addresses,
            Err(error) => {
                warn!(%error, "cannot ask the gateway process for its requests, killing it");
                // Fails if the process has already exited.
                let _ = pidfd_send_signal(&self.pidfd, Signal::KILL);
                BTreeSet::new()
            }
        }
    }

    /// Returns when the process accepts no more connections. It exits after its last connection, or
    /// after `timeout`.
    pub(super) async fn drain(mut self, timeout: Duration) {
        match self.call(&Command::Drain(timeout.as_secs()), &[]).await {
            Ok(_) => self.dir.remove(self.pid),
            Err(error) => {
                debug!(%error, pid = self.pid, "cannot drain a gateway process; killing it");
                self.kill();
            }
        }
    }

    pub(super) fn kill(self) {
        // Fails if the process has already exited.
        let _ = pidfd_send_signal(&self.pidfd, Signal::KILL);
        self.dir.remove(self.pid);
    }
}

/// Pings a process until it exits, and kills it if it hangs. The supervisor then notices the exit.
async fn kill_when_hung(mut channel: Channel, watchdog: Watchdog, pidfd: OwnedFd) {
    let error = loop {
        let reply = channel.call_without_timeout(&Command::Ping, &[]);
        if let Err(error) = watchdog.wait(reply).await {
            break error;
        }
        tokio::time::sleep(PING_INTERVAL).await;
    };

    if watchdog::is_hang(&error) {
        warn!(%error, "the gateway process hangs, killing it");
        // Fails if the process has already exited.
        let _ = pidfd_send_signal(&pidfd, Signal::KILL);
    } else {
        debug!(%error, "cannot ping a gateway process; assuming it exited");
    }
}

/// Returns whether this agent would start a process with the same argument.
fn is_current_argument(process_argument: &str, settings: &Settings) -> bool {
    match launch_argument(settings) {
        Ok(expected) => expected == process_argument,
        Err(error) => {
            warn!(%error, "cannot tell whether the gateway process is up to date; replacing it");
            false
        }
    }
}

/// Returns the argument of a process that this agent starts.
fn launch_argument(settings: &Settings) -> io::Result<String> {
    let executable = std::fs::metadata(EXECUTABLE)?;
    Ok(serde_json::to_string(&Launch {
        state_dir: settings.state_dir.clone(),
        netns: settings.netns.clone(),
        options: settings.options.clone(),
        executable_id: format!(
            "{}-{}-{}",
            executable.dev(),
            executable.ino(),
            executable.mtime()
        ),
    })?)
}

/// Opens the access log, which is the stdout of the process.
async fn open_access_log(settings: &Settings) -> io::Result<Stdio> {
    let Some(path) = &settings.options.access_log else {
        return Ok(Stdio::null());
    };
    let file = File::options()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(path)
        .await;
    let file =
        file.map_err(|error| io::Error::other(format!("cannot open {}: {error}", path.display())))?;
    Ok(file.into_std().await.into())
}
