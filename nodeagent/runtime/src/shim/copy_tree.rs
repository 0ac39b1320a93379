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

/// Copies a directory with owners, modes, times, hard links and extended attributes. Follows no
/// symlinks in it. If it does not exist, the copy is empty. No process may change the source
/// meanwhile; a process that changes the target can redirect the copy to any path.
///
/// # Errors
/// If a file cannot be read or created. The partial copy stays.
pub fn copy_tree(source: &Path, target: &Path, options: CopyOptions) -> io::Result<()> {
    if !source.try_exists()? {
        fs::create_dir(target)?;
        return fs::set_permissions(target, fs::Permissions::from_mode(0o755));
    }

    let mut pending = vec![(source.to_owned(), target.to_owned())];
    let mut directories = Vec::new();
    // First copy of each file with several hard links, by device and inode.
    let mut link_targets: BTreeMap<(u64, u64), PathBuf> = BTreeMap::new();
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
        if let Some(first) = link_targets.get(&(meta.dev(), meta.ino())) {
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
            link_targets.insert((meta.dev(), meta.ino()), to);
        }
    }

    // Directories get their metadata last, because new entries change their times.
    for (from, to, meta) in &directories {
        copy_metadata(from, to, meta, options)?;
    }
    Ok(())
}

/// Copies the owner, mode, times and extended attributes of a file. `meta` is the metadata of
/// `from`.
///
/// # Errors
/// If an attribute cannot be read or set. A target without support for extended attributes is no
/// error.
pub fn copy_metadata(
    from: &Path,
    to: &Path,
    meta: &Metadata,
    options: CopyOptions,
) -> io::Result<()> {
    // Change the owner first, because that clears setuid bits and file capabilities.
    lchown(
        to,
        Some(meta.uid()),
        Some(options.fs_group.unwrap_or(meta.gid())),
    )?;
    if !meta.is_symlink() {
        let mut mode = meta.mode();
        if options.fs_group.is_some() {
            mode |= cri::fs_group_mode(meta.is_dir());
        }
        fs::set_permissions(to, fs::Permissions::from_mode(mode))?;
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
            // Many network file systems have no extended attributes.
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
