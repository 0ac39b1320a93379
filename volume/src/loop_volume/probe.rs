//! Finds the failures of a volume without writing to it, so also while no pod writes.
//!
//! Only an error is a failure. On a disk that is slow or stalled, a probe waits.

use std::fs::{self, File};
use std::io::{self, Seek as _, SeekFrom};
use std::path::Path;

use nix::libc::{EBADMSG, EIO, EROFS, EUCLEAN};

use super::changes::{BLOCK, Reader};
use super::{Content, LoopVolume, REPLICAS_DIR};
use crate::loop_device::LoopDevice;

/// Options that ext4 lists when it accepts no writes. Which of them follows an error depends on the
/// version of the kernel.
const STOPPED_OPTIONS: [&str; 3] = ["ro", "emergency_ro", "shutdown"];

/// Reason why pods cannot use a volume. Each message is a clause about the volume.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The node has neither the volume nor a replica.
    #[error("its file is missing")]
    Missing,
    /// The file is shorter than its loop device.
    #[error("its file is truncated")]
    Truncated,
    /// The disk or the file system of the host returned this error.
    #[error("its disk has failed: {0}")]
    Disk(io::Error),
    /// The file system inside the volume accepts no writes.
    #[error("its file system has turned read-only or has shut down")]
    Stopped,
}

/// Returns whether a system call failed because a disk or a file system is broken. A full disk is
/// not broken.
pub fn is_storage_failure(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(EIO | EROFS | EUCLEAN | EBADMSG))
}

/// Returns the failure of the volume `name`, if it has any. `writable_mount` is a directory at
/// which its file system was mounted for writing.
///
/// # Errors
/// If the probe fails for a reason that says nothing about the volume, such as a lack of memory.
pub fn probe(
    node_dir: &Path,
    name: &str,
    writable_mount: Option<&Path>,
) -> io::Result<Option<Failure>> {
    match find_failure(node_dir, name, writable_mount) {
        Err(error) if is_storage_failure(&error) => Ok(Some(Failure::Disk(error))),
        result => result,
    }
}

fn find_failure(
    node_dir: &Path,
    name: &str,
    writable_mount: Option<&Path>,
) -> io::Result<Option<Failure>> {
    let dir = super::directory(node_dir);
    let Some(volume) = find_file(&dir, name)? else {
        // A switchover turns the file into a replica.
        return Ok(match find_file(&dir.join(REPLICAS_DIR), name)? {
            Some(_) => None,
            None => Some(Failure::Missing),
        });
    };

    // The first call fails on a read-only file system, and the second call bypasses the cache.
    let file = File::options().write(true).open(&volume.path)?;
    Reader::open(&volume.path)?.read(0..BLOCK)?;

    // An expansion enlarges the file first, so measure the device first.
    let Some(device) = LoopDevice::find(&volume.path)? else {
        return Ok(None);
    };
    let device_bytes = device.file().seek(SeekFrom::End(0))?;
    if file.metadata()?.len() < device_bytes {
        return Ok(Some(Failure::Truncated));
    }

    match writable_mount {
        Some(mount_point) if has_stopped(&device, mount_point)? => Ok(Some(Failure::Stopped)),
        _ => Ok(None),
    }
}

fn find_file(dir: &Path, name: &str) -> io::Result<Option<LoopVolume>> {
    for content in Content::ALL {
        let volume = LoopVolume::in_dir(dir, name, content)?;
        if volume.size()?.is_some() {
            return Ok(Some(volume));
        }
    }
    Ok(None)
}

/// Returns whether the file system on a device accepts no writes.
fn has_stopped(device: &LoopDevice, mount_point: &Path) -> io::Result<bool> {
    // Older kernels list no option for a shutdown, but then refuse to look for any attribute.
    let mut value = [0_u8; 1];
    let attribute = rustix::fs::getxattr(mount_point, "trusted.orlop", &mut value[..]);
    if matches!(attribute, Err(rustix::io::Errno::IO)) {
        return Ok(true);
    }

    let options = fs::read_to_string(format!("/proc/fs/ext4/{}/options", device.name()))?;
    Ok(options
        .lines()
        .any(|option| STOPPED_OPTIONS.contains(&option)))
}
