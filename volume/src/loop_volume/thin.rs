//! Creates, copies and mounts thin volumes, whose files are allocated only outside their
//! [`Balloon`].

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use ::transfer::Size;
use rustix::fs::CWD;
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};

use super::balloon::{Balloon, MIN_FREE_BYTES};
use super::freezer::DATA_DIR;
use super::{Content, LoopVolume, extents, snapshot};
use crate::ext4::{self, Identity, Layout};
use crate::loop_device::LoopDevice;
use hostfs::mounts;

/// Volumes up to this size are fully allocated, because they could hardly take less space.
const MAX_FULL_BYTES: u64 = 2 * MIN_FREE_BYTES;
/// Maximum free space that the kernel keeps from the users of a file system, for its own metadata.
const KERNEL_RESERVE_BYTES: u64 = 32 << 20;
/// Inode of the root directory of ext4.
const ROOT_INODE: u64 = 2;

/// Returns the disk space that an empty file system with this layout and size takes.
fn initial_bytes(layout: Layout, bytes: u64) -> io::Result<u64> {
    if !layout.is_thin {
        return Ok(bytes);
    }

    // The kernel reserves 2% of a file system, up to a limit.
    let free = MIN_FREE_BYTES + KERNEL_RESERVE_BYTES.min(bytes / 50);
    Ok((extents::total(&layout.metadata(0, bytes)?) + free).min(bytes))
}

/// Gives the file of a thin volume a larger size, and allocates the metadata that this needs.
pub(super) fn extend(file: &File, layout: Layout, bytes: u64) -> io::Result<()> {
    let size = file.metadata()?.len();
    if let Err(error) = extents::allocate(file, &layout.metadata(size, bytes)?) {
        // Frees the blocks after the end of the file.
        file.set_len(size)?;
        return Err(error);
    }
    file.set_len(bytes)?;
    file.sync_all()
}

/// Makes a thin volume in an empty file.
pub(super) fn format(
    file: &File,
    bytes: u64,
    layout: Layout,
    identity: &Identity,
) -> io::Result<Balloon> {
    extend(file, layout, bytes)?;
    ext4::format(file, identity, layout)?;
    Balloon::create(file)
}

/// Allocates what a copy of a thin volume needs besides the blocks that were copied.
pub(super) fn complete_copy(file: &File) -> io::Result<()> {
    ext4::grow(file)?;
    file.sync_all()?;
    let balloon = Balloon::open(file.try_clone()?, LoopDevice::attach(file)?)?;
    balloon.set_full(false)?;
    balloon.repair()?;
    balloon.sync()
}

/// Replaces the mount of the whole file system at `target` with a mount of the directory for pods,
/// which hides the balloon. Does nothing if the mount was already replaced.
pub(super) fn expose_data(balloon: &Balloon, target: &Path) -> io::Result<()> {
    if fs::metadata(target)?.ino() != ROOT_INODE {
        return Ok(());
    }

    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let data = balloon
        .repair()
        .and_then(|()| Ok(open_tree(CWD, target.join(DATA_DIR), flags)?));

    // Unmount even after an error, so that pods never see the whole file system.
    mounts::unmount(target)?;
    Ok(move_mount(
        data?,
        "",
        CWD,
        target,
        MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH,
    )?)
}

// === impl LoopVolume ===

impl LoopVolume {
    /// Returns whether the volume exists and has a balloon.
    ///
    /// # Errors
    /// If the superblock cannot be read or is damaged.
    pub fn is_thin(&self) -> io::Result<bool> {
        Ok(self.thin_layout()?.is_some())
    }

    /// Opens the balloon. `None` unless the volume is thin and attached.
    ///
    /// # Errors
    /// If the volume cannot be read, or its file system cannot be opened.
    pub fn balloon(&self) -> io::Result<Option<Balloon>> {
        if !self.is_thin()? {
            return Ok(None);
        }
        let Some(device) = LoopDevice::find(&self.path)? else {
            return Ok(None);
        };
        Balloon::open(self.open()?, device).map(Some)
    }

    /// Creates an empty volume that uses the disk as it fills, unless it exists. Block volumes and
    /// very small ones are fully allocated.
    ///
    /// # Errors
    /// If the size is invalid, the disk is full or fails, or the new file system cannot be mounted.
    pub fn create_thin(&self, bytes: u64, identity: &Identity) -> io::Result<()> {
        let layout = self.preferred_layout(bytes)?;
        if !layout.is_thin {
            return self.create(bytes, identity);
        }
        self.create_with(|file| format(file, bytes, layout, identity)?.sync())
    }

    /// Returns the disk space that [`LoopVolume::create_thin`] takes.
    ///
    /// # Errors
    /// If the disk cannot be measured, or a file system cannot have this size.
    pub fn bytes_to_create_thin(&self, bytes: u64) -> io::Result<u64> {
        initial_bytes(self.preferred_layout(bytes)?, bytes)
    }

    /// Estimates the disk space that a copy of this volume with a size of `bytes` takes.
    ///
    /// # Errors
    /// If the volume cannot be read, or its file system cannot have this size.
    pub fn bytes_to_copy(&self, bytes: u64) -> io::Result<u64> {
        match self.thin_layout()? {
            Some(layout) => {
                Ok((initial_bytes(layout, bytes)? + snapshot::needed_bytes(self)?).min(bytes))
            }
            None => Ok(bytes),
        }
    }

    /// Returns the disk space that [`LoopVolume::extend`] takes.
    ///
    /// # Errors
    /// If the volume is missing or unreadable, or its file system cannot have this size.
    pub fn bytes_to_extend(&self, bytes: u64) -> io::Result<u64> {
        let size = self
            .size()?
            .ok_or_else(|| io::Error::other("its file does not exist"))?;
        match self.thin_layout()? {
            Some(layout) => Ok(extents::total(&layout.metadata(size, bytes.max(size))?)),
            None => Ok(bytes.saturating_sub(size)),
        }
    }

    /// Returns the disk space that the restore of a backup takes before it writes files.
    pub(super) fn bytes_to_restore(&self, size: Size) -> io::Result<u64> {
        initial_bytes(self.layout_of_copy(size)?, size.bytes)
    }

    /// Returns the layout for a new volume that gets the files of another one.
    pub(super) fn layout_of_copy(&self, size: Size) -> io::Result<Layout> {
        let layout = self
            .preferred_layout(size.bytes)?
            .with_journal_limit(size.journal_blocks);
        Ok(layout.with_groups_like(size.blocks_per_group, size.inodes_per_group))
    }

    /// Returns the layout of the volume, if it exists and is thin.
    pub(super) fn thin_layout(&self) -> io::Result<Option<Layout>> {
        if self.content != Content::Ext4 || self.size()?.is_none() {
            return Ok(None);
        }
        let layout = ext4::layout(&File::open(&self.path)?)?;
        if layout.is_thin {
            Ok(Some(layout))
        } else {
            Ok(None)
        }
    }

    /// Returns the layout for a new volume, which is thin if possible.
    fn preferred_layout(&self, bytes: u64) -> io::Result<Layout> {
        if self.content != Content::Ext4 || bytes <= MAX_FULL_BYTES {
            return Ok(Layout::full(bytes));
        }

        self.create_dir()?;
        let disk = rustix::fs::statvfs(self.dir())?;
        Ok(Layout::thin(
            bytes,
            disk.f_blocks.saturating_mul(disk.f_frsize),
        ))
    }
}

#[cfg(test)]
mod tests;
