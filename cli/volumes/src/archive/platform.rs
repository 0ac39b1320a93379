//! File operations that differ between operating systems.

use std::fs::{File, Metadata};
use std::io;
#[cfg(unix)]
pub(super) use std::os::unix::fs::symlink;
#[cfg(unix)]
use std::os::unix::fs::{
    FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _,
};
#[cfg(windows)]
pub(super) use std::os::windows::fs::symlink_file as symlink;
use std::path::Path;

use filetime::FileTime;

use super::Entry;

/// Gives a file the metadata of an entry, without following a link. Returns `false` if this user
/// or file system cannot set the owner or an extended attribute.
///
/// # Errors
/// If the mode or the time cannot be set.
pub fn set_metadata(path: &Path, entry: &Entry) -> io::Result<bool> {
    let is_complete = set_access(path, entry)?;
    let time = FileTime::from_unix_time(entry.modified as i64, 0);
    filetime::set_symlink_file_times(path, time, time)?;
    Ok(is_complete)
}

#[cfg(unix)]
fn set_access(path: &Path, entry: &Entry) -> io::Result<bool> {
    use io::ErrorKind::{InvalidInput, PermissionDenied, Unsupported};
    let is_done = |result: io::Result<()>| match result {
        Ok(()) => Ok(true),
        Err(error) if matches!(error.kind(), InvalidInput | PermissionDenied | Unsupported) => {
            Ok(false)
        }
        Err(error) => Err(error),
    };

    // A change of the owner clears capabilities and the setuid bit, so it comes first.
    let (user, group) = entry.owner;
    let has_owner = is_done(std::os::unix::fs::lchown(path, Some(user), Some(group)))?;
    if entry.kind.is_symlink() {
        return Ok(has_owner);
    }

    let mut is_complete = has_owner;
    for (name, value) in &entry.attributes {
        is_complete &= is_done(xattr::set(path, name, value))?;
    }

    // A setuid program must not get the identity of the user who extracts it.
    let mode = if has_owner {
        entry.mode
    } else {
        entry.mode & 0o1777
    };
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))?;
    Ok(is_complete)
}

#[cfg(windows)]
fn set_access(_: &Path, _: &Entry) -> io::Result<bool> {
    Ok(false)
}

/// Writes the file system of a directory to disk. Only Linux can do that.
///
/// # Errors
/// If a write has failed.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
pub fn sync(directory: &Path) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::fs::syncfs(File::open(directory)?)?;
    Ok(())
}

/// Creates a file that other users cannot read.
///
/// # Errors
/// If the name exists, or the directory cannot be written.
pub fn create_private(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    #[cfg(unix)]
    options.mode(0o600);
    options.write(true).create_new(true).open(path)
}

#[cfg(target_os = "linux")]
pub(super) fn create_fifo(path: &Path) -> io::Result<()> {
    use rustix::fs::{CWD, FileType, Mode, mknodat};
    Ok(mknodat(CWD, path, FileType::Fifo, Mode::RUSR, 0)?)
}

/// Returns the portable extended attributes of a file.
#[cfg(unix)]
pub(super) fn attributes(path: &Path) -> io::Result<Vec<(String, Vec<u8>)>> {
    let names = match xattr::list(path) {
        Err(error) if error.kind() == io::ErrorKind::Unsupported => return Ok(Vec::new()),
        names => names?,
    };

    let mut attributes = Vec::new();
    for name in names {
        if let Some(name) = name.to_str()
            && super::is_portable(name)
            && let Some(value) = xattr::get(path, name)?
        {
            attributes.push((name.to_owned(), value));
        }
    }
    Ok(attributes)
}

#[cfg(windows)]
pub(super) fn attributes(_: &Path) -> io::Result<Vec<(String, Vec<u8>)>> {
    Ok(Vec::new())
}

/// Returns the device and inode of a regular file that has several names.
#[cfg_attr(windows, expect(unused_variables))]
pub(super) fn shared_inode(metadata: &Metadata) -> Option<(u64, u64)> {
    #[cfg(unix)]
    if metadata.is_file() && metadata.nlink() > 1 {
        return Some((metadata.dev(), metadata.ino()));
    }
    None
}

#[cfg(unix)]
pub(super) fn is_socket(metadata: &Metadata) -> bool {
    metadata.file_type().is_socket()
}

#[cfg(windows)]
pub(super) fn is_socket(_: &Metadata) -> bool {
    false
}
