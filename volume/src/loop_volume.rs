//! Volumes on files, which are used through loop devices: `docs/adr/024-local-volumes.md`.
//!
//! Every operation can be repeated after a crash at any point. A loop device holds a lock on its
//! file, so a file is never attached twice, and never changed or deleted while it is attached.
//!
//! A volume is either *fully allocated*, so that its file occupies its whole size on the disk, or
//! *thin*, so that the file occupies more as the volume fills (see [`balloon`]).

pub mod balloon;
mod block_copy;
pub mod changes;
mod extents;
mod freezer;
pub mod probe;
pub mod release_snapshot;
pub mod replaced;
pub mod replication;
pub mod snapshot;
mod thin;
pub mod transfer;

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

pub use ::transfer::Content;
use nix::mount::MsFlags;
use rustix::fs::{FallocateFlags, IFlags};
use tracing::{debug, warn};

use crate::ext4::{self, Identity, Layout};
use crate::loop_device::LoopDevice;
use balloon::Balloon;
use block_copy::BlockCopy;
pub use freezer::Freezer;
use hostfs::mounts;

/// Directory of the volumes in the directory of a node.
const VOLUMES_DIR: &str = "local-volumes";
/// Directory of the replicas, inside the directory of the volumes.
pub const REPLICAS_DIR: &str = "replicas";
/// Extension of the file of a volume that is being created.
const PARTIAL: &str = "partial";
/// Number of attempts to lock a file. A detached device keeps the lock until its last user, for
/// example udev, has closed the device.
const LOCK_ATTEMPTS: u32 = 500;
const LOCK_INTERVAL: Duration = Duration::from_millis(10);

/// Volume of a node. Its file need not exist.
#[derive(Clone, Debug)]
pub struct LoopVolume {
    path: PathBuf,
    content: Content,
}

/// Returns the directory with the volumes of the node whose directory is `node_dir`.
pub fn directory(node_dir: &Path) -> PathBuf {
    node_dir.join(VOLUMES_DIR)
}

/// Returns the volumes of the node whose directory is `node_dir`.
///
/// # Errors
/// If the directory of the volumes cannot be read.
pub fn list(node_dir: &Path) -> io::Result<Vec<LoopVolume>> {
    list_in(&directory(node_dir))
}

/// Returns the replicas that this node has of the volumes of other nodes.
///
/// # Errors
/// If the directory of the replicas cannot be read.
pub fn list_replicas(node_dir: &Path) -> io::Result<Vec<LoopVolume>> {
    list_in(&directory(node_dir).join(REPLICAS_DIR))
}

fn list_in(dir: &Path) -> io::Result<Vec<LoopVolume>> {
    let mut volumes = Vec::new();
    for entry in atomic_file::entries(dir)? {
        let path = entry.path();
        let content = Content::ALL
            .into_iter()
            .find(|content| path.extension() == Some(content.extension().as_ref()));
        if let Some(content) = content {
            volumes.push(LoopVolume { path, content });
        }
    }
    Ok(volumes)
}

// === impl LoopVolume ===

impl LoopVolume {
    /// Returns the volume with this name on the node whose directory is `node_dir`.
    ///
    /// # Errors
    /// If the name has other characters than letters, digits and `-`.
    pub fn new(node_dir: &Path, name: &str, content: Content) -> io::Result<Self> {
        Self::in_dir(&node_dir.join(VOLUMES_DIR), name, content)
    }

    fn in_dir(dir: &Path, name: &str, content: Content) -> io::Result<Self> {
        if name.is_empty()
            || !name
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        {
            return Err(io::Error::other(format!(
                "{name:?} is not the name of a local volume"
            )));
        }

        Ok(Self {
            path: dir.join(name).with_extension(content.extension()),
            content,
        })
    }

    /// Returns the name and the content.
    pub fn id(&self) -> ::transfer::VolumeId {
        let name = self
            .path
            .file_stem()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        ::transfer::VolumeId {
            name,
            content: self.content,
        }
    }

    /// Returns the path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the size in bytes. `None` if the volume does not exist.
    ///
    /// # Errors
    /// If the metadata of the file cannot be read.
    pub fn size(&self) -> io::Result<Option<u64>> {
        Ok(atomic_file::if_exists(fs::metadata(&self.path))?.map(|metadata| metadata.len()))
    }

    /// Returns whether a loop device has the file, which must exist.
    ///
    /// # Errors
    /// If the file does not exist, or the loop devices cannot be inspected.
    pub fn is_attached(&self) -> io::Result<bool> {
        Ok(LoopDevice::find(&self.path)?.is_some())
    }

    /// Creates an empty volume that is fully allocated, unless it exists.
    ///
    /// # Errors
    /// If the disk is full or fails, or a file system cannot have this size.
    pub fn create(&self, bytes: u64, identity: &Identity) -> io::Result<()> {
        self.create_with(|file| {
            allocate(file, bytes)?;
            match self.content {
                Content::Ext4 => ext4::format(file, identity, Layout::full(bytes)),
                Content::Block => Ok(()),
            }
        })
    }

    /// Creates the volume as a copy of `source`, unless it exists. It is thin if the source is.
    ///
    /// # Errors
    /// `ResourceBusy` while the source is attached.
    pub fn create_copy(&self, bytes: u64, source: &LoopVolume) -> io::Result<()> {
        source.require_content(self.content)?;
        self.create_with(|file| {
            let locked = lock(source.open()?)?;
            if locked.metadata()?.len() > bytes {
                return Err(io::Error::other("the source is larger than the new volume"));
            }

            let layout = source.thin_layout()?;
            resize(file, layout, bytes)?;
            let used = extents::used(&locked, self.content)?;
            BlockCopy::new(source, None, file.try_clone()?)?.update(used, &|| false)?;
            if layout.is_some() {
                thin::complete_copy(file)
            } else {
                Ok(())
            }
        })
    }

    /// Creates the file, which gets its name only when it is complete and on the disk.
    fn create_with(&self, initialize: impl FnOnce(&File) -> io::Result<()>) -> io::Result<()> {
        if self.size()?.is_none() {
            let file = lock(self.create_partial()?)?;
            disable_copy_on_write(&file);
            initialize(&file)?;
            file.sync_all()?;
            fs::rename(self.path.with_extension(PARTIAL), &self.path)?;
        }
        self.sync_dirs()
    }

    fn create_partial(&self) -> io::Result<File> {
        self.create_dir()?;
        let partial = self.path.with_extension(PARTIAL);
        File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(partial)
    }

    fn create_dir(&self) -> io::Result<()> {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(self.dir())
    }

    /// Syncs the directory of the file, and also its parent, since the directory may be new.
    fn sync_dirs(&self) -> io::Result<()> {
        self.dir()
            .ancestors()
            .take(2)
            .try_for_each(|dir| File::open(dir)?.sync_all())
    }

    /// Enlarges the file to at least `bytes`. Pods get the space after [`LoopVolume::expand`] or
    /// the next mount.
    ///
    /// # Errors
    /// If the volume does not exist or was truncated, or the space cannot be allocated.
    pub fn extend(&self, bytes: u64) -> io::Result<()> {
        let file = self.open()?;
        // The file system would mount again, with zeros in place of the lost data.
        if self.is_truncated()? {
            return Err(io::Error::other("the file of the volume was truncated"));
        }
        resize(
            &file,
            self.thin_layout()?,
            bytes.max(file.metadata()?.len()),
        )
    }

    /// Returns the size of the holes in a fully allocated volume. A loop device punches one when it
    /// is asked to write zeros, and there is no setting that prevents it.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn hole_bytes(&self) -> io::Result<u64> {
        let metadata = fs::metadata(&self.path)?;
        let holes = metadata.len().saturating_sub(metadata.blocks() * 512);
        if holes > 0 && self.is_thin()? {
            return Ok(0);
        }
        Ok(holes)
    }

    /// Allocates the holes of a fully allocated volume again.
    ///
    /// # Errors
    /// If the file cannot be opened, or the disk is full.
    pub fn fill_holes(&self) -> io::Result<()> {
        if self.hole_bytes()? > 0 {
            let file = self.open()?;
            rustix::fs::fallocate(&file, FallocateFlags::KEEP_SIZE, 0, file.metadata()?.len())?;
        }
        Ok(())
    }

    /// Deletes the volume, or what an interrupted creation has left. Succeeds if it does not exist.
    ///
    /// # Errors
    /// `ResourceBusy` while it is attached.
    pub fn delete(&self) -> io::Result<()> {
        for path in [self.path.with_extension(PARTIAL), self.path.clone()] {
            let Some(file) = atomic_file::if_exists(File::open(&path))? else {
                continue;
            };
            let _locked = lock(file)?;
            fs::remove_file(path)?;
            File::open(self.dir())?.sync_all()?;
        }
        Ok(())
    }

    /// Gives the volume the name of `target`, which must not exist.
    ///
    /// # Errors
    /// `ResourceBusy` while it is attached.
    fn rename(&self, target: &LoopVolume) -> io::Result<()> {
        let _locked = lock(self.open()?)?;
        if target.size()?.is_some() {
            return Err(ErrorKind::AlreadyExists.into());
        }
        fs::rename(&self.path, &target.path)?;
        self.sync_dirs()
    }

    /// Mounts the file system at the directory `target`, unless it is mounted there. `options` are
    /// mount options of ext4(5), separated by commas.
    ///
    /// # Errors
    /// If this is a block volume, if it cannot be attached or mounted, or if the space that a thin
    /// volume needs cannot be allocated.
    pub fn mount(&self, target: &Path, flags: MsFlags, options: &str) -> io::Result<()> {
        self.require_content(Content::Ext4)?;
        let device = self.attach()?;

        let is_mounted = fs::metadata(target)?.dev() == device.file().metadata()?.rdev();
        if !is_mounted {
            // Without `noinit_itable`, the kernel would punch holes in the background after an
            // expansion.
            let options = format!("{options},nodiscard,noinit_itable");
            let flags = flags | MsFlags::MS_NODEV;
            nix::mount::mount(
                Some(&device.path()),
                target,
                Some("ext4"),
                flags,
                Some(options.as_str()),
            )?;
        }

        if self.is_thin()? {
            thin::expose_data(&Balloon::open(self.open()?, device)?, target)
        } else {
            Ok(())
        }
    }

    /// Attaches a block volume until [`LoopVolume::release`], and returns the path of its device.
    ///
    /// # Errors
    /// If this is not a block volume, or it cannot be attached.
    pub fn attach_block(&self) -> io::Result<PathBuf> {
        self.require_content(Content::Block)?;
        let device = self.attach()?;

        // Everyone who can open a loop device may detach it. A pod could do that, and wait until
        // the device gets the volume of another pod. So a second device, which the pod cannot open,
        // keeps the first one open.
        let holder = match LoopDevice::find(&device.path())? {
            Some(holder) => holder,
            None => LoopDevice::attach(device.file())?,
        };
        holder.keep_attached()?;
        Ok(device.path())
    }

    /// Grows the device of an attached volume, and its file system at `mount_point`, to the size of
    /// the file.
    ///
    /// # Errors
    /// `PermissionDenied` if a file system must grow, and this process does not have
    /// `CAP_SYS_RESOURCE`. It then grows before it is mounted the next time.
    pub fn expand(&self, mount_point: &Path) -> io::Result<()> {
        let device = LoopDevice::find(&self.path)?
            .ok_or_else(|| io::Error::other("the volume is not attached"))?;
        device.update_size()?;

        if self.is_thin()? {
            return Balloon::open(self.open()?, device)?.grow_file_system();
        }
        if self.content == Content::Ext4 {
            let bytes = ext4::max_size(&self.open()?)?;
            if ext4::size(device.file())? < bytes {
                ext4::grow_mounted(&File::open(mount_point)?, bytes)?;
            }
        }

        // Fails if the disk of the host is full. The volume has grown nevertheless.
        if let Err(error) = self.fill_holes() {
            warn!(%error, path = ?self.path, "cannot allocate all of an expanded volume yet");
        }
        Ok(())
    }

    /// Unmounts the volume from `mount_point`, if there is one, and detaches it as soon as nothing
    /// else uses it.
    ///
    /// # Errors
    /// If the volume cannot be unmounted, flushed or detached.
    pub fn release(&self, mount_point: Option<&Path>) -> io::Result<()> {
        let device = if self.size()?.is_some() {
            LoopDevice::find(&self.path)?
        } else {
            None
        };
        if let Some(mount_point) = mount_point {
            mounts::unmount(mount_point)?;
        }
        let Some(device) = device else { return Ok(()) };

        // Flush before detaching: dirty pages of the device would otherwise be lost.
        device.file().sync_all()?;

        // `attach` disabled discards, and the kernel would keep that for the device's next user.
        if let Err(error) = device.set_discard(true) {
            debug!(%error, device = device.name(), "cannot enable discards; detaching anyway");
        }
        // A block volume has a second device: see `attach_block`.
        if let Some(holder) = LoopDevice::find(&device.path())? {
            holder.detach()?;
        }
        device.detach()
    }

    /// Returns the loop device of the volume, and attaches the file first if necessary.
    fn attach(&self) -> io::Result<LoopDevice> {
        let device = match LoopDevice::find(&self.path)? {
            Some(device) => device,
            None => {
                let file = lock(self.open()?)?;
                // The previous holder of the lock may have renamed, replaced or deleted the file.
                if fs::metadata(&self.path)?.ino() != file.metadata()?.ino() {
                    return Err(io::Error::other("the volume was replaced"));
                }
                if self.content == Content::Ext4 {
                    ext4::grow(&file)?;
                }
                LoopDevice::attach(&file)?
            }
        };

        // Fails where /sys is read-only. Discarded space is then allocated again by `fill_holes`.
        if let Err(error) = device.set_discard(false) {
            debug!(%error, path = ?self.path, "cannot disable discards; holes are filled later");
        }
        Ok(device)
    }

    /// Returns whether the file is empty, or shorter than its file system.
    fn is_truncated(&self) -> io::Result<bool> {
        match self.content {
            Content::Ext4 => ext4::is_truncated(&File::open(&self.path)?),
            Content::Block => Ok(self.size()? == Some(0)),
        }
    }

    fn require_content(&self, content: Content) -> io::Result<()> {
        if self.content != content {
            return Err(io::Error::other(
                "the volume was created with another volumeMode",
            ));
        }
        Ok(())
    }

    fn dir(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }

    fn open(&self) -> io::Result<File> {
        let opened = File::options().read(true).write(true).open(&self.path);
        opened.map_err(|error| {
            io::Error::new(
                error.kind(),
                format!("cannot open {}: {error}", self.path.display()),
            )
        })
    }
}

/// Disables copy-on-write, with which overwriting a file on Btrfs would need free space.
fn disable_copy_on_write(empty_file: &File) {
    let result = rustix::fs::ioctl_getflags(empty_file)
        .and_then(|flags| rustix::fs::ioctl_setflags(empty_file, flags | IFlags::NOCOW));
    if let Err(error) = result {
        // This is routine, because other file systems do not have the flag.
        debug!(%error, "cannot disable copy-on-write for a volume; using the file as it is");
    }
}

/// Enlarges the file of a volume, which has a layout if it is thin.
fn resize(file: &File, thin_layout: Option<Layout>, bytes: u64) -> io::Result<()> {
    match thin_layout {
        Some(layout) => thin::extend(file, layout, bytes),
        None => allocate(file, bytes),
    }
}

/// Allocates all blocks of a file up to `bytes`, and only then gives it that size.
fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    if let Err(error) = rustix::fs::fallocate(file, FallocateFlags::KEEP_SIZE, 0, bytes) {
        // Frees the blocks after the end of the file.
        file.set_len(file.metadata()?.len())?;
        return Err(error.into());
    }
    file.set_len(bytes)?;
    file.sync_all()
}

/// Takes the lock of a file. It is released when the file is closed and no loop device uses this
/// descriptor.
fn lock(file: File) -> io::Result<File> {
    let attempts = LOCK_ATTEMPTS;
    #[cfg(test)]
    let attempts = tests::lock_attempts(&file, attempts);
    for _ in 0..attempts {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_INTERVAL),
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
    Err(io::Error::new(
        ErrorKind::ResourceBusy,
        "the volume is still in use",
    ))
}

#[cfg(test)]
mod tests;
