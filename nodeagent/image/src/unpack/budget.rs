//! Limits of one archive, so that a small compressed file cannot take the disk, the memory or a thread of the node.

use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::path::Path;

use crate::disk_space::{self, CHECK_INTERVAL};

/// Maximum size of all entries. The disk does not limit it, because an entry can replace an earlier one.
const MAX_BYTES: u64 = 256 << 30;

/// Maximum length of the paths of all directories. They are kept in memory.
const MAX_DIRECTORY_BYTES: usize = 64 << 20;

/// What an entry counts as besides its content, about the size of a directory with a few parents.
const ENTRY_BYTES: u64 = 16 << 10;

/// What an archive has used so far.
pub(super) struct Budget {
    /// Directory on the file system to which the archive is written.
    root: OwnedFd,
    bytes: u64,
    next_check: u64,
    directory_bytes: usize,
}

impl Budget {
    pub(super) fn new(root: OwnedFd) -> Budget {
        Budget {
            root,
            bytes: 0,
            next_check: CHECK_INTERVAL,
            directory_bytes: 0,
        }
    }

    /// Counts an entry with this size of its headers.
    pub(super) fn add_entry(&mut self, header_bytes: usize) -> io::Result<()> {
        self.add(ENTRY_BYTES + header_bytes as u64)
    }

    /// Counts the memory for a directory.
    pub(super) fn add_directory(&mut self, path: &Path) -> io::Result<()> {
        self.directory_bytes += path.as_os_str().len() + 2 * size_of::<std::path::PathBuf>();
        if self.directory_bytes > MAX_DIRECTORY_BYTES {
            return Err(super::invalid_entry("the archive has too many directories"));
        }
        Ok(())
    }

    /// Copies the content of an entry. Counts what is written, because a sparse file is larger than its entry.
    pub(super) fn copy(
        &mut self,
        content: &mut impl Read,
        target: &mut impl Write,
    ) -> io::Result<()> {
        loop {
            let copied = io::copy(&mut content.by_ref().take(CHECK_INTERVAL), target)?;
            self.add(copied)?;
            if copied < CHECK_INTERVAL {
                return Ok(());
            }
        }
    }

    fn add(&mut self, bytes: u64) -> io::Result<()> {
        self.bytes += bytes;
        if self.bytes > MAX_BYTES {
            return Err(super::invalid_entry(&format!(
                "the archive is larger than {} GiB",
                MAX_BYTES >> 30
            )));
        }
        if self.bytes >= self.next_check {
            self.next_check = self.bytes + CHECK_INTERVAL;
            disk_space::check(&self.root, CHECK_INTERVAL)?;
        }
        Ok(())
    }
}
