//! The balloon of a thin volume: a file in its file system that occupies all blocks for which the
//! host has no space allocated. See `docs/adr/024-local-volumes.md`.
//!
//! *Deflating* the balloon gives the volume free space, and *inflating* it returns space to the
//! host. The *image* is the volume's file on the host.
//!
//! **Invariant:** every block outside the balloon is allocated in the volume's file. So the kernel
//! refuses a write with ENOSPC before it could fail on the host, whether or not a process watches.
//! A block is allocated before it leaves the balloon, and becomes a hole only when it is durably in
//! it.

use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::slice;

use rustix::fs::{AtFlags, FallocateFlags, Mode, OFlags, StatVfsMountFlags};
use rustix::io::Errno;

use super::extents;
use super::freezer::{DATA_DIR, open_file_system};
use crate::ext4;
use crate::loop_device::LoopDevice;

/// Free space that a thin volume has when it is created, and keeps when it is not in use, in bytes.
pub const MIN_FREE_BYTES: u64 = 32 << 20;

/// Name of the balloon in the root directory, which pods do not see.
pub(super) const BALLOON: &str = "balloon";
/// Name of a file in the root directory that exists if the balloon must stay empty.
const FULL_MARKER: &str = "fully-allocated";
const BLOCK_BYTES: u64 = 4096;

/// Balloon of a thin volume. The file system stays mounted until this value is dropped.
pub struct Balloon {
    root: OwnedFd,
    device: LoopDevice,
    image: File,
}

/// Space in a thin volume, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Usage {
    /// Space that files occupy, without the balloon.
    pub used: u64,
    /// Space that pods can write now.
    pub free: u64,
    /// Size of the balloon.
    pub unallocated: u64,
}

// === impl Balloon ===

impl Balloon {
    /// Opens the balloon of the thin volume with this file and this device.
    pub(super) fn open(image: File, device: LoopDevice) -> io::Result<Self> {
        let root = open_file_system(&device)?;
        let balloon = Self {
            root,
            device,
            image,
        };

        // To avoid small extents, the kernel would write zeros, for which a loop device punches
        // holes. This fails where /sys is read-only; `fill_holes` then allocates them again.
        balloon.try_set_ext4_setting("extent_max_zeroout_kb", "0");
        Ok(balloon)
    }

    /// Creates the balloon and the directory for pods in an empty file system.
    pub(super) fn create(image: &File) -> io::Result<Self> {
        let balloon = Self::open(image.try_clone()?, LoopDevice::attach(image)?)?;
        let everyone = Mode::from_raw_mode(0o777);
        rustix::fs::mkdirat(&balloon.root, DATA_DIR, everyone)?;
        rustix::fs::chmodat(&balloon.root, DATA_DIR, everyone, AtFlags::empty())?;
        balloon.open_file(BALLOON, OFlags::CREATE)?;
        balloon.repair()?;
        Ok(balloon)
    }

    /// Returns the device of the volume.
    pub(super) fn device(&self) -> &LoopDevice {
        &self.device
    }

    /// Returns the space in the volume. It does not block while the file system is frozen.
    ///
    /// # Errors
    /// If the balloon or the file system cannot be inspected.
    pub fn usage(&self) -> io::Result<Usage> {
        let unallocated = rustix::fs::statat(&self.root, BALLOON, AtFlags::empty())?
            .st_size
            .unsigned_abs();
        let stat = rustix::fs::fstatvfs(&self.root)?;
        let used = (stat.f_blocks.saturating_sub(stat.f_bfree) * stat.f_frsize)
            .saturating_sub(unallocated);
        Ok(Usage {
            used,
            free: stat.f_bavail * stat.f_frsize,
            unallocated,
        })
    }

    /// Returns whether the balloon may grow: the volume is writable, and need not be fully
    /// allocated.
    ///
    /// # Errors
    /// If the file system cannot be inspected.
    pub fn is_adjustable(&self) -> io::Result<bool> {
        Ok(!self.is_read_only()? && !self.must_stay_allocated()?)
    }

    /// Allocates up to `bytes` on the host, and makes them free space of the volume.
    ///
    /// # Errors
    /// `StorageFull` if the host does not have the space. Nothing has changed then.
    pub fn deflate(&self, bytes: u64) -> io::Result<()> {
        let file = self.lock()?;
        let size = file.metadata()?.len().saturating_sub(bytes) / BLOCK_BYTES * BLOCK_BYTES;
        let released = extents::physical(&file, size)?;
        if let Err(error) = extents::allocate(&self.image, &released) {
            self.punch_from(&file, size)?;
            return Err(error);
        }

        // The allocation is durable before the truncation is: each commit of the volume syncs its
        // file.
        file.set_len(size)
    }

    /// Gives up to `bytes` of the volume's free space back to the host.
    ///
    /// # Errors
    /// If the balloon cannot be written, or the host cannot punch holes into the image.
    pub fn inflate(&self, bytes: u64) -> io::Result<()> {
        self.inflate_locked(&self.lock()?, bytes)
    }

    /// Establishes the invariant after a file system was created, copied or grown, and frees the
    /// space that an interrupted change has left allocated. Pods must not get a volume before this
    /// has succeeded.
    ///
    /// # Errors
    /// `StorageFull` if the host lacks the space, or any I/O error of the balloon or the image.
    pub fn repair(&self) -> io::Result<()> {
        if self.is_read_only()? {
            return Ok(());
        }

        let file = self.lock()?;
        self.punch_from(&file, 0)?;
        // Move free space into the balloon instead of allocating all of it on the host.
        if self.missing_bytes()? > MIN_FREE_BYTES {
            self.inflate_locked(&file, self.usage()?.free.saturating_sub(MIN_FREE_BYTES))?;
        }
        self.allocate_outside(&file)
    }

    /// Allocates the holes outside the balloon again, if the size of the volume's file shows that
    /// there are any.
    ///
    /// # Errors
    /// `StorageFull` if the host lacks the space, or any I/O error of the balloon or the image.
    pub fn fill_holes(&self) -> io::Result<()> {
        if self.missing_bytes()? > 0 {
            self.allocate_outside(&self.lock()?)
        } else {
            Ok(())
        }
    }

    /// Sets whether the volume must be fully allocated, and allocates it if so.
    ///
    /// # Errors
    /// `StorageFull` if the host lacks the space, or any I/O error of the balloon or the image.
    pub fn set_full(&self, is_full: bool) -> io::Result<()> {
        if self.is_read_only()? {
            return Ok(());
        }
        if is_full {
            self.open_file(FULL_MARKER, OFlags::CREATE)?;
            self.deflate(u64::MAX)?;
        } else if self.must_stay_allocated()? {
            rustix::fs::unlinkat(&self.root, FULL_MARKER, AtFlags::empty())?;
        }
        Ok(())
    }

    /// Grows the mounted file system to the size of its file. Pods can use new blocks at once, so
    /// the blocks are allocated first, one group at a time.
    pub(super) fn grow_file_system(&self) -> io::Result<()> {
        let mut size = ext4::size(self.device.file())?;
        let target_size = ext4::max_size(&self.image)?;
        let group_bytes = ext4::layout(&self.image)?.group_bytes();

        while size < target_size {
            // Fails before anything is allocated if the process may not grow a file system.
            ext4::grow_mounted(&self.root, size)?;
            let file = self.lock()?;
            let added = size..(size + 1).next_multiple_of(group_bytes).min(target_size);
            let free = self.usage()?.free;

            extents::allocate(&self.image, slice::from_ref(&added))?;
            ext4::grow_mounted(&self.root, added.end)?;
            // The kernel has written zeros to the inode table, which punches a hole.
            extents::allocate(&self.image, slice::from_ref(&added))?;

            // Move the new free space into the balloon.
            let excess = self.usage()?.free.saturating_sub(free.max(MIN_FREE_BYTES));
            self.inflate_locked(&file, excess)?;
            size = added.end;
        }
        Ok(())
    }

    /// Lets files use some of the blocks that the kernel keeps for itself, until the unmount. The
    /// files of a full volume then fit into a copy, although its balloon takes a few blocks.
    pub(super) fn lower_kernel_reserve(&self) {
        // Fails where /sys is read-only. Only the copy of a completely full volume can fail because
        // of that.
        self.try_set_ext4_setting("reserved_clusters", "128");
    }

    /// Changes a setting of the mounted file system that the volume can also work without.
    fn try_set_ext4_setting(&self, name: &str, value: &str) {
        let path = self.device.ext4_setting(name);
        if let Err(error) = fs::write(&path, value) {
            tracing::debug!(%error, ?path, "cannot change a setting of ext4; keeping its default");
        }
    }

    /// Writes all changes of the file system to the disk.
    pub(super) fn sync(&self) -> io::Result<()> {
        Ok(rustix::fs::syncfs(&self.root)?)
    }

    fn inflate_locked(&self, file: &File, bytes: u64) -> io::Result<()> {
        if bytes < BLOCK_BYTES || self.must_stay_allocated()? {
            return Ok(());
        }

        let size = file.metadata()?.len();
        let length = bytes / BLOCK_BYTES * BLOCK_BYTES;
        match rustix::fs::fallocate(file, FallocateFlags::empty(), size, length) {
            // Pods have used some of the space meanwhile. The balloon keeps what it got.
            Ok(()) | Err(Errno::NOSPC) => self.punch_from(file, size),
            Err(error) => Err(error.into()),
        }
    }

    /// Frees the host's space for the blocks of the balloon from an offset on.
    fn punch_from(&self, file: &File, offset: u64) -> io::Result<()> {
        // After a power failure, blocks that are not durably in the balloon could belong to a
        // deleted file again.
        file.sync_all()?;
        extents::punch(&self.image, &extents::physical(file, offset)?)
    }

    /// Allocates all blocks of the image that are not in the balloon `file`.
    fn allocate_outside(&self, file: &File) -> io::Result<()> {
        let file_system = 0..ext4::size(self.device.file())?;
        let outside =
            extents::subtract(slice::from_ref(&file_system), &extents::physical(file, 0)?);
        match extents::allocate(&self.image, &outside) {
            // XFS wants free space even for ranges that are allocated.
            Err(error)
                if error.kind() == io::ErrorKind::StorageFull && self.missing_bytes()? == 0 =>
            {
                Ok(())
            }
            allocated => allocated,
        }
    }

    /// Returns a lower bound for the size of the holes outside the balloon.
    fn missing_bytes(&self) -> io::Result<u64> {
        let outside = ext4::size(self.device.file())?.saturating_sub(self.usage()?.unallocated);
        Ok(outside.saturating_sub(self.image.metadata()?.blocks() * 512))
    }

    fn is_read_only(&self) -> io::Result<bool> {
        Ok(rustix::fs::fstatvfs(&self.root)?
            .f_flag
            .contains(StatVfsMountFlags::RDONLY))
    }

    fn must_stay_allocated(&self) -> io::Result<bool> {
        match rustix::fs::statat(&self.root, FULL_MARKER, AtFlags::empty()) {
            Ok(_) => Ok(true),
            Err(Errno::NOENT) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Opens the balloon, and waits until no other thread or process changes it.
    fn lock(&self) -> io::Result<File> {
        let file = self.open_file(BALLOON, OFlags::empty())?;
        file.lock()?;
        Ok(file)
    }

    fn open_file(&self, name: &str, flags: OFlags) -> io::Result<File> {
        let flags = flags | OFlags::RDWR | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(rustix::fs::openat(&self.root, name, flags, Mode::from_raw_mode(0o600))?.into())
    }
}
