//! Lock that allows one agent on a host. Two would remove each other's routes and rules.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use config::lock_file;

const DIRECTORY: &str = "/run/orlop";
/// Time for a previous agent to exit.
const TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Takes the lock of this network namespace until the file is dropped. Returns `None` if another agent holds it.
pub fn try_take() -> Result<Option<File>> {
    let netns = std::fs::metadata("/proc/self/ns/net")
        .context("cannot identify the network namespace")?
        .ino();
    std::fs::create_dir_all(DIRECTORY).with_context(|| format!("cannot create {DIRECTORY}"))?;
    lock_file::take(&Path::new(DIRECTORY).join(format!("agent-{netns}.lock")))
}

/// Takes the lock, after waiting briefly for an agent that is exiting.
pub async fn take() -> Result<File> {
    let started = Instant::now();
    loop {
        if let Some(lock) = try_take()? {
            return Ok(lock);
        }
        ensure!(
            started.elapsed() <= TIMEOUT,
            "another agent is running on this host, which can only be one node; stop that agent. `orlop server` runs one unless it is started with --disable-agent"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
