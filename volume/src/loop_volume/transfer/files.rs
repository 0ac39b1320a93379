//! Opens the files of a volume, and reads their metadata.

use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, ResolveFlags};
use transfer::Entry;

/// Maximum size of the names of all extended attributes of a file, and of one value: see xattr(7).
const MAX_XATTR_BYTES: usize = 64 << 10;

/// Opens a path below `root` without following symbolic links, which pods control.
pub(super) fn open_beneath(root: &OwnedFd, path: &Path, flags: OFlags) -> io::Result<OwnedFd> {
    let path = if path.as_os_str().is_empty() {
        Path::new(".")
    } else {
        path
    };
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    Ok(rustix::fs::openat2(
        root,
        path,
        flags | OFlags::CLOEXEC,
        Mode::empty(),
        resolve,
    )?)
}

/// Returns a path of an open file, for system calls that take no descriptor.
pub(super) fn path_of(file: &impl AsRawFd) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// Returns the names and values of a file's extended attributes, sorted by name.
fn read_xattrs(host_path: &Path) -> io::Result<Vec<(String, Vec<u8>)>> {
    let mut buffer = [MaybeUninit::<u8>::uninit(); MAX_XATTR_BYTES];
    let (names, _) = rustix::fs::llistxattr(host_path, &mut buffer)?;
    let names = names.to_vec();

    let mut xattrs = Vec::new();
    for name in names
        .split(|byte| *byte == 0)
        .filter(|name| !name.is_empty())
    {
        let (value, _) = rustix::fs::lgetxattr(host_path, OsStr::from_bytes(name), &mut buffer)?;
        let name = String::from_utf8(name.to_vec())
            .map_err(|_| io::Error::other("the name of an extended attribute is not UTF-8"))?;
        xattrs.push((name, value.to_vec()));
    }

    xattrs.sort();
    Ok(xattrs)
}

/// Reads the metadata of the file at `host_path`. The entry names the file by `path_in_volume`.
pub(super) fn read_entry(host_path: &Path, path_in_volume: PathBuf) -> io::Result<Entry> {
    let metadata = fs::symlink_metadata(host_path)?;
    let target = if metadata.is_symlink() {
        fs::read_link(host_path)?
    } else {
        PathBuf::new()
    };
    Ok(Entry {
        target: target.into_os_string().into_vec(),
        xattrs: read_xattrs(host_path)?,
        ..entry_of(path_in_volume, &metadata)
    })
}

/// Returns the entry of a file, without its link target and extended attributes.
pub(super) fn entry_of(path_in_volume: PathBuf, metadata: &Metadata) -> Entry {
    Entry {
        path: path_in_volume.into_os_string().into_vec(),
        mode: metadata.mode(),
        uid: metadata.uid(),
        gid: metadata.gid(),
        size: if metadata.is_file() {
            metadata.len()
        } else {
            0
        },
        inode: metadata.ino(),
        links: metadata.nlink(),
        device: metadata.rdev(),
        mtime: (metadata.mtime(), metadata.mtime_nsec() as i32),
        ctime: (metadata.ctime(), metadata.ctime_nsec() as i32),
        ..Entry::default()
    }
}
