//! Tells a process that hangs from a process that is slow (ADR 097).
//!
//! A supervisor pings its process, and waits for the answer with [`Watchdog::wait`] instead of a
//! timeout. While the answer is due, the watchdog samples the states of the process's threads. The
//! process *hangs* when its *unexcused time* has reached a limit:
//!
//! | Threads | Likely cause | Unexcused time |
//! |---|---|---|
//! | Any thread waits uninterruptibly | Hung disk, swapping | None: a restart would not help |
//! | Any thread is runnable | Busy host, endless loop | Half of the CPU time that the process used |
//! | All threads sleep or are stopped | Deadlock, SIGSTOP | All |
//!
//! The watchdog counts its samples, and reads no clock. So a pause of the whole host, or of the
//! supervisor, counts as one sample.

mod sample;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use sample::Sample;

/// Time between two pings.
pub const PING_INTERVAL: Duration = Duration::from_secs(1);
/// Limit for a process that requests pass. Detection and restart together must take less than the
/// 15 seconds for which the loss of a host may fail requests.
pub const DATA_PATH_LIMIT: Duration = Duration::from_secs(5);
/// Limit for an agent. No request waits for the agent, and its restart interrupts builds and
/// `exec`. But the next agent must run well before the 30 seconds of a volume's lease are over.
pub const AGENT_LIMIT: Duration = Duration::from_secs(8);
/// Name of a file in a node's directory. While the file exists, no process of the node counts as
/// hung, so that a person can examine it.
pub const DISABLE_FILE: &str = "no-watchdog";

/// Time between two samples. A process that answers within this time is never sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// Watchdog of a process, or of several processes that answer together.
#[derive(Clone, Debug)]
pub struct Watchdog {
    pids: Vec<u32>,
    limit: Duration,
    disable_file: PathBuf,
}

/// Returns whether an error of [`Watchdog::wait`] means that the process hangs.
pub fn is_hang(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::Deadlock
}

// === impl Watchdog ===

impl Watchdog {
    /// Creates a watchdog for processes of the node with the directory `node_dir`.
    pub fn new(pids: Vec<u32>, limit: Duration, node_dir: &Path) -> Watchdog {
        Watchdog {
            pids,
            limit,
            disable_file: node_dir.join(DISABLE_FILE),
        }
    }

    /// Waits for an answer that depends on nothing but the watched processes.
    ///
    /// # Errors
    /// If `answer` fails, or if the processes hang. [`is_hang`] tells the two cases apart.
    pub async fn wait<T>(&self, answer: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        tokio::select! {
            biased;
            result = answer => result,
            () = self.hang() => {
                let message = format!(
                    "no answer for {:?}, although the process waits for neither CPU nor disk",
                    self.limit
                );
                Err(io::Error::new(io::ErrorKind::Deadlock, message))
            }
        }
    }

    /// Returns when the processes count as hung.
    async fn hang(&self) {
        loop {
            self.reach_limit().await;

            let file = &self.disable_file;
            match tokio::fs::try_exists(file).await {
                Ok(true) => tracing::warn!(
                    pids = ?self.pids,
                    "a process does not answer; to have it restarted, delete {}",
                    file.display()
                ),
                Ok(false) => return,
                Err(error) => {
                    tracing::warn!(%error, ?file, "cannot look for the file; assuming it is absent");
                    return;
                }
            }
        }
    }

    async fn reach_limit(&self) {
        let mut unexcused_time = Duration::ZERO;
        let mut previous = None;
        while unexcused_time < self.limit {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            let sample = Sample::take(&self.pids);
            unexcused_time +=
                sample.unexcused_time(previous.as_ref().unwrap_or(&sample), SAMPLE_INTERVAL);
            previous = Some(sample);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn sleeping_process_hangs_unless_the_watchdog_is_disabled() {
        let dir = tempfile::tempdir().unwrap();
        let mut command = tokio::process::Command::new("sleep");
        let child = command.arg("600").kill_on_drop(true).spawn().unwrap();
        let watchdog = Watchdog::new(vec![child.id().unwrap()], SAMPLE_INTERVAL, dir.path());
        let silence = std::future::pending::<io::Result<()>>;

        assert!(is_hang(&watchdog.wait(silence()).await.unwrap_err()));

        std::fs::write(dir.path().join(DISABLE_FILE), "").unwrap();
        let waiting = tokio::time::timeout(SAMPLE_INTERVAL * 3, watchdog.wait(silence()));
        assert!(waiting.await.is_err());
    }
}
