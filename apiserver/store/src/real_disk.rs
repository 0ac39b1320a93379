//! Disk of the store in a directory of the host.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{FallocateFlags, FlockOperation, fallocate, flock};
use rustix::io::Errno;
use store_core::disk::{Disk, DiskError, DiskFile, DiskReader};
use tracing::{debug, warn};

use crate::OpenError;
use crate::direct_io::{BLOCK, DirectFile};
use crate::spare_space::{self, Purpose, SpareSpace, is_full};

const LOCK: &str = "LOCK";

/// Disk in a directory of the host.
pub(crate) struct RealDisk {
    dir: PathBuf,
    /// The open directory, for syncing its entries.
    handle: File,
    spare: Arc<SpareSpace>,
}

/// Lock on the directory. The kernel releases it when the process exits.
pub(crate) struct DirLock {
    _file: File,
}

struct RealFile {
    file: WriteMode,
    name: String,
    spare: Arc<SpareSpace>,
}

/// Write mode of a file.
enum WriteMode {
    /// Through the page cache.
    Cached(File),
    /// With direct I/O.
    Direct(DirectFile),
}

/// Writes to a file, and uses the spare space if the disk is full.
struct SpareWriter<'a>(&'a mut File, &'a SpareSpace);

struct RealReader {
    file: File,
    name: String,
    len: u64,
}

// === impl RealDisk ===

impl RealDisk {
    /// Opens and locks a directory. Creates it if it does not exist.
    pub(crate) fn open(dir: &Path) -> Result<(Self, DirLock), OpenError> {
        let directory_error = |source| OpenError::Directory {
            dir: dir.to_owned(),
            source,
        };
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(dir)
            .map_err(directory_error)?;

        let mut options = OpenOptions::new();
        options.create(true).truncate(false).write(true).mode(0o600);
        let file = options.open(dir.join(LOCK)).map_err(directory_error)?;
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(Errno::WOULDBLOCK) => {
                return Err(OpenError::Locked {
                    dir: dir.to_owned(),
                });
            }
            Err(error) => return Err(directory_error(error.into())),
        }

        let handle = File::open(dir).map_err(directory_error)?;
        let disk = Self {
            dir: dir.to_owned(),
            handle,
            spare: Arc::default(),
        };
        Ok((disk, DirLock { _file: file }))
    }

    /// Reserves up to `bytes` of the disk, for use when the disk is full.
    pub(crate) fn keep_spare_space(&mut self, bytes: u64) -> Result<(), OpenError> {
        let directory_error = |source| OpenError::Directory {
            dir: self.dir.clone(),
            source,
        };
        self.spare = Arc::new(SpareSpace::open(&self.dir, bytes).map_err(directory_error)?);
        Ok(())
    }

    fn wrap_file(&self, file: WriteMode, name: &str) -> Box<dyn DiskFile> {
        Box::new(RealFile {
            file,
            name: name.to_owned(),
            spare: self.spare.clone(),
        })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }
}

impl Disk for RealDisk {
    fn list(&self) -> Result<Vec<String>, DiskError> {
        let entries = std::fs::read_dir(&self.dir).map_err(disk_error("list", ""))?;
        let mut names = Vec::new();
        for entry in entries {
            let entry = entry.map_err(disk_error("list", ""))?;
            match entry.file_name().into_string() {
                Ok(name) if name == LOCK || name == spare_space::NAME => {}
                Ok(name) => names.push(name),
                Err(name) => debug!(?name, "ignoring a file whose name is not UTF-8"),
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn create(&self, name: &str, reserve: u64) -> Result<Box<dyn DiskFile>, DiskError> {
        let path = self.path(name);
        let mut options = OpenOptions::new();
        let mut file = options
            .create_new(true)
            .write(true)
            .mode(0o600)
            .open(&path)
            .map_err(disk_error("create", name))?;
        // Only log segments reserve space, and only they are written with direct I/O.
        if reserve == 0 {
            return Ok(self.wrap_file(WriteMode::Cached(file), name));
        }

        let capacity = reserve.next_multiple_of(BLOCK as u64);
        let reserved = self
            .spare
            .retry(Purpose::Log, || preallocate(&mut file, capacity));
        match reserved.and_then(|filled| DirectFile::open(&path, capacity, filled)) {
            Ok(Some(direct)) => Ok(self.wrap_file(WriteMode::Direct(direct), name)),
            Ok(None) => {
                debug!(name, "direct I/O is not supported; using the page cache");
                Ok(self.wrap_file(WriteMode::Cached(file), name))
            }
            Err(error) => {
                // Delete the file, so that the next attempt can create it.
                if let Err(error) = std::fs::remove_file(&path) {
                    warn!(%error, name, "cannot delete an unused log segment; it stays for now");
                }
                self.spare.refill();
                Err(disk_error("reserve", name)(error))
            }
        }
    }

    fn open(&self, name: &str) -> Result<Box<dyn DiskReader>, DiskError> {
        let file = File::open(self.path(name)).map_err(disk_error("open", name))?;
        let len = file.metadata().map_err(disk_error("open", name))?.len();
        Ok(Box::new(RealReader {
            file,
            name: name.to_owned(),
            len,
        }))
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        std::fs::rename(self.path(from), self.path(to)).map_err(disk_error("rename", from))
    }

    fn remove(&self, name: &str) -> Result<(), DiskError> {
        std::fs::remove_file(self.path(name)).map_err(disk_error("remove", name))?;
        self.spare.refill();
        Ok(())
    }

    fn truncate(&self, name: &str, len: u64) -> Result<(), DiskError> {
        let file = OpenOptions::new()
            .write(true)
            .open(self.path(name))
            .map_err(disk_error("truncate", name))?;
        file.set_len(len)
            .and_then(|()| file.sync_all())
            .map_err(disk_error("truncate", name))?;
        self.spare.refill();
        Ok(())
    }

    fn sync(&self, name: &str) -> Result<(), DiskError> {
        let file = File::open(self.path(name)).map_err(disk_error("sync", name))?;
        file.sync_data().map_err(disk_error("sync", name))
    }

    fn sync_dir(&self) -> Result<(), DiskError> {
        self.handle
            .sync_all()
            .map_err(disk_error("sync", "directory"))
    }
}

/// Returns the available space of the file system with `dir` in bytes, as `df` shows it. Returns
/// `None` if the file system reports no size.
pub(crate) fn available_bytes(dir: &Path) -> Option<u64> {
    let stat = rustix::fs::statvfs(dir)
        .inspect_err(|error| warn!(%error, ?dir, "cannot read the free space; reporting none"))
        .ok()?;
    if stat.f_blocks == 0 {
        return None;
    }
    Some(stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// Allocates disk space for a file, so that later writes cannot fail with a full disk and do not
/// change the file size. Returns up to which offset the space has been written.
fn preallocate(file: &mut File, bytes: u64) -> io::Result<u64> {
    match fallocate(&*file, FallocateFlags::empty(), 0, bytes) {
        Ok(()) => return Ok(0),
        Err(Errno::OPNOTSUPP) => debug!(bytes, "fallocate is not supported; writing zeros"),
        Err(error) => return Err(error.into()),
    }

    let zeros = vec![0; 1 << 20];
    let mut remaining = bytes;
    while remaining > 0 {
        let part = remaining.min(zeros.len() as u64);
        file.write_all(&zeros[..part as usize])?;
        remaining -= part;
    }

    // Flush the page cache before direct writes.
    file.sync_data()?;
    io::Seek::rewind(file)?;
    Ok(bytes)
}

/// Returns a function for `map_err` that converts the I/O error of an operation on a file.
fn disk_error(operation: &'static str, name: &str) -> impl FnOnce(io::Error) -> DiskError {
    let name = name.to_owned();
    move |error| match error.kind() {
        _ if is_full(&error) => DiskError::Full,
        io::ErrorKind::NotFound => DiskError::NotFound { name },
        io::ErrorKind::AlreadyExists => DiskError::Exists { name },
        _ => DiskError::Io {
            operation,
            name,
            reason: error.to_string(),
        },
    }
}

// === impl RealFile ===

impl DiskFile for RealFile {
    fn append(&mut self, data: &[u8]) -> Result<(), DiskError> {
        match &mut self.file {
            WriteMode::Cached(file) => SpareWriter(file, &self.spare)
                .write_all(data)
                .map_err(disk_error("append", &self.name)),
            WriteMode::Direct(file) => {
                file.append(data);
                Ok(())
            }
        }
    }

    fn sync(&mut self) -> Result<(), DiskError> {
        let synced = match &mut self.file {
            WriteMode::Cached(file) => file.sync_data(),
            WriteMode::Direct(file) => file.sync(),
        };
        synced.map_err(disk_error("sync", &self.name))
    }
}

// === impl SpareWriter ===

impl Write for SpareWriter<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let Self(file, spare) = self;
        spare.retry(Purpose::Other, || file.write(data))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

// === impl RealReader ===

impl DiskReader for RealReader {
    fn len(&self) -> u64 {
        self.len
    }

    fn read(&mut self, into: &mut [u8]) -> Result<usize, DiskError> {
        loop {
            match self.file.read(into) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                read => return read.map_err(disk_error("read", &self.name)),
            }
        }
    }
}
