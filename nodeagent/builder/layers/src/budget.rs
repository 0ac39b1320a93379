//! Limits and cancellation of an operation.

use std::cell::Cell;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::error::{Context, LayerError};
use crate::memory::{Held, MemoryAccount};
use crate::tree::MAX_PATH_BYTES;

/// Number of bytes that are written between two checks of the free disk space.
const DISK_CHECK_BYTES: u64 = 8 << 20;

/// Disk space that a file needs apart from its content, roughly.
const ENTRY_BYTES: u64 = 4096;

/// Maximum size of one read.
const CHUNK_BYTES: u64 = 128 << 10;

/// Limits for each operation to which it is passed.
#[derive(Clone, Debug)]
pub struct Budget {
    /// Maximum size of all files in bytes. Holes of sparse files count.
    pub max_bytes: u64,
    /// Maximum number of files and directories.
    pub max_entries: u64,
    /// Maximum number of components of a path.
    pub max_depth: usize,
    /// Disk space in bytes that must stay free where the operation writes, beyond the reserve of the node.
    pub min_free_bytes: u64,
    /// Account for what the operation keeps in memory. Clones of the budget share it.
    pub memory: Arc<MemoryAccount>,
    /// Ends the operation when it is set.
    pub cancelled: Arc<AtomicBool>,
}

impl Default for Budget {
    fn default() -> Budget {
        Budget {
            max_bytes: 64 << 30,
            max_entries: 2_000_000,
            max_depth: 128,
            min_free_bytes: 0,
            memory: MemoryAccount::new(""),
            cancelled: Arc::default(),
        }
    }
}

/// What one operation has used of its budget.
pub(crate) struct Meter<'a> {
    budget: &'a Budget,
    /// Directory on the file system to which the operation writes.
    disk: Option<OwnedFd>,
    bytes: Cell<u64>,
    entries: Cell<u64>,
    held: Held,
    /// Bytes written since the last check of the disk.
    unchecked: Cell<u64>,
}

fn add(counter: &Cell<u64>, amount: u64, limit: u64, unit: &'static str) -> Result<(), LayerError> {
    counter.set(counter.get().saturating_add(amount));
    if counter.get() > limit {
        Err(LayerError::Limit { limit, unit })
    } else {
        Ok(())
    }
}

impl<'a> Meter<'a> {
    /// Returns the meter of an operation that only reads.
    pub fn new(budget: &'a Budget) -> Meter<'a> {
        let zero = || Cell::new(0);
        let unchecked = Cell::new(DISK_CHECK_BYTES);
        Meter {
            budget,
            disk: None,
            bytes: zero(),
            entries: zero(),
            held: Held::new(&budget.memory),
            unchecked,
        }
    }

    /// Returns the meter of an operation that writes to the file system of `directory`.
    pub fn writing(budget: &'a Budget, directory: &Path) -> Result<Meter<'a>, LayerError> {
        let disk = std::fs::File::open(directory).context("open", Path::new(""))?;
        Ok(Meter {
            disk: Some(disk.into()),
            ..Meter::new(budget)
        })
    }

    /// Counts a file or directory.
    pub fn entry(&self, path: &Path) -> Result<(), LayerError> {
        add(
            &self.entries,
            1,
            self.budget.max_entries,
            "files and directories",
        )?;
        if path.as_os_str().len() > MAX_PATH_BYTES {
            return Err(LayerError::Limit {
                limit: MAX_PATH_BYTES as u64,
                unit: "bytes in a path",
            });
        }
        if path.iter().count() > self.budget.max_depth {
            return Err(LayerError::Limit {
                limit: self.budget.max_depth as u64,
                unit: "nested directories",
            });
        }
        self.progress(ENTRY_BYTES)
    }

    /// Counts content before it is read.
    pub fn content(&self, bytes: u64) -> Result<(), LayerError> {
        add(&self.bytes, bytes, self.budget.max_bytes, "bytes")
    }

    /// Counts memory that is held until the operation ends. Waits if the node has none to spare.
    pub fn hold(&self, bytes: usize) -> Result<(), LayerError> {
        self.held.grow(bytes as u64, &self.budget.cancelled)
    }

    /// Counts the memory of a decoder, until the result is dropped.
    pub fn hold_decoder(&self, bytes: u64) -> Result<impl Sized + use<'a>, LayerError> {
        self.budget
            .memory
            .for_decoder(bytes, &self.budget.cancelled)
    }

    /// Ends an operation whose result keeps the memory.
    pub fn into_held(self) -> Held {
        self.held
    }

    /// Checks for cancellation, and now and then the disk, before `bytes` are written.
    pub fn progress(&self, bytes: u64) -> Result<(), LayerError> {
        if self.budget.cancelled.load(Ordering::Relaxed) {
            return Err(LayerError::Cancelled);
        }
        let Some(disk) = &self.disk else {
            return Ok(());
        };
        self.unchecked.set(self.unchecked.get() + bytes);
        if self.unchecked.get() >= DISK_CHECK_BYTES {
            self.unchecked.set(0);
            let needed = self.budget.min_free_bytes.saturating_add(DISK_CHECK_BYTES);
            image_store::disk_space::check(disk, needed).map_err(LayerError::Disk)?;
        }
        Ok(())
    }

    /// Counts and copies the first `size` bytes of the file at `path`. Fails if it has fewer.
    pub fn copy(
        &self,
        path: &Path,
        size: u64,
        from: &mut dyn Read,
        to: &mut dyn Write,
    ) -> Result<(), LayerError> {
        self.content(size)?;
        let mut buffer = vec![0; size.min(CHUNK_BYTES) as usize];
        let mut left = size;
        while left > 0 {
            let chunk = &mut buffer[..left.min(CHUNK_BYTES) as usize];
            self.progress(chunk.len() as u64)?;
            match from.read_exact(chunk) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    return Err(LayerError::invalid(
                        path,
                        "the file is truncated, or changed while it was read",
                    ));
                }
                result => result.context("read", path)?,
            }
            to.write_all(chunk).context("write", path)?;
            left -= chunk.len() as u64;
        }
        Ok(())
    }
}
