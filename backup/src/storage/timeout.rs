//! Time limits for a storage that does not answer.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use russh_sftp::client::error::Error as SftpError;

use super::Storage;

/// Time for which a storage may be silent. After this time, other processes remove the lock of this
/// process anyway.
pub(super) const TIMEOUT: Duration = backup_core::lock::STALE_AFTER;
/// Message for all timeouts.
pub(super) const TIMED_OUT: &str = "timed out: the storage does not answer";
/// Lowest transfer speed that does not lead to a timeout.
const MIN_BYTES_PER_SECOND: u64 = 100_000;

/// Storage whose requests fail at once after the first timeout. Otherwise each of many requests
/// would wait for its own timeout.
pub(super) struct FailFast {
    storage: Box<dyn Storage>,
    has_timed_out: AtomicBool,
}

/// Returns the additional time for a transfer whose progress cannot be seen.
pub(super) fn transfer_time(bytes: u64) -> Duration {
    Duration::from_secs(bytes / MIN_BYTES_PER_SECOND)
}

/// Returns whether an error of any kind of storage is a timeout.
pub(super) fn is_timeout(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| {
        cause.is::<tokio::time::error::Elapsed>()
            || cause
                .downcast_ref::<io::Error>()
                .is_some_and(|error| error.kind() == ErrorKind::TimedOut)
            || cause
                .downcast_ref::<reqwest::Error>()
                .is_some_and(reqwest::Error::is_timeout)
            || matches!(cause.downcast_ref::<SftpError>(), Some(SftpError::Timeout))
    })
}

// === impl FailFast ===

impl FailFast {
    pub fn new(storage: Box<dyn Storage>) -> Self {
        Self {
            storage,
            has_timed_out: AtomicBool::new(false),
        }
    }

    fn request<T>(&self, request: impl FnOnce() -> Result<T>) -> Result<T> {
        ensure!(!self.has_timed_out.load(Ordering::Relaxed), TIMED_OUT);

        let result = request();
        if result.as_ref().is_err_and(is_timeout) {
            self.has_timed_out.store(true, Ordering::Relaxed);
            bail!(TIMED_OUT);
        }
        result
    }
}

impl Storage for FailFast {
    fn list(&self, directory: &str) -> Result<Vec<(String, u64)>> {
        self.request(|| self.storage.list(directory))
    }

    fn size(&self, path: &str) -> Result<Option<u64>> {
        self.request(|| self.storage.size(path))
    }

    fn read(&self, path: &str, range: Option<Range<u64>>) -> Result<Bytes> {
        self.request(|| self.storage.read(path, range))
    }

    fn write(&self, path: &str, data: Bytes) -> Result<()> {
        self.request(|| self.storage.write(path, data))
    }

    fn delete(&self, path: &str) -> Result<()> {
        self.request(|| self.storage.delete(path))
    }
}

#[cfg(test)]
mod tests {
    use super::super::directory::Directory;
    use super::*;

    #[test]
    fn only_a_timeout_ends_later_requests() {
        let directory = tempfile::tempdir().unwrap();
        let storage = FailFast::new(Box::new(Directory(directory.path().to_owned())));
        assert!(storage.read("missing", None).is_err());
        assert_eq!(storage.size("missing").unwrap(), None);

        let timeout = anyhow::Error::from(SftpError::Timeout).context("cannot write");
        assert_eq!(
            storage
                .request::<()>(|| Err(timeout))
                .unwrap_err()
                .to_string(),
            TIMED_OUT
        );
        assert_eq!(storage.size("missing").unwrap_err().to_string(), TIMED_OUT);
    }
}
