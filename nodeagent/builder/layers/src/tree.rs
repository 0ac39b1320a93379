//! Read-only view of files, and the resolution of paths in it.
//!
//! Trees are not trusted. Only [`resolve`] follows symlinks, and it never leaves the root.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

pub(crate) use image_store::unpack::clean;
use oci::Digest;

use crate::error::{Context, LayerError};

/// Maximum number of symlinks in one path, as in Linux.
const MAX_SYMLINKS: usize = 40;

/// Maximum length of a path in bytes, as in Linux.
pub(crate) const MAX_PATH_BYTES: usize = 4095;

/// Extended attributes by their name.
pub type Xattrs = BTreeMap<OsString, Vec<u8>>;

/// Type of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Regular file.
    File,
    /// Directory.
    Directory,
    /// Symlink with its target.
    Symlink(PathBuf),
    /// Named pipe.
    Fifo,
    /// Character device with its major and minor number.
    CharDevice(u32, u32),
    /// Block device with its major and minor number.
    BlockDevice(u32, u32),
    /// Unix socket. It is never copied or packed.
    Socket,
}

/// Unix time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Time {
    /// Whole seconds.
    pub seconds: i64,
    /// Nanoseconds after `seconds`.
    pub nanos: u32,
}

/// Everything about a file except its name and content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Metadata {
    /// Type.
    pub kind: Kind,
    /// Permissions with the setuid, setgid and sticky bits.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Size of a regular file in bytes. 0 for other types.
    pub size: u64,
    /// Modification time.
    pub mtime: Time,
    /// Extended attributes.
    pub xattrs: Xattrs,
    /// Identity that the hard links of one file share. `None` if it has only one name.
    pub inode: Option<(u64, u64)>,
}

impl Metadata {
    /// Returns the metadata of a regular file of root.
    pub fn file(mode: u32, size: u64, mtime: Time) -> Metadata {
        Metadata {
            kind: Kind::File,
            mode,
            uid: 0,
            gid: 0,
            size,
            mtime,
            xattrs: Xattrs::new(),
            inode: None,
        }
    }

    /// Returns the metadata of a directory of root.
    pub fn directory(mode: u32, mtime: Time) -> Metadata {
        Metadata {
            kind: Kind::Directory,
            ..Metadata::file(mode, 0, mtime)
        }
    }

    /// Returns the metadata of a symlink of root.
    pub fn symlink(target: PathBuf, mtime: Time) -> Metadata {
        Metadata {
            kind: Kind::Symlink(target),
            ..Metadata::file(0o777, 0, mtime)
        }
    }

    /// Whether the file is a directory.
    pub fn is_dir(&self) -> bool {
        self.kind == Kind::Directory
    }
}

/// Files below a root directory.
///
/// Paths are relative and have no `.` or `..`. The empty path is the root. No method follows a
/// symlink: nothing exists below one.
pub trait Tree {
    /// Returns the metadata of a file. `None` if it does not exist.
    fn metadata(&self, path: &Path) -> io::Result<Option<Metadata>>;

    /// Returns the names in a directory, in any order. Callers skip a name that has no metadata.
    fn read_dir(&self, path: &Path) -> io::Result<Vec<OsString>>;

    /// Opens a regular file. Fails for other types.
    fn open(&self, path: &Path) -> io::Result<Box<dyn Read + '_>>;

    /// Returns the SHA-256 digest of a regular file's content, if it is known without reading the
    /// file.
    fn content_digest(&self, _path: &Path) -> Option<Digest> {
        None
    }
}

/// Returns the path in `tree` to which `path` leads if all symlinks are followed. The file need not
/// exist.
///
/// As in Docker, `..` in `path` itself is removed before any symlink is followed.
pub fn resolve(tree: &dyn Tree, path: &Path) -> Result<PathBuf, LayerError> {
    resolve_below(tree, Path::new(""), path)
}

/// Like [`resolve`], as if the directory `root` were the root. The result begins with `root`.
pub(crate) fn resolve_below(
    tree: &dyn Tree,
    root: &Path,
    path: &Path,
) -> Result<PathBuf, LayerError> {
    let reversed = |path: &Path| path.iter().rev().map(OsString::from).collect::<Vec<_>>();
    let mut pending = reversed(&clean(path));
    let mut resolved = root.to_owned();
    let mut symlinks = 0;
    while let Some(name) = pending.pop() {
        if name == "/" {
            root.clone_into(&mut resolved);
        } else if name == ".." {
            if resolved != root {
                resolved.pop();
            }
        } else if name != "." {
            resolved.push(name);
            if resolved.as_os_str().len() > MAX_PATH_BYTES {
                return Err(LayerError::invalid(path, "the path is too long"));
            }
            if let Some(Kind::Symlink(target)) = lookup(tree, &resolved)?.map(|entry| entry.kind) {
                symlinks += 1;
                if symlinks > MAX_SYMLINKS {
                    return Err(LayerError::invalid(
                        path,
                        "too many levels of symbolic links",
                    ));
                }
                resolved.pop();
                pending.extend(reversed(&target));
            }
        }
    }
    Ok(resolved)
}

/// Returns the metadata of a file, with its path in an error.
pub(crate) fn lookup(tree: &dyn Tree, path: &Path) -> Result<Option<Metadata>, LayerError> {
    tree.metadata(path).context("read", path)
}

/// Joins two relative paths. Unlike `Path::join`, it adds no slash if `path` is empty.
pub(crate) fn join(base: &Path, path: &Path) -> PathBuf {
    if path.as_os_str().is_empty() {
        base.to_owned()
    } else {
        base.join(path)
    }
}

/// Returns the directory of a path. The root is its own parent.
pub(crate) fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}
