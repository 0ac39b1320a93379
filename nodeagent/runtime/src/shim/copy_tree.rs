//! Copies a directory of an image into a new volume.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps, XattrFlags};

/// Maximum size of an extended attribute, and of the list of their names, in Linux.
const MAX_ATTRIBUTE: usize = 64 * 1024;

/// Differences between a copy and its source.
#[derive(Clone, Copy, Debug, Default)]
pub struct CopyOptions {
    /// Group that gets all files, and can write them.
    pub fs_group: Option<u32>,
    /// Whether device nodes are left out.
    pub without_devices: bool,
}

/// Copies a directory with owners, modes, times, hard links and extended attributes. Follows no symlinks in it. If it
/// does not exist, the copy is empty. No process may change the source meanwhile; one that changes the target can
/// redirect the copy to any path.
pub fn copy_tree(source: &Path, target: &Path, options: CopyOptions) -> io::Result<()> {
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
            FileType::RegularFile => {
                let mut copy = File::options()
                    .write(true)
                    .create_new(true)
                    .mode(0o600)
                    .open(&to)?;
                io::copy(&mut File::open(&from)?, &mut copy)?;
            }
            FileType::BlockDevice | FileType::CharacterDevice if options.without_devices => {
                continue;
            }
            FileType::Symlink => symlink(fs::read_link(&from)?, &to)?,
            special => rustix::fs::mknodat(CWD, &to, special, Mode::empty(), meta.rdev())?,
        }
        copy_metadata(&from, &to, &meta, options)?;
        if meta.nlink() > 1 {
            linked.insert((meta.dev(), meta.ino()), to);
        }
    }
    // Last, because new entries change the times of a directory.
    directories
        .iter()
        .try_for_each(|(from, to, meta)| copy_metadata(from, to, meta, options))
}

/// Copies the owner, mode, times and extended attributes of a file. `meta` is that of `from`.
pub fn copy_metadata(
    from: &Path,
    to: &Path,
    meta: &Metadata,
    options: CopyOptions,
) -> io::Result<()> {
    // First, because it clears setuid bits and file capabilities.
    lchown(
        to,
        Some(meta.uid()),
        Some(options.fs_group.unwrap_or(meta.gid())),
    )?;
    if !meta.is_symlink() {
        let of_group = options
            .fs_group
            .map_or(0, |_| cri::fs_group_mode(meta.is_dir()));
        fs::set_permissions(to, fs::Permissions::from_mode(meta.mode() | of_group))?;
    }
    let mut names = vec![0u8; MAX_ATTRIBUTE];
    let length = rustix::fs::llistxattr(from, &mut names[..]).unwrap_or(0);
    for name in names[..length]
        .split(|byte| *byte == 0)
        .filter(|name| !name.is_empty())
    {
        let mut value = vec![0u8; MAX_ATTRIBUTE];
        let length = rustix::fs::lgetxattr(from, name, &mut value[..])?;
        match rustix::fs::lsetxattr(to, name, &value[..length], XattrFlags::empty()) {
            // Many network file systems have none.
            Err(rustix::io::Errno::NOTSUP) => {}
            outcome => outcome?,
        }
    }
    let time = Timespec {
        tv_sec: meta.mtime(),
        tv_nsec: meta.mtime_nsec(),
    };
    let times = Timestamps {
        last_access: time,
        last_modification: time,
    };
    Ok(rustix::fs::utimensat(
        CWD,
        to,
        &times,
        AtFlags::SYMLINK_NOFOLLOW,
    )?)
}
