//! Tells a missing disk from an empty directory.
//!
//! While a disk is late or missing, its mount point is an empty directory of another disk. A server
//! or a database that starts there takes that for its first start.
//!
//! A mount point is *expected* if `/etc/fstab` mounts it at boot, or if [`RECORD`] lists it. The
//! record covers disks that a mount unit, ZFS or a script mounts. Only a host with an installation,
//! which has the directory of that file, keeps the record.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use crate::mounts::{MOUNT_POINT_FIELD, unescape};

/// File with the mount points of the disks that have held data, one on each line.
pub const RECORD: &str = "/etc/orlop/mounts";
const FSTAB: &str = "/etc/fstab";
/// Index of the mounted directory of the file system in a line of `/proc/self/mountinfo`.
const ROOT_FIELD: usize = 3;
/// Types of file systems that keep data, but have no device.
const DEVICELESS_TYPES: [&str; 6] = ["ceph", "cifs", "nfs", "nfs4", "virtiofs", "zfs"];
/// Maximum number of symlinks in one path, as in Linux.
const MAX_SYMLINKS: usize = 40;

/// Files that say what is mounted, and what is expected.
struct Tables<'a> {
    mountinfo: &'a Path,
    fstab: &'a Path,
    record: &'a Path,
}

/// Line of `/proc/self/mountinfo`.
struct Mount {
    point: PathBuf,
    /// Whether this is a whole file system or subvolume that keeps data, and no bind mount of a part.
    is_disk: bool,
}

/// Checks that all expected mount points at or above `path` are mounted, and records the disks
/// there. The path need not exist.
///
/// # Errors
/// If an expected mount is missing, or a table of mounts cannot be read.
pub fn require_mounted(path: &Path) -> io::Result<()> {
    let tables = Tables {
        mountinfo: Path::new("/proc/self/mountinfo"),
        fstab: Path::new(FSTAB),
        record: Path::new(RECORD),
    };
    tables.require_mounted(path)
}

// === impl Tables ===

impl Tables<'_> {
    fn require_mounted(&self, path: &Path) -> io::Result<()> {
        let real_path = resolve(&std::path::absolute(path)?);
        let mounts: Vec<Mount> = read(self.mountinfo)?
            .lines()
            .filter_map(Mount::parse)
            .collect();
        let declared: Vec<PathBuf> = read(self.fstab)?.lines().filter_map(boot_mount).collect();
        let recorded: Vec<PathBuf> = read(self.record)?.lines().map(PathBuf::from).collect();

        let is_mounted = |point: &Path| mounts.iter().any(|mount| mount.point == point);
        for (file, points) in [(self.fstab, &declared), (self.record, &recorded)] {
            for point in points {
                // A mounted point is not resolved, because an unrelated file system may hang.
                if !point.is_absolute() || point.parent().is_none() || is_mounted(point) {
                    continue;
                }
                let real_point = resolve(point);
                if real_path.starts_with(&real_point) && !is_mounted(&real_point) {
                    return Err(io::Error::other(format!(
                        "the disk of {} is not mounted at {}; mount it, or remove its line from {} \
                         if the data is no longer there",
                        path.display(),
                        point.display(),
                        file.display()
                    )));
                }
            }
        }

        for Mount { point, is_disk } in &mounts {
            let holds_path = point.parent().is_some() && real_path.starts_with(point);
            if *is_disk && holds_path && !recorded.contains(point) {
                // Error ignored: `/etc` may be read-only or full, or have no installation. That
                // must not stop the host, and the next call tries again.
                let _ = self.add_to_record(point);
            }
        }
        Ok(())
    }

    fn add_to_record(&self, point: &Path) -> io::Result<()> {
        let mut file = File::options()
            .create(true)
            .append(true)
            .open(self.record)?;
        file.write_all(format!("{}\n", point.display()).as_bytes())?;
        file.sync_all()
    }
}

// === impl Mount ===

impl Mount {
    fn parse(line: &str) -> Option<Self> {
        let (mount, file_system) = line.split_once(" - ")?;
        let (fs_type, source) = file_system.split_once(' ')?;
        let keeps_data = source.starts_with("/dev/") || DEVICELESS_TYPES.contains(&fs_type);

        let root = mount.split(' ').nth(ROOT_FIELD)?;
        let mut options = file_system.rsplit(' ').next()?.split(',');
        let is_subvolume = options.any(|option| option.strip_prefix("subvol=") == Some(root));
        Some(Self {
            point: unescape(mount.split(' ').nth(MOUNT_POINT_FIELD)?).into(),
            is_disk: keeps_data && (root == "/" || is_subvolume),
        })
    }
}

/// Returns the mount point of a line of fstab(5), if the line is mounted at boot.
fn boot_mount(line: &str) -> Option<PathBuf> {
    let mut fields = line.split_whitespace();
    let source = fields.next()?;
    let point = fields.next()?;
    let options = fields.nth(1).unwrap_or_default();
    if source.starts_with('#') || options.split(',').any(|option| option == "noauto") {
        return None;
    }
    Some(unescape(point).into())
}

/// Reads a table. A table that is missing, or that only root may read, is empty.
fn read(path: &Path) -> io::Result<String> {
    match fs::read(path) {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
        Err(error) => match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied => Ok(String::new()),
            kind => Err(io::Error::new(
                kind,
                format!("cannot read {}: {error}", path.display()),
            )),
        },
    }
}

/// Follows the symlinks in an absolute path, also if their targets are missing.
fn resolve(path: &Path) -> PathBuf {
    let mut resolved = PathBuf::new();
    let mut pending: Vec<PathBuf> = path.iter().rev().map(PathBuf::from).collect();
    let mut symlinks = 0;
    while let Some(name) = pending.pop() {
        if name == Path::new("..") {
            resolved.pop();
            continue;
        }

        // An error means that the name is missing, or no symlink.
        match fs::read_link(resolved.join(&name)) {
            Ok(target) if symlinks < MAX_SYMLINKS => {
                symlinks += 1;
                pending.extend(target.iter().rev().map(PathBuf::from));
            }
            _ => resolved.push(name),
        }
    }
    resolved
}

#[cfg(test)]
mod tests {
    use super::*;

    const DISK: &str = "30 1 8:16 / /disk rw shared:1 - ext4 /dev/sdb rw";

    fn is_usable(dir: &Path, fstab: &str, mountinfo: &str, path: impl AsRef<Path>) -> bool {
        let tables = Tables {
            mountinfo: &dir.join("mountinfo"),
            fstab: &dir.join("fstab"),
            record: &dir.join("record"),
        };
        fs::write(tables.mountinfo, mountinfo).unwrap();
        fs::write(tables.fstab, fstab).unwrap();
        tables.require_mounted(path.as_ref()).is_ok()
    }

    #[test]
    fn path_needs_the_mounts_of_fstab_above_it() {
        for (fstab, mountinfo, path, expected) in [
            ("LABEL=a /disk ext4 nofail 0 2", "", "/disk/db", false),
            ("LABEL=a\t/disk/ ext4", "", "/disk", false),
            (r"LABEL=a /my\040disk ext4 nofail", "", "/my disk/db", false),
            ("LABEL=a /disk/ ext4 nofail", DISK, "/disk/db", true),
            ("LABEL=a /disk ext4 nofail", "", "/disk2", true),
            ("LABEL=a /disk ext4 nofail", "", "/", true),
            ("LABEL=a /disk ext4 ro,noauto", "", "/disk", true),
            ("#LABEL=a /disk ext4 nofail", "", "/disk", true),
            ("LABEL=a / ext4\n/swap none swap sw", "", "/disk", true),
        ] {
            let dir = tempfile::tempdir().unwrap();
            assert_eq!(
                is_usable(dir.path(), fstab, mountinfo, path),
                expected,
                "{fstab}: {path}"
            );
        }
    }

    #[test]
    fn subvolume_is_a_disk_but_a_directory_in_it_is_not() {
        for (root, expected) in [("/@orlop", true), ("/@orlop/db", false)] {
            let line = format!("30 1 0:40 {root} /disk rw - btrfs /dev/sdb rw,subvol=/@orlop");
            assert_eq!(Mount::parse(&line).unwrap().is_disk, expected, "{root}");
        }
    }

    #[test]
    fn disk_that_held_data_is_expected_again_also_behind_a_symlink() {
        let dir = tempfile::tempdir().unwrap();
        let link = dir.path().join("link");
        std::os::unix::fs::symlink("/other/../disk/db", &link).unwrap();

        assert!(is_usable(dir.path(), "", "", &link));
        assert!(is_usable(dir.path(), "", DISK, &link));
        assert!(!is_usable(dir.path(), "", "", &link));
    }
}
