//! Lock files for directories that only one process may use at a time. The kernel releases them when the process exits.

use std::fs::{File, OpenOptions};
use std::os::fd::AsFd;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::fs::{FlockOperation, flock};

/// Interval between attempts to take a lock that another process holds.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Takes the lock at `path` until the returned file is dropped. Returns `None` if another process holds it.
pub fn take(path: &Path) -> Result<Option<File>> {
    let opened = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path);
    let file = opened.with_context(|| format!("opening {}", path.display()))?;
    match flock(file.as_fd(), FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(Some(file)),
        Err(rustix::io::Errno::WOULDBLOCK) => Ok(None),
        Err(error) => Err(error).with_context(|| format!("locking {}", path.display())),
    }
}

/// Blocks until no process holds the lock at `path`.
///
/// # Errors
/// When it is still held after `timeout`.
pub fn wait(path: &Path, timeout: Duration) -> Result<()> {
    let deadline = Instant::now() + timeout;
    while take(path)?.is_none() {
        ensure!(
            Instant::now() <= deadline,
            "{} is locked by another process; stop it first",
            path.display()
        );
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_holder_can_take_a_lock() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("lock");
        let held = take(&path).unwrap();
        assert!(held.is_some());
        assert!(take(&path).unwrap().is_none());
        assert!(wait(&path, Duration::ZERO).is_err());
        drop(held);
        assert!(take(&path).unwrap().is_some());
    }
}
