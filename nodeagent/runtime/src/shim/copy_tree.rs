//! Copies a directory of an image into a new volume.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps, XattrFlags};

/// Maximum size of an extended attribute, and of the list of their names, in Linux.
const MAX_ATTRIBUTE: usize = 64 * 1024;

/// Copies a directory with owners, modes, times, hard links and extended attributes. Follows no symlinks in it. If it
/// does not exist, the copy is empty. No process may change either directory meanwhile.
pub fn copy_tree(source: &Path, target: &Path) -> io::Result<()> {
    if !source.try_exists()? {
        fs::create_dir(target)?;
        return fs::set_permissions(target, fs::Permissions::from_mode(0o755));
    }
    let mut pending = vec![(source.to_owned(), target.to_owned())];
    let mut directories = Vec::new();
    let mut linked: BTreeMap<(u64, u64), PathBuf> = BTreeMap::new();
    while let Some((from, to)) = pending.pop() {
        let meta = from.symlink_metadata()?;
        if meta.is_dir() {
            fs::create_dir(&to)?;
            for entry in fs::read_dir(&from)? {
                let name = entry?.file_name();
                pending.push((from.join(&name), to.join(name)));
            }
            directories.push((from, to, meta));
            continue;
        }
        if let Some(first) = linked.get(&(meta.dev(), meta.ino())) {
            fs::hard_link(first, &to)?;
            continue;
        }
        match FileType::from_raw_mode(meta.mode()) {
            FileType::RegularFile => drop(fs::copy(&from, &to)?),
            FileType::Symlink => symlink(fs::read_link(&from)?, &to)?,
            special => rustix::fs::mknodat(CWD, &to, special, Mode::empty(), meta.rdev())?,
        }
        copy_metadata(&from, &to, &meta)?;
        if meta.nlink() > 1 {
            linked.insert((meta.dev(), meta.ino()), to);
        }
    }
    // Last, because new entries change the times of a directory.
    directories.iter().try_for_each(|(from, to, meta)| copy_metadata(from, to, meta))
}

fn copy_metadata(from: &Path, to: &Path, meta: &Metadata) -> io::Result<()> {
    // First, because it clears setuid bits and file capabilities.
    lchown(to, Some(meta.uid()), Some(meta.gid()))?;
    if !meta.is_symlink() {
        fs::set_permissions(to, meta.permissions())?;
    }
    let mut names = vec![0u8; MAX_ATTRIBUTE];
    let length = rustix::fs::llistxattr(from, &mut names[..]).unwrap_or(0);
    for name in names[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        let mut value = vec![0u8; MAX_ATTRIBUTE];
        let length = rustix::fs::lgetxattr(from, name, &mut value[..])?;
        rustix::fs::lsetxattr(to, name, &value[..length], XattrFlags::empty())?;
    }
    let time = Timespec { tv_sec: meta.mtime(), tv_nsec: meta.mtime_nsec() };
    let times = Timestamps { last_access: time, last_modification: time };
    Ok(rustix::fs::utimensat(CWD, to, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}
