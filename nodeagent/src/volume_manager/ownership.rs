//! Gives the files of a volume to the `fsGroup` of a pod.
//! <https://kubernetes.io/docs/tasks/configure-pod-container/security-context/>

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use rustix::fs::{
    AtFlags, Dir, FileType, Gid, Mode, OFlags, ResolveFlags, Stat, chmod, chownat, fstat, open,
    openat2,
};
use rustix::io::Errno;
use tracing::{debug, warn};

/// Makes all files below `root` readable and writable for a group, and lets new files inherit it.
/// With `trust_root`, does nothing if `root` itself needs no change (`OnRootMismatch`). Blocks.
///
/// Other pods may change the volume meanwhile, so symlinks are never followed. As in the kubelet,
/// files that cannot be changed are skipped: file servers often refuse that.
pub(super) fn give_to_group(root: &Path, group: u32, trust_root: bool) -> io::Result<()> {
    let root = open(root, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let stat = fstat(&root)?;
    if trust_root && belongs_to_group(&stat, group) {
        return Ok(());
    }

    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    let directory_flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let entry_flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;

    let mut failure = None;
    // Directories share the path of their parent, which bounds the memory.
    let mut pending = vec![(Rc::<Path>::from(Path::new("")), PathBuf::from("."))];
    while let Some((parent, name)) = pending.pop() {
        let path: Rc<Path> = parent.join(name).into();
        let dir = match openat2(&root, &*path, directory_flags, Mode::empty(), resolve) {
            Ok(dir) => dir,
            Err(error) => {
                debug!(%error, ?path, "cannot open a directory for fsGroup; skipping it");
                continue;
            }
        };

        for entry in Dir::read_from(&dir)?.flatten() {
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            if name == "." || name == ".." {
                continue;
            }
            let opened = openat2(&dir, name, entry_flags, Mode::empty(), resolve);
            let (stat, file) = match opened.and_then(|file| Ok((fstat(&file)?, file))) {
                Ok(opened) => opened,
                Err(error) => {
                    debug!(%error, ?path, ?name, "cannot open a file for fsGroup; skipping it");
                    continue;
                }
            };

            if FileType::from_raw_mode(stat.st_mode) == FileType::Directory {
                pending.push((path.clone(), name.into()));
            }
            if let Err(error) = give_file_to_group(&file, &stat, group) {
                failure = Some(error);
            }
        }
    }

    // Change the root last, so that a root that needs no change proves that a walk was completed.
    if let Err(error) = give_file_to_group(&root, &stat, group) {
        failure = Some(error);
    }
    if let Some(error) = failure {
        warn!(group, %error, "cannot give all files of a volume to the fsGroup of its pod");
    }
    Ok(())
}

/// Returns the permissions that the group needs.
fn required_bits(stat: &Stat) -> u32 {
    match FileType::from_raw_mode(stat.st_mode) {
        FileType::Symlink => 0,
        kind => cri::fs_group_mode(kind == FileType::Directory),
    }
}

fn belongs_to_group(stat: &Stat, group: u32) -> bool {
    stat.st_gid == group && stat.st_mode & required_bits(stat) == required_bits(stat)
}

fn give_file_to_group(file: &OwnedFd, stat: &Stat, group: u32) -> Result<(), Errno> {
    if belongs_to_group(stat, group) {
        return Ok(());
    }

    chownat(
        file,
        "",
        None,
        Some(Gid::from_raw(group)),
        AtFlags::EMPTY_PATH | AtFlags::SYMLINK_NOFOLLOW,
    )?;

    let bits = required_bits(stat);
    if bits == 0 {
        return Ok(());
    }
    // fchmod(2) does not accept a descriptor that was opened with `O_PATH`.
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    chmod(path, Mode::from_raw_mode(stat.st_mode | bits))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

    use super::*;

    #[test]
    fn files_are_given_to_the_group_but_not_through_links() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        let create = |name: &str| {
            fs::write(path(name), "").unwrap();
            fs::set_permissions(path(name), fs::Permissions::from_mode(0o400)).unwrap();
        };
        let mode = |name: &str| fs::metadata(path(name)).unwrap().mode() & 0o7770;
        fs::create_dir_all(path("volume/dir")).unwrap();
        create("volume/dir/file");
        create("outside");
        symlink(path("outside"), path("volume/link")).unwrap();
        symlink(folder.path(), path("volume/up")).unwrap();
        let group = rustix::process::getegid().as_raw();
        give_to_group(&path("volume"), group, true).unwrap();
        assert_eq!(
            ["volume", "volume/dir", "volume/dir/file", "outside"].map(mode),
            [0o2770, 0o2770, 0o660, 0o400]
        );
        create("volume/later");
        give_to_group(&path("volume"), group, true).unwrap();
        assert_eq!(mode("volume/later"), 0o400);
        give_to_group(&path("volume"), group, false).unwrap();
        assert_eq!(mode("volume/later"), 0o660);
    }
}
