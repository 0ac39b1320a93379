//! How an agent process is told to stop, and what then happens to its containers.

use std::os::fd::AsFd;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use config::component::TerminationSignals;
use config::data_dir::{AGENT_LOCK, DataDir};
use futures::future::BoxFuture;
use nodeagent_core::lifecycle::NodeStopReason;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::net::unix::pipe;
use tokio::signal::unix::{SignalKind, signal};

/// Line on stdin that tells the agent of a local cluster to stop its containers.
pub const STOP: &str = "stop";
/// Line on stdin that tells such an agent to kill the containers that have not stopped yet.
pub const KILL: &str = "kill";

/// Maximum time for systemd to say whether the host shuts down.
const SYSTEMD_TIMEOUT: Duration = Duration::from_secs(5);

/// What happens to the containers when an agent process stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopMode {
    /// They keep running, and the next agent takes them over.
    KeepContainers,
    /// They keep running, and this process starts again.
    Restart,
    /// They are stopped with their grace period.
    StopContainers(NodeStopReason),
}

/// Source of requests to stop an agent process.
pub enum StopRequests {
    /// Signals, for the agent of a host that has joined a cluster.
    Signals {
        /// SIGINT and SIGTERM.
        signals: TerminationSignals,
        /// Whether the first signal has arrived.
        is_signalled: bool,
        /// Other reason to stop, such as a new address of the host.
        other: BoxFuture<'static, StopMode>,
    },
    /// Lines on stdin, which `orlop up` holds. Signals that reach all processes of a session are ignored.
    Parent(Lines<BufReader<pipe::Receiver>>),
}

// === impl StopRequests ===

impl StopRequests {
    /// Handles signals. Also stops when `other` ends.
    pub fn from_signals(other: BoxFuture<'static, StopMode>) -> std::io::Result<StopRequests> {
        Ok(StopRequests::Signals {
            signals: TerminationSignals::new()?,
            is_signalled: false,
            other,
        })
    }

    /// Handles lines on stdin.
    pub fn from_parent() -> std::io::Result<StopRequests> {
        // With a handler, the signals do not end this process any more.
        for ignored in [
            SignalKind::interrupt(),
            SignalKind::terminate(),
            SignalKind::hangup(),
        ] {
            drop(signal(ignored)?);
        }
        // Not `tokio::io::stdin`: its blocking thread would delay the exit of this process.
        let input = pipe::Receiver::from_owned_fd(std::io::stdin().as_fd().try_clone_to_owned()?)?;
        Ok(StopRequests::Parent(BufReader::new(input).lines()))
    }

    /// Adds a reason to restart. The agents of `orlop up` ignore it.
    pub(crate) fn or_restart(self, reason: BoxFuture<'static, ()>) -> StopRequests {
        let StopRequests::Signals {
            signals,
            is_signalled,
            other,
        } = self
        else {
            return self;
        };
        let other = Box::pin(async move {
            tokio::select! {
                mode = other => mode,
                () = reason => StopMode::Restart,
            }
        });
        StopRequests::Signals {
            signals,
            is_signalled,
            other,
        }
    }

    /// Waits until this process is told to stop. If the future is dropped, no request is lost: the
    /// agent waits again after each step of its start.
    pub async fn stop(&mut self) -> StopMode {
        match self {
            StopRequests::Signals {
                signals,
                is_signalled,
                other,
            } => {
                if !*is_signalled {
                    tokio::select! {
                        biased;
                        () = signals.recv() => *is_signalled = true,
                        mode = other => return mode,
                    }
                }

                if is_host_shutting_down().await {
                    StopMode::StopContainers(NodeStopReason::HostShutdown)
                } else {
                    StopMode::KeepContainers
                }
            }
            StopRequests::Parent(lines) => match lines.next_line().await {
                Ok(Some(line)) if line == STOP => {
                    StopMode::StopContainers(NodeStopReason::ClusterStop)
                }
                _ => StopMode::KeepContainers,
            },
        }
    }

    /// Waits until this process is told to kill the containers that are still stopping.
    pub async fn kill(&mut self) {
        match self {
            StopRequests::Signals { signals, .. } => signals.recv().await,
            // The end of the input means that the parent process was killed.
            StopRequests::Parent(lines) => {
                while matches!(lines.next_line().await, Ok(Some(line)) if line != KILL) {}
            }
        }
    }
}

/// If the host shuts down, ends the processes that outlive an agent, such as the gateway. Their
/// sockets in the data directory would keep its disk from being unmounted.
///
/// Must be the last step of the service, because a server needs the tunnel until it has stopped.
///
/// # Errors
/// If the data directory cannot be read, or a process does not end.
pub fn release_disk_at_shutdown(data_dir: &Path) -> anyhow::Result<()> {
    let nodes = DataDir::new(data_dir).nodes();
    let executor = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    if !nodes.exists() || !executor.block_on(is_host_shutting_down()) {
        return Ok(());
    }

    for entry in std::fs::read_dir(nodes)? {
        let dir = entry?.path();
        if let Some(_lock) = config::lock_file::take(&dir.join(AGENT_LOCK))? {
            runtime::kill_processes(&dir)?;
        }
    }
    Ok(())
}

/// Whether this process is told to stop because the host shuts down. systemd then stops the agent's unit like any other,
/// and waits for it as long as `TimeoutStopSec` allows. So no inhibitor lock of systemd-logind is needed, whose delay
/// would be limited to 5 seconds by default.
async fn is_host_shutting_down() -> bool {
    let mut systemctl = tokio::process::Command::new("systemctl");
    systemctl
        .arg("is-system-running")
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true);
    match tokio::time::timeout(SYSTEMD_TIMEOUT, systemctl.output()).await {
        Ok(Ok(output)) => output.stdout.trim_ascii() == b"stopping",
        // The host has no systemd.
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use nix::sys::signal::{Signal, raise};

    use super::*;

    #[tokio::test]
    async fn signal_outlives_the_wait_that_has_received_it() {
        let mut requests = StopRequests::from_signals(Box::pin(std::future::pending())).unwrap();
        raise(Signal::SIGTERM).unwrap();
        requests.stop().await;

        let again = tokio::time::timeout(SYSTEMD_TIMEOUT * 6, requests.stop()).await;
        assert_eq!(again, Ok(StopMode::KeepContainers));
    }
}
