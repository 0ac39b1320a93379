//! Finds files in a stack of unpacked layers, by the rules of overlayfs.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, FileType, Mode, OFlags, Stat};
use rustix::io::Errno;

/// Extended attribute of a directory that hides the directories of the same name in lower layers.
pub const OPAQUE_ATTRIBUTE: &str = "trusted.overlay.opaque";

/// Flags that open a directory, but no symlink to one.
pub const DIRECTORY: OFlags = OFlags::DIRECTORY
    .union(OFlags::NOFOLLOW)
    .union(OFlags::CLOEXEC);

/// Returns the parent directory and the status of the file that is visible at the relative `path`.
/// `layers` are topmost first. Follows no symlinks.
pub fn find(layers: &[PathBuf], path: &Path) -> io::Result<Option<(OwnedFd, Stat)>> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Ok(None);
    };
    for layer in layers {
        let mut is_opaque = false;
        let root = rustix::fs::open(layer, DIRECTORY, Mode::empty())?;
        let dir = parent.iter().try_fold(root, |dir, part| {
            let dir = rustix::fs::openat(dir, part, DIRECTORY, Mode::empty())?;
            is_opaque |= rustix::fs::fgetxattr(&dir, OPAQUE_ATTRIBUTE, &mut [0u8; 1][..]).is_ok();
            Ok(dir)
        });
        match dir.and_then(|dir| {
            rustix::fs::statat(&dir, name, AtFlags::SYMLINK_NOFOLLOW).map(|stat| (dir, stat))
        }) {
            Ok((dir, stat)) => return Ok((!is_whiteout(&stat)).then_some((dir, stat))),
            Err(Errno::NOENT) if !is_opaque => {}
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(None),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(None)
}

/// Whether a file marks that its name is deleted.
pub fn is_whiteout(stat: &Stat) -> bool {
    FileType::from_raw_mode(stat.st_mode) == FileType::CharacterDevice && stat.st_rdev == 0
}
