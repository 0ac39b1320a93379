//! Reads and writes files that containers can open as well.
//!
//! The owner of a file can take a lease on it, which makes `open` in other processes wait for 45
//! seconds (fcntl(2), `F_SETLEASE`). These functions fail with `WouldBlock` instead.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};

/// File or directory that was found below another directory. It is not opened yet, because it can
/// be a device or FIFO.
pub(crate) struct Located(File);

impl Located {
    /// Finds `path` below `root`. `resolve` must have `BENEATH` or `IN_ROOT`, so that symlinks
    /// cannot lead outside.
    pub(crate) fn find(root: &Path, path: &Path, resolve: ResolveFlags) -> io::Result<Self> {
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let resolve = resolve | ResolveFlags::NO_MAGICLINKS;
        let descriptor = openat2(File::open(root)?, path, flags, Mode::empty(), resolve)?;
        Ok(Self(descriptor.into()))
    }

    /// Returns a path that leads to the file while this value exists, even if a container renames
    /// the file.
    pub(crate) fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }

    /// Opens the file for reading. Fails unless it is a regular file.
    pub(crate) fn open(&self) -> io::Result<File> {
        if !self.0.metadata()?.is_file() {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "not a regular file",
            ));
        }
        options().read(true).open(self.path())
    }
}

/// Returns the first `limit` bytes of a file.
pub(crate) fn read(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    options()
        .read(true)
        .open(path)?
        .take(limit)
        .read_to_end(&mut content)?;
    Ok(content)
}

/// Creates a file or replaces its content. The inode stays the same, so that bind mounts of the
/// file show the new content.
pub(crate) fn write(path: &Path, content: &[u8]) -> io::Result<()> {
    options()
        .write(true)
        .create(true)
        .truncate(true)
        .open(path)?
        .write_all(content)
}

fn options() -> OpenOptions {
    let mut options = File::options();
    options.custom_flags(nix::libc::O_NONBLOCK);
    options
}

#[cfg(test)]
mod tests {
    use nix::libc;

    use super::*;

    #[test]
    fn lease_does_not_block() {
        let file = tempfile::NamedTempFile::new().unwrap();
        // SAFETY: the descriptor is open, and both commands take an integer. Without an owner, the
        // kernel sends no SIGIO when it breaks the lease.
        unsafe {
            assert_eq!(
                libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, libc::F_WRLCK),
                0
            );
            assert_eq!(libc::fcntl(file.as_raw_fd(), libc::F_SETOWN, 0), 0);
        }
        assert_eq!(
            read(file.path(), 1).unwrap_err().kind(),
            io::ErrorKind::WouldBlock
        );
        assert_eq!(
            write(file.path(), b"new").unwrap_err().kind(),
            io::ErrorKind::WouldBlock
        );
    }
}
