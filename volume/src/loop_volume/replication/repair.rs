//! Writes good blocks over the damaged blocks of a primary.
//!
//! A repair must never replace a write of a pod. So it writes only while the file system is frozen
//! or the file is detached, and only blocks that are still unwritten and damaged at that time.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rustix::fs::{Advice, Mode, OFlags, fadvise, fcntl_setfl, openat};
use tracing::debug;

use super::Source;
use super::checksums::{Blocks, Checksum};
use crate::loop_device::LoopDevice;
use crate::loop_volume::changes::{BLOCK, Reader};
use crate::loop_volume::freezer::open_file_system;
use crate::loop_volume::{Content, Freezer, lock, snapshot};

const FREEZE_TIMEOUT: Duration = Duration::from_secs(8);
/// Time after which no further write begins, so that each write ends long before a forced thaw.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);
/// Limits of the search for files whose cached pages may have the damage.
const UNCACHE_TIMEOUT: Duration = Duration::from_secs(1);
const UNCACHE_DEPTH: usize = 32;

/// Damaged block of the primary, and its good content.
pub(super) struct Patch<'a> {
    pub offset: u64,
    /// Checksum of the damaged content. `None` if the block is unreadable.
    pub damaged: Option<Checksum>,
    pub data: &'a [u8],
    pub is_applied: bool,
}

/// Buffer for direct I/O.
#[repr(align(4096))]
struct AlignedBlock([u8; BLOCK as usize]);

/// Applies the patches whose blocks are still damaged. No cut may run meanwhile.
///
/// # Errors
/// `ResourceBusy`, `TimedOut` or `Interrupted` if a later attempt can succeed.
pub(super) fn repair(
    source: &Source,
    patches: &mut [Patch<'_>],
    freezer: &Freezer,
) -> io::Result<()> {
    let volume = &source.files.volume;
    let Some(device) = LoopDevice::find(&volume.path)? else {
        // The lock keeps the file detached.
        let file = lock(volume.open()?)?;
        let began = Instant::now();
        apply(source, &file, patches, &|| began.elapsed() > WRITE_TIMEOUT)?;
        return file.sync_all();
    };

    if volume.content == Content::Block {
        return Err(io::Error::other(
            "the writes to a block volume cannot be paused",
        ));
    }
    let _reserved = freezer.try_reserve().ok_or(ErrorKind::ResourceBusy)?;
    if !device.has_mounted_ext4()? {
        return Err(ErrorKind::ResourceBusy.into());
    }
    let file = volume.open()?;
    let root = open_file_system(&device)?;
    let roots = vec![root.try_clone()?];
    rustix::fs::syncfs(&root)?;

    let (_, marker) = snapshot::create_freeze_marker(&source.files.node_dir)?;
    let began = Instant::now();
    let applied = freezer.while_frozen(roots, FREEZE_TIMEOUT, |is_thawed: &AtomicBool| {
        let is_over = || {
            began.elapsed() > WRITE_TIMEOUT
                || is_thawed.load(Ordering::Relaxed)
                || freezer.is_stopped()
        };
        apply(source, &file, patches, &is_over)
    });
    fs::remove_file(marker)?;
    file.sync_all()?;

    // The kernel may have read the damaged blocks. The device caches the metadata.
    fadvise(device.file(), 0, None, Advice::DontNeed)?;
    if let Err(error) = uncache_files(&root, UNCACHE_DEPTH, Instant::now() + UNCACHE_TIMEOUT) {
        debug!(%error, "cannot drop all cached pages of a repaired volume; they stay until unmount");
    }

    // Closing the root can unmount the file system, which writes to the device.
    drop(root);
    applied.and(source.drain())
}

/// Writes the patches while nothing else writes the file.
fn apply(
    source: &Source,
    file: &File,
    patches: &mut [Patch<'_>],
    is_over: &dyn Fn() -> bool,
) -> io::Result<()> {
    // A cached page can be larger than a block, and would write outdated neighbors back.
    if let Err(error) = fcntl_setfl(file, OFlags::DIRECT) {
        debug!(%error, "no direct I/O; repairing through the page cache, like the loop device");
    }
    let changes = &source.changes;
    let mut reader = Reader::open(&source.files.volume.path)?;
    let mut buffer = Box::new(AlignedBlock([0; BLOCK as usize]));

    for patch in patches {
        let block = patch.offset..patch.offset + BLOCK;
        let current = Blocks::read(&mut reader, &block)?.checksums;
        changes.drain()?;
        if changes.is_incomplete() {
            return Err(ErrorKind::Interrupted.into());
        }
        if changes.contains(patch.offset) || current != [patch.damaged] {
            continue;
        }

        buffer.0.copy_from_slice(patch.data);
        changes.write_directly(&|| {
            if is_over() {
                return Err(ErrorKind::TimedOut.into());
            }
            file.write_all_at(&buffer.0, patch.offset)
        })?;
        if reader.read(block)? != patch.data {
            return Err(io::Error::other(
                "the disk did not store the repaired block",
            ));
        }
        patch.is_applied = true;
    }
    Ok(())
}

/// Drops the cached pages of the files below a directory. It follows no symbolic link.
fn uncache_files(dir: &OwnedFd, depth: usize, deadline: Instant) -> io::Result<()> {
    for entry in fs::read_dir(format!("/proc/self/fd/{}", dir.as_raw_fd()))? {
        if Instant::now() > deadline {
            return Err(ErrorKind::TimedOut.into());
        }
        let entry = entry?;
        let kind = entry.file_type()?;
        let is_wanted = kind.is_file() || (kind.is_dir() && depth > 0);
        if !is_wanted {
            continue;
        }

        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        match openat(dir, entry.file_name(), flags, Mode::empty()) {
            Ok(child) if kind.is_dir() => uncache_files(&child, depth - 1, deadline)?,
            Ok(child) => fadvise(&child, 0, None, Advice::DontNeed)?,
            Err(error) => debug!(%error, "cannot open a file of a repaired volume; skipping it"),
        }
    }
    Ok(())
}
