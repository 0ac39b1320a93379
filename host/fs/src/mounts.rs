//! Bind mounts, mount propagation and unmounting.

use std::io;
use std::path::Path;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};

/// Index of the mount point in a line of `/proc/self/mountinfo`.
pub(crate) const MOUNT_POINT_FIELD: usize = 4;
/// Index of the first optional field, such as `shared:1`. A `-` ends the optional fields.
const FIRST_OPTIONAL_FIELD: usize = 6;

/// Bind-mounts a file.
///
/// # Errors
/// If mount(2) fails, for example because either path does not exist.
pub fn bind_mount(source: &Path, target: &Path) -> io::Result<()> {
    Ok(mount(
        Some(source),
        target,
        None::<&str>,
        MsFlags::MS_BIND,
        None::<&str>,
    )?)
}

/// Returns whether something is mounted at `path`, which need not exist. Does not follow a symlink
/// there.
///
/// # Errors
/// If statx(2) fails for another reason than a missing path.
pub fn is_mount_point(path: &Path) -> io::Result<bool> {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::STATX_DONT_SYNC;
    match statx(CWD, path, flags, StatxFlags::empty()) {
        Ok(stat) => Ok(stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT)),
        Err(rustix::io::Errno::NOENT) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Returns whether the mount that contains `path` is shared, so that mounts in it propagate to its
/// copies and back.
///
/// # Errors
/// If the path or the mount table cannot be read.
pub fn is_shared(path: &Path) -> io::Result<bool> {
    let mount_id = statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID)?.stx_mnt_id;
    let prefix = format!("{mount_id} ");
    let table = std::fs::read_to_string("/proc/self/mountinfo")?;
    let Some(line) = table.lines().find(|line| line.starts_with(&prefix)) else {
        return Ok(false);
    };

    let mut optional_fields = line
        .split(' ')
        .skip(FIRST_OPTIONAL_FIELD)
        .take_while(|field| *field != "-");
    Ok(optional_fields.any(|field| field.starts_with("shared:")))
}

/// Unmounts `target`. Succeeds if nothing is mounted there.
///
/// # Errors
/// If the kernel refuses the unmount, for example without `CAP_SYS_ADMIN`.
pub fn unmount(target: &Path) -> io::Result<()> {
    loop {
        match umount2(target, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
            // There may be several mounts on top of each other.
            Ok(()) => continue,
            Err(nix::Error::EINVAL | nix::Error::ENOENT) => return Ok(()),
            Err(error) => return Err(error.into()),
        }
    }
}

/// Unmounts everything at and below `dir`, in reverse order of mounting.
///
/// # Errors
/// If the mount table cannot be read, or an unmount fails. The other mounts are still unmounted.
pub fn unmount_below(dir: &Path) -> io::Result<()> {
    let table = std::fs::read_to_string("/proc/self/mountinfo")?;
    let targets = table
        .lines()
        .filter_map(|line| line.split(' ').nth(MOUNT_POINT_FIELD))
        .map(unescape);

    // One failure must not leave the other mounts.
    let mut outcome = Ok(());
    for target in targets
        .rev()
        .filter(|target| Path::new(target).starts_with(dir))
    {
        outcome = unmount(Path::new(&target)).and(outcome);
    }
    outcome
}

/// Decodes the octal escapes in `/proc/self/mountinfo`, such as `\040` for a space.
pub(crate) fn unescape(text: &str) -> String {
    let mut parts = text.split('\\');
    let mut decoded = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let escaped_byte = part
            .get(..3)
            .and_then(|digits| u8::from_str_radix(digits, 8).ok());
        if let Some(byte) = escaped_byte {
            decoded.push(char::from(byte));
            decoded.push_str(&part[3..]);
        } else {
            decoded.push('\\');
            decoded.push_str(part);
        }
    }
    decoded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn octal_escapes_are_decoded() {
        assert_eq!(unescape(r"/a\040b\134c"), r"/a b\c");
        assert_eq!(unescape("/plain"), "/plain");
        assert_eq!(unescape(r"/odd\9"), r"/odd\9");
    }
}
