//! Disk space that the store holds in a file of its own, and uses when another program has filled
//! the disk.
//!
//! Space that the store frees goes back to this file first. So the store can go on writing log
//! segments and checkpoints for as long as its data is much smaller than the file.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, fallocate, fstatvfs};
use tracing::{debug, warn};

/// Name of the file.
pub(crate) const NAME: &str = "spare";
/// The size of the disk is divided by this number to get the maximum size of the file.
const DISK_FRACTION: u64 = 16;
/// Amount by which the file grows and shrinks.
const STEP_BYTES: u64 = 2 << 20;

/// Purpose for which space is needed.
#[derive(Clone, Copy)]
pub(crate) enum Purpose {
    /// The log, which may use all of the space.
    Log,
    /// Other files, which may use only half of the space: the store can accept writes without a
    /// checkpoint, but not without the log.
    Other,
}

/// Spare space of a store. The default has none.
#[derive(Default)]
pub(crate) struct SpareSpace {
    file: Mutex<Option<File>>,
    wanted_bytes: u64,
}

impl SpareSpace {
    /// Reserves up to `bytes` in a directory, or less if the disk lacks the space.
    pub(crate) fn open(dir: &Path, bytes: u64) -> io::Result<Self> {
        let mut options = OpenOptions::new();
        options.create(true).truncate(false).write(true).mode(0o600);
        let file = match options.open(dir.join(NAME)) {
            Err(error) if is_full(&error) => {
                warn!(%error, ?dir, "cannot create the store's spare file; running without it");
                return Ok(Self::default());
            }
            file => file?,
        };

        let disk = fstatvfs(&file)?;
        let wanted_bytes = bytes.min(disk.f_blocks.saturating_mul(disk.f_frsize) / DISK_FRACTION);
        let spare = Self {
            file: Mutex::new(Some(file)),
            wanted_bytes,
        };
        spare.refill();
        Ok(spare)
    }

    /// Grows the file to its wanted size, as far as the disk has free space.
    pub(crate) fn refill(&self) {
        let guard = self.file.lock();
        let Some(file) = guard.as_ref() else {
            return;
        };
        let mut size = match file.metadata() {
            Ok(metadata) => metadata.len(),
            Err(error) => {
                warn!(%error, "cannot read the size of the store's spare file; not refilling it");
                return;
            }
        };

        while size + STEP_BYTES <= self.wanted_bytes {
            if let Err(error) = fallocate(file, FallocateFlags::empty(), size, STEP_BYTES) {
                debug!(%error, size, "cannot grow the store's spare file; trying again later");
                return;
            }
            size += STEP_BYTES;
        }
    }

    /// Runs an operation. While it fails because the disk is full, frees some of the space and
    /// repeats it.
    pub(crate) fn retry<T>(
        &self,
        purpose: Purpose,
        mut operation: impl FnMut() -> io::Result<T>,
    ) -> io::Result<T> {
        let kept_bytes = match purpose {
            Purpose::Log => 0,
            Purpose::Other => self.wanted_bytes / 2,
        };
        loop {
            match operation() {
                Err(error) if is_full(&error) => {
                    if !self.shrink(kept_bytes)? {
                        return Err(error);
                    }
                    warn!(%error, "the store's disk is full; using its spare space");
                }
                result => return result,
            }
        }
    }

    /// Frees one step. Returns `false` if the file has no more than `kept_bytes`.
    fn shrink(&self, kept_bytes: u64) -> io::Result<bool> {
        let guard = self.file.lock();
        let Some(file) = guard.as_ref() else {
            return Ok(false);
        };
        let size = file.metadata()?.len();
        if size <= kept_bytes {
            return Ok(false);
        }

        file.set_len(size.saturating_sub(STEP_BYTES))?;
        Ok(true)
    }
}

/// Returns whether an operation has failed because the disk is full.
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_is_freed_as_needed_and_half_is_kept_for_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let spare = SpareSpace::open(dir.path(), 8 << 20).unwrap();
        let mib = || dir.path().join(NAME).metadata().unwrap().len() >> 20;
        let write = |purpose, fits_at_mib: u64| {
            spare
                .retry(purpose, || {
                    if mib() <= fits_at_mib {
                        Ok(())
                    } else {
                        Err(ErrorKind::StorageFull.into())
                    }
                })
                .is_ok()
        };
        assert_eq!((write(Purpose::Other, 6), mib()), (true, 6));
        assert_eq!((write(Purpose::Other, 0), mib()), (false, 4));
        assert_eq!((write(Purpose::Log, 0), mib()), (true, 0));
        spare.refill();
        assert_eq!(mib(), 8);
    }
}
