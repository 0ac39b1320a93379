//! Detects that the file system of the node's state has failed, has become read-only, or hangs.

use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::libc::{EIO, EROFS, EUCLEAN};

use crate::context::KubeletContext;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps [`KubeletContext::disk_failure`] up to date. While the disk stalls, the previous result
/// stays, and the heartbeats report the age of [`KubeletContext::disk_check_started`].
pub(crate) async fn run(node: Arc<KubeletContext>) {
    let Some(file) = node.config.disk_check_file.clone() else {
        return;
    };

    loop {
        let file = file.clone();
        let started = node.disk_check_started.clone();
        // The thread takes the time itself, because waiting for a thread is no fault of the disk.
        let timed_check = move || {
            started.send_replace(Some(Instant::now()));
            let outcome = check(&file);
            started.send_replace(None);
            outcome.err()
        };
        let Ok(error) = tokio::task::spawn_blocking(timed_check).await else {
            // The runtime is shutting down.
            return;
        };

        let failure = error.and_then(|error| failure_message(&node.config.data_dir, &error));
        if *node.disk_failure.borrow() != failure {
            if let Some(failure) = &failure {
                tracing::error!("the node is not ready: {failure}");
            } else {
                tracing::info!("the node's directory is writable again");
            }
            node.disk_failure.send_replace(failure);
        }

        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Returns whether the file system that has the `disk_check_file` of a node has failed. Blocks.
pub fn has_disk_failed(file: &Path) -> bool {
    check(file).is_err_and(|error| failure_message(file, &error).is_some())
}

/// Writes, syncs and reads a file. Only the first check changes the file, so that an idle node does
/// not wear its disk.
fn check(path: &Path) -> io::Result<()> {
    // ext4 refuses this once the file system is shut down or read-only.
    let mut file = OpenOptions::new().read(true).write(true).open(path)?;

    // Even an empty write waits while the file system is frozen. `write_all` would skip it.
    let content: &[u8] = if file.metadata()?.len() == 0 {
        b"\n"
    } else {
        b""
    };
    let _written = file.write(content)?;
    file.sync_data()?;

    // The sync does not reach a device without a write cache, such as most network storage.
    posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;
    file.read_exact_at(&mut [0], 0)
}

/// Returns the message for the Ready condition, if `error` means that the file system of `dir` has
/// failed.
fn failure_message(dir: &Path, error: &io::Error) -> Option<String> {
    if !matches!(error.raw_os_error(), Some(EIO | EROFS | EUCLEAN)) {
        return None;
    }
    Some(format!(
        "cannot write to {}: {error}; check the disk and the kernel log",
        dir.display()
    ))
}

#[cfg(test)]
mod tests {
    use nix::libc::{EMFILE, ENOSPC};

    use super::*;

    #[test]
    fn only_errors_of_a_failed_file_system_count() {
        let message =
            |code| failure_message(Path::new("/data"), &io::Error::from_raw_os_error(code));
        assert!(
            message(EROFS)
                .unwrap()
                .starts_with("cannot write to /data: Read-only file system")
        );
        assert!(message(EIO).is_some());
        assert_eq!(message(ENOSPC), None);
        assert_eq!(message(EMFILE), None);
    }
}
