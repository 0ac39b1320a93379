//! Metadata of the files in a volume.

use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{FileType, Mode, OFlags, ResolveFlags};
use serde::{Deserialize, Serialize};

/// Maximum size of the names of all extended attributes of a file, and of one value: see xattr(7).
const MAX_XATTR_BYTES: usize = 64 << 10;

/// Seconds and nanoseconds since 1970.
pub type Time = (i64, i32);

/// File of any type. The fields have the meaning of those in stat(2).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Path below the root directory; empty for the root directory.
    pub path: Vec<u8>,
    /// File type and permissions.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Length of a regular file; 0 for other types.
    pub size: u64,
    /// Inode number.
    pub inode: u64,
    /// Number of hard links.
    pub links: u64,
    /// Device number of a device node.
    pub device: u64,
    /// Time of the last modification.
    pub mtime: Time,
    /// Time of the last change of data or metadata. It is not restored.
    pub ctime: Time,
    /// Target of a symbolic link.
    pub target: Vec<u8>,
    /// Extended attributes, which include ACLs and capabilities.
    pub xattrs: Vec<(String, Vec<u8>)>,
}

/// Opens a path below `root` without following symbolic links, which pods control.
pub(super) fn open_beneath(root: &OwnedFd, path: &Path, flags: OFlags) -> io::Result<OwnedFd> {
    let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    Ok(rustix::fs::openat2(root, path, flags | OFlags::CLOEXEC, Mode::empty(), resolve)?)
}

/// Returns a path of an open file, for system calls that take no descriptor.
pub(super) fn path_of(file: &impl AsRawFd) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

fn read_xattrs(location: &Path) -> io::Result<Vec<(String, Vec<u8>)>> {
    let mut buffer = [MaybeUninit::<u8>::uninit(); MAX_XATTR_BYTES];
    let names = rustix::fs::llistxattr(location, &mut buffer)?.0.to_vec();
    let mut xattrs = Vec::new();
    for name in names.split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        let (value, _) = rustix::fs::lgetxattr(location, OsStr::from_bytes(name), &mut buffer)?;
        let name = String::from_utf8(name.to_vec())
            .map_err(|_| io::Error::other("the name of an extended attribute is not UTF-8"))?;
        xattrs.push((name, value.to_vec()));
    }
    xattrs.sort();
    Ok(xattrs)
}

// === impl Entry ===

impl Entry {
    /// Reads the metadata of the file at `location`, whose path in its volume is `path`.
    pub(super) fn read(location: &Path, path: PathBuf) -> io::Result<Self> {
        let metadata = fs::symlink_metadata(location)?;
        let target = if metadata.is_symlink() { fs::read_link(location)? } else { PathBuf::new() };
        Ok(Self {
            target: target.into_os_string().into_vec(),
            xattrs: read_xattrs(location)?,
            ..Self::new(path, &metadata)
        })
    }

    pub(super) fn new(path: PathBuf, metadata: &Metadata) -> Self {
        Self {
            path: path.into_os_string().into_vec(),
            mode: metadata.mode(),
            uid: metadata.uid(),
            gid: metadata.gid(),
            size: if metadata.is_file() { metadata.len() } else { 0 },
            inode: metadata.ino(),
            links: metadata.nlink(),
            device: metadata.rdev(),
            mtime: (metadata.mtime(), metadata.mtime_nsec() as i32),
            ctime: (metadata.ctime(), metadata.ctime_nsec() as i32),
            ..Self::default()
        }
    }

    /// Returns the path below the root directory.
    pub fn path(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.path))
    }

    /// Returns the type of the file.
    pub fn file_type(&self) -> FileType {
        FileType::from_raw_mode(self.mode)
    }

    /// Returns the approximate number of bytes that the entry needs in memory.
    pub(super) fn memory(&self) -> usize {
        let xattrs: usize = self.xattrs.iter().map(|(name, value)| name.len() + value.len() + 64).sum();
        size_of::<Self>() + self.path.len() + self.target.len() + xattrs
    }
}
