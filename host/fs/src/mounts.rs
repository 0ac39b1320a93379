//! Bind mounts, mount propagation and unmounting.

use std::io;
use std::path::Path;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};

/// Bind-mounts a file.
pub fn bind_mount(source: &Path, target: &Path) -> io::Result<()> {
    Ok(mount(
        Some(source),
        target,
        None::<&str>,
        MsFlags::MS_BIND,
        None::<&str>,
    )?)
}

/// Returns whether something is mounted at `path`, which need not exist. Does not follow a symlink there.
pub fn is_mount_point(path: &Path) -> io::Result<bool> {
    match statx(
        CWD,
        path,
        AtFlags::SYMLINK_NOFOLLOW | AtFlags::STATX_DONT_SYNC,
        StatxFlags::empty(),
    ) {
        Ok(found) => Ok(found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT)),
        Err(rustix::io::Errno::NOENT) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Returns whether the mount that contains `path` is shared, so that mounts in it propagate to its copies and back.
pub fn is_shared(path: &Path) -> io::Result<bool> {
    let id = format!(
        "{} ",
        statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID)?.stx_mnt_id
    );
    let table = std::fs::read_to_string("/proc/self/mountinfo")?;
    let line = table
        .lines()
        .find(|line| line.starts_with(&id))
        .unwrap_or_default();
    Ok(line
        .split(' ')
        .skip(6)
        .take_while(|field| *field != "-")
        .any(|field| field.starts_with("shared:")))
}

/// Unmounts `target`. Succeeds if nothing is mounted there.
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
pub fn unmount_below(dir: &Path) -> io::Result<()> {
    let table = std::fs::read_to_string("/proc/self/mountinfo")?;
    let targets = table
        .lines()
        .filter_map(|line| line.split(' ').nth(4))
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

/// Decodes the octal escapes in `/proc/self/mountinfo`.
fn unescape(text: &str) -> String {
    let mut parts = text.split('\\');
    let mut out = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        match part
            .get(..3)
            .and_then(|digits| u8::from_str_radix(digits, 8).ok())
        {
            Some(byte) => out.extend([char::from(byte)].into_iter().chain(part[3..].chars())),
            None => out.extend(["\\", part]),
        }
    }
    out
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
