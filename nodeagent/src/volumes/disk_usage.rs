//! Disk usage of a directory that containers change at the same time.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::rc::Rc;
use std::time::Instant;

use nodeagent_core::eviction::DiskUsage;
use rustix::fs::{
    AtFlags, CWD, Dir, FileType, Mode, OFlags, ResolveFlags, fstat, openat, openat2, statat,
};
use rustix::io::Errno;

/// Unit of `st_blocks`, in bytes.
const STAT_BLOCK_BYTES: i128 = 512;

/// Usage of a directory that cannot be measured.
const UNLIMITED: DiskUsage = DiskUsage {
    bytes: u64::MAX,
    inodes: u64::MAX,
};

/// Returns what a file or directory uses of its disk, without other file systems mounted below it.
///
/// Containers change the directory meanwhile, so symlinks are never followed, and missing files are
/// skipped. If the `deadline` passes first, the result is the largest possible usage.
pub(crate) fn disk_usage(dir: &Path, deadline: Option<Instant>) -> io::Result<DiskUsage> {
    measure(dir, deadline, None)
}

/// Returns the size of the files in a directory that were modified at or after a Unix time, as far
/// as they are found by the `deadline`. Hidden files, such as the history of a shell, do not count.
pub(crate) fn written_bytes(dir: &Path, modified_since: i64, deadline: Instant) -> io::Result<u64> {
    Ok(measure(dir, Some(deadline), Some(modified_since))?.bytes)
}

/// Walks a directory: for [`written_bytes`] if `modified_since` is set, and otherwise for
/// [`disk_usage`].
fn measure(
    dir: &Path,
    deadline: Option<Instant>,
    modified_since: Option<i64>,
) -> io::Result<DiskUsage> {
    let root = openat(CWD, dir, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;

    let mut bytes = if modified_since.is_some() {
        0
    } else {
        i128::from(fstat(&root)?.st_blocks) * STAT_BLOCK_BYTES
    };
    let mut inodes = 1;

    // Directories share the path of their parent: with a long one, a million empty directories
    // would otherwise need gigabytes of memory.
    let mut pending = vec![(Rc::<Path>::from(Path::new("")), OsString::from("."))];
    'directories: while let Some((parent, name)) = pending.pop() {
        let path: Rc<Path> = parent.join(name).into();
        let directory = match openat2(&root, &*path, flags, Mode::empty(), resolve) {
            Ok(directory) => directory,
            // Such deep directories are only made to hide files.
            Err(Errno::NAMETOOLONG) => return Ok(UNLIMITED),
            Err(error) => {
                tracing::debug!(%error, ?dir, ?path, "cannot open a directory; not counting it");
                continue;
            }
        };

        for entry in Dir::read_from(&directory)?.flatten() {
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            if name == "." || name == ".." {
                continue;
            }
            if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                if modified_since.is_some() {
                    break 'directories;
                }
                return Ok(UNLIMITED);
            }

            let Ok(stat) = statat(&directory, name, AtFlags::SYMLINK_NOFOLLOW) else {
                // A container may have deleted the file since it was listed.
                continue;
            };

            // The types of these fields depend on the architecture.
            let used = i128::from(stat.st_blocks) * STAT_BLOCK_BYTES;
            let links = i128::from(stat.st_nlink);
            let modified = i128::from(stat.st_mtime);
            inodes += 1;

            if FileType::from_raw_mode(stat.st_mode) == FileType::Directory {
                if modified_since.is_none() {
                    bytes += used;
                }
                pending.push((path.clone(), name.to_owned()));
                continue;
            }

            let is_hidden = name.as_bytes().starts_with(b".");
            if let Some(modified_since) = modified_since
                && (modified < i128::from(modified_since) || is_hidden)
            {
                continue;
            }
            // Each hard link counts for its share, so that the file counts once in total.
            bytes += used / links.max(1);
        }
    }

    Ok(DiskUsage {
        bytes: u64::try_from(bytes).unwrap_or(0),
        inodes,
    })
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
        assert!(
            (1 << 20..(1 << 20) + (64 << 10)).contains(&added),
            "{added}"
        );
        assert_eq!(
            disk_usage(dir.path(), Some(Instant::now()))
                .expect("usage")
                .bytes,
            u64::MAX
        );
    }

    #[test]
    fn files_of_the_image_and_hidden_ones_are_not_written_data() {
        let dir = tempfile::tempdir().expect("a directory");
        let written = || {
            let deadline = Instant::now() + std::time::Duration::from_secs(60);
            written_bytes(dir.path(), 1000, deadline).expect("usage")
        };

        fs::create_dir(dir.path().join("a")).expect("a directory");
        fs::write(dir.path().join(".history"), vec![1; 1 << 16]).expect("a file");
        fs::write(dir.path().join("seeded"), vec![1; 1 << 16]).expect("a file");
        let seeded = fs::File::open(dir.path().join("seeded")).expect("a file");
        seeded
            .set_modified(std::time::SystemTime::UNIX_EPOCH)
            .expect("a time");
        assert_eq!(written(), 0);

        fs::write(dir.path().join("a/table"), vec![1; 1 << 16]).expect("a file");
        assert!(written() >= 1 << 16);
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
