//! Disk usage of a directory that containers change at the same time.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::rc::Rc;
use std::time::Instant;

use nodeagent_core::eviction::DiskUsage;
use rustix::fs::{AtFlags, CWD, Dir, FileType, Mode, OFlags, ResolveFlags, fstat, openat, openat2, statat};
use rustix::io::Errno;

/// Usage of a directory that cannot be measured.
const UNLIMITED: DiskUsage = DiskUsage { bytes: u64::MAX, inodes: u64::MAX };

/// Returns what a file or directory uses of its disk, without other file systems mounted below it.
///
/// Containers change the directory meanwhile, so symlinks are never followed, and missing files are skipped. If the
/// `deadline` passes first, the result is the largest possible usage.
pub(crate) fn disk_usage(dir: &Path, deadline: Option<Instant>) -> io::Result<DiskUsage> {
    let root = openat(CWD, dir, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    let mut bytes = i128::from(fstat(&root)?.st_blocks) * 512;
    let mut inodes = 1;
    // Directories share the path of their parent: with a long one, a million empty directories would otherwise need
    // gigabytes of memory.
    let mut pending = vec![(Rc::<Path>::from(Path::new("")), OsString::from("."))];
    while let Some((parent, name)) = pending.pop() {
        let path: Rc<Path> = parent.join(name).into();
        let current = match openat2(&root, &*path, flags, Mode::empty(), resolve) {
            Ok(current) => current,
            // Such deep directories are only made to hide files.
            Err(Errno::NAMETOOLONG) => return Ok(UNLIMITED),
            Err(_) => continue,
        };
        for entry in Dir::read_from(&current)?.flatten() {
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            if name == "." || name == ".." {
                continue;
            }
            if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return Ok(UNLIMITED);
            }
            let Ok(stat) = statat(&current, name, AtFlags::SYMLINK_NOFOLLOW) else { continue };
            // The types of these fields depend on the architecture.
            let used = i128::from(stat.st_blocks) * 512;
            let names = i128::from(stat.st_nlink);
            inodes += 1;
            if FileType::from_raw_mode(stat.st_mode) == FileType::Directory {
                bytes += used;
                pending.push((path.clone(), name.to_owned()));
            } else {
                // Each name of a file with several names counts for its share.
                bytes += used / names.max(1);
            }
        }
    }
    Ok(DiskUsage { bytes: u64::try_from(bytes).unwrap_or(0), inodes })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn disk_usage_counts_files_in_all_directories_once() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("a/b");
        fs::create_dir_all(&path).expect("directories");
        let before = disk_usage(dir.path(), None).expect("usage").bytes;
        fs::write(path.join("file"), vec![1; 1 << 20]).expect("a file");
        fs::hard_link(path.join("file"), path.join("same")).expect("a link");
        std::os::unix::fs::symlink("/usr", path.join("elsewhere")).expect("a symlink");
        let added = disk_usage(dir.path(), None).expect("usage").bytes - before;
        assert!(disk_usage(&path.join("file"), None).expect("usage").bytes >= 1 << 20);
        assert!((1 << 20..(1 << 20) + (64 << 10)).contains(&added), "{added}");
        assert_eq!(disk_usage(dir.path(), Some(Instant::now())).expect("usage").bytes, u64::MAX);
    }

    #[test]
    fn files_cannot_hide_in_deep_directories() {
        let dir = tempfile::tempdir().expect("a directory");
        let root = openat(CWD, dir.path(), OFlags::PATH, Mode::empty()).expect("a directory");
        let name = "d".repeat(250);
        let mut parent = root;
        for _ in 0..20 {
            rustix::fs::mkdirat(&parent, &name, Mode::RWXU).expect("a directory");
            parent = openat(&parent, &name, OFlags::PATH, Mode::empty()).expect("a directory");
        }
        assert_eq!(disk_usage(dir.path(), None).expect("usage").bytes, u64::MAX);
    }
}
