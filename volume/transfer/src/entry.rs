//! Metadata of the files in a volume.

use std::path::Path;

use serde::{Deserialize, Serialize};

/// Bits of `st_mode` with the type of the file (`S_IFMT`).
const TYPE_MASK: u32 = 0o170000;
/// Approximate memory that an extended attribute needs besides its name and value.
const XATTR_OVERHEAD_BYTES: usize = 64;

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

/// Type of a file, with its bits in `st_mode` on Linux: see inode(7).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum FileType {
    /// Named pipe.
    Fifo = 0o010000,
    /// Character device.
    CharacterDevice = 0o020000,
    /// Directory.
    Directory = 0o040000,
    /// Block device.
    BlockDevice = 0o060000,
    /// Regular file.
    RegularFile = 0o100000,
    /// Symbolic link.
    Symlink = 0o120000,
    /// Unix socket.
    Socket = 0o140000,
    /// Any other bits.
    Unknown = TYPE_MASK,
}

/// Returns the path with these bytes. On Windows, where paths are not bytes, it is empty unless
/// they are UTF-8.
pub fn path_of_bytes(bytes: &[u8]) -> &Path {
    #[cfg(unix)]
    let path = <std::ffi::OsStr as std::os::unix::ffi::OsStrExt>::from_bytes(bytes);
    #[cfg(not(unix))]
    let path = str::from_utf8(bytes).unwrap_or_default();
    Path::new(path)
}

// === impl FileType ===

impl FileType {
    /// Returns the bits of this type in `st_mode`.
    pub fn as_raw_mode(self) -> u32 {
        self as u32
    }
}

// === impl Entry ===

impl Entry {
    /// Returns the path below the root directory.
    pub fn path(&self) -> &Path {
        path_of_bytes(&self.path)
    }

    /// Returns the type of the file.
    pub fn file_type(&self) -> FileType {
        use FileType::{
            BlockDevice, CharacterDevice, Directory, Fifo, RegularFile, Socket, Symlink,
        };
        let known_types = [
            RegularFile,
            Directory,
            Symlink,
            Fifo,
            Socket,
            CharacterDevice,
            BlockDevice,
        ];
        known_types
            .into_iter()
            .find(|file_type| file_type.as_raw_mode() == self.mode & TYPE_MASK)
            .unwrap_or(FileType::Unknown)
    }

    /// Returns the approximate number of bytes that the entry needs in memory.
    pub fn memory(&self) -> usize {
        let xattrs: usize = self
            .xattrs
            .iter()
            .map(|(name, value)| name.len() + value.len() + XATTR_OVERHEAD_BYTES)
            .sum();
        size_of::<Self>() + self.path.len() + self.target.len() + xattrs
    }
}
