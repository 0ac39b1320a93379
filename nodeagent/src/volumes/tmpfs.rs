//! Volumes in memory.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::mount::{MsFlags, mount};

/// Whether a file system is mounted at `dir`.
pub(super) fn is_mount(dir: &Path) -> io::Result<bool> {
    let parent = dir.parent().unwrap_or(dir);
    Ok(fs::metadata(dir)?.dev() != fs::metadata(parent)?.dev())
}

fn mount_tmpfs(dir: &Path, options: &str) -> nix::Result<()> {
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    mount(Some("tmpfs"), dir, Some("tmpfs"), flags, Some(options))
}

/// Mounts a tmpfs that containers can write, with at most `size` bytes.
pub(super) fn mount_with_size(dir: &Path, size: Option<i64>) -> io::Result<()> {
    let options = match size {
        Some(size) if size > 0 => format!("mode=0777,size={size}"),
        _ => "mode=0777".to_owned(),
    };
    Ok(mount_tmpfs(dir, &options)?)
}

/// Mounts a tmpfs for secret files, unless there is one. It does not use swap, if the kernel
/// supports that.
pub(super) fn mount_for_files(dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    if is_mount(dir)? {
        return Ok(());
    }

    match mount_tmpfs(dir, "mode=0755,noswap") {
        // Kernels before 6.4 do not support `noswap`.
        Err(error @ nix::Error::EINVAL) => {
            tracing::debug!(%error, ?dir, "cannot mount a tmpfs with noswap; it may use swap");
            Ok(mount_tmpfs(dir, "mode=0755")?)
        }
        outcome => Ok(outcome?),
    }
}
