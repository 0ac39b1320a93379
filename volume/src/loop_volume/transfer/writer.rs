//! Creates a volume from files. It gets its name only when it is complete and on the disk.
//!
//! The node formats the file system itself, so the kernel never mounts an image that comes from a
//! backup.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Mode, OFlags, Timespec, Timestamps, XattrFlags};
use transfer::{Entry, FileType, Size};

use super::files::{open_beneath, path_of};
use crate::ext4::{self, Identity};
use crate::loop_device::LoopDevice;
use crate::loop_volume::balloon::{Balloon, MIN_FREE_BYTES};
use crate::loop_volume::freezer::open_root;
use crate::loop_volume::{Content, LoopVolume, allocate, disable_copy_on_write, lock, thin};

/// Blocks of this size that contain only zeros are not written, so that sparse files fit into the
/// volume again.
const ZERO_BLOCK: [u8; 4096] = [0; 4096];

/// Incomplete volume. Its file has no name, so nothing is left if the process is killed.
pub(super) struct Writer {
    volume: LoopVolume,
    /// Locked file of the volume that is replaced.
    replaced: Option<File>,
    image: File,
    /// Root directory of a file system; `None` for a block volume.
    root: Option<OwnedFd>,
    /// Balloon of a thin volume.
    balloon: Option<Balloon>,
    current: Option<OpenFile>,
    /// Directories get their metadata last: new files would change their times, and inherit their
    /// default ACLs.
    directories: Vec<Entry>,
}

/// Regular file that is being written.
struct OpenFile {
    entry: Entry,
    file: File,
    written: u64,
}

/// Returns the open parent directory of a path, and a path to the same file through the
/// directory's descriptor in `/proc`. The caller must keep the directory open while it uses that.
fn locate(root: &OwnedFd, path: &Path) -> io::Result<(OwnedFd, PathBuf)> {
    let parent = open_beneath(
        root,
        path.parent().unwrap_or(path),
        OFlags::PATH | OFlags::DIRECTORY,
    )?;
    let name = match path.file_name() {
        Some(name) => name,
        None if path.as_os_str().is_empty() => OsStr::new("."),
        None => return Err(ErrorKind::InvalidFilename.into()),
    };
    let location = path_of(&parent).join(name);
    Ok((parent, location))
}

/// Sets the metadata of a file that was created with the type of `entry`.
fn set_metadata(root: &OwnedFd, entry: &Entry) -> io::Result<()> {
    let (_parent, location) = locate(root, entry.path())?;

    // The owner comes first: changing it removes capabilities and the set-user-ID bit.
    lchown(&location, Some(entry.uid), Some(entry.gid))?;
    for (name, value) in &entry.xattrs {
        rustix::fs::lsetxattr(&location, name.as_str(), value, XattrFlags::empty())?;
    }
    if entry.file_type() != FileType::Symlink {
        fs::set_permissions(&location, Permissions::from_mode(entry.mode & 0o7777))?;
    }
    Ok(rustix::fs::utimensat(
        CWD,
        &location,
        &times_of(entry),
        AtFlags::SYMLINK_NOFOLLOW,
    )?)
}

fn times_of(entry: &Entry) -> Timestamps {
    let (seconds, nanoseconds) = entry.mtime;
    let time = Timespec {
        tv_sec: seconds,
        tv_nsec: nanoseconds.into(),
    };
    Timestamps {
        last_access: time,
        last_modification: time,
    }
}

// === impl Writer ===

impl Writer {
    /// Allocates an empty volume. If `replace` is set, an existing one is locked now, and set aside
    /// by the commit.
    pub fn create(
        volume: LoopVolume,
        size: Size,
        replace: bool,
        identity: &Identity,
    ) -> io::Result<Self> {
        let replaced = match volume.size()? {
            Some(_) if replace => Some(lock(volume.open()?)?),
            Some(_) => {
                return Err(io::Error::other(format!(
                    "{} already exists",
                    volume.path().display()
                )));
            }
            None => None,
        };

        // The image has no name until it is committed.
        volume.create_dir()?;
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let image =
            lock(rustix::fs::open(volume.dir(), flags, Mode::from_raw_mode(0o600))?.into())?;
        disable_copy_on_write(&image);

        let layout = volume.layout_of_copy(size)?;
        let balloon = if layout.is_thin {
            Some(thin::format(&image, size.bytes, layout, identity)?)
        } else {
            None
        };
        let root = if let Some(balloon) = &balloon {
            balloon.lower_kernel_reserve();
            Some(open_root(balloon.device())?)
        } else {
            allocate(&image, size.bytes)?;
            match volume.content {
                Content::Ext4 => {
                    ext4::format(&image, identity, layout)?;
                    image.sync_all()?;
                    Some(open_root(&LoopDevice::attach(&image)?)?)
                }
                Content::Block => None,
            }
        };

        Ok(Self {
            volume,
            replaced,
            image,
            root,
            balloon,
            current: None,
            directories: Vec::new(),
        })
    }

    /// Gives a thin volume enough free space for the next request, if `require_space` permits it.
    pub fn make_room(&self, require_space: &dyn Fn(u64) -> io::Result<()>) -> io::Result<()> {
        const STEP_BYTES: u64 = MIN_FREE_BYTES / 2;
        let Some(balloon) = &self.balloon else {
            return Ok(());
        };

        let usage = balloon.usage()?;
        if usage.free < STEP_BYTES && usage.unallocated > 0 {
            require_space(STEP_BYTES)?;
            balloon.deflate(STEP_BYTES)?;
        }
        Ok(())
    }

    /// Adds a file whose directory was added before. A regular file must then get all its data.
    pub fn add(&mut self, entry: Entry) -> io::Result<()> {
        self.close_file()?;

        // A block volume has no file system: its data goes directly into the image.
        let Some(root) = &self.root else {
            if entry.size > self.image.metadata()?.len() {
                return Err(ErrorKind::StorageFull.into());
            }
            self.current = Some(OpenFile {
                entry,
                file: self.image.try_clone()?,
                written: 0,
            });
            return Ok(());
        };

        let (_parent, location) = locate(root, entry.path())?;
        match entry.file_type() {
            FileType::RegularFile => {
                let file = File::create_new(location)?;
                file.set_len(entry.size)?;
                self.current = Some(OpenFile {
                    entry,
                    file,
                    written: 0,
                });
            }
            FileType::Directory => {
                if !entry.path.is_empty() {
                    fs::create_dir(location)?;
                }
                self.directories.push(entry);
            }
            FileType::Symlink => {
                symlink(OsStr::from_bytes(&entry.target), location)?;
                set_metadata(root, &entry)?;
            }
            _ => {
                let file_type = rustix::fs::FileType::from_raw_mode(entry.mode);
                rustix::fs::mknodat(CWD, location, file_type, Mode::empty(), entry.device)?;
                set_metadata(root, &entry)?;
            }
        }

        Ok(())
    }

    /// Adds a hard link to a file that was added before.
    pub fn link(&mut self, path: &[u8], existing: &[u8]) -> io::Result<()> {
        let root = self.root.as_ref().ok_or(ErrorKind::InvalidInput)?;
        let locate = |path| locate(root, Path::new(OsStr::from_bytes(path)));
        let (_parent, path) = locate(path)?;
        let (_other_parent, existing) = locate(existing)?;
        fs::hard_link(existing, path)
    }

    /// Appends data to the regular file that was added last.
    pub fn append(&mut self, data: &[u8]) -> io::Result<()> {
        let OpenFile {
            entry,
            file,
            written,
        } = self.current.as_mut().ok_or(ErrorKind::InvalidInput)?;
        if *written + data.len() as u64 > entry.size {
            return Err(ErrorKind::InvalidInput.into());
        }

        // Skip the blocks that contain only zeros. `start` is the first byte that is not written
        // yet, and `position` is the next byte to examine.
        let mut start = 0;
        let mut position = 0;
        while position < data.len() {
            let in_block = (*written as usize + position) % ZERO_BLOCK.len();
            let end = data.len().min(position + ZERO_BLOCK.len() - in_block);
            if ZERO_BLOCK.starts_with(&data[position..end]) {
                file.write_all_at(&data[start..position], *written + start as u64)?;
                start = end;
            }
            position = end;
        }

        file.write_all_at(&data[start..], *written + start as u64)?;
        *written += data.len() as u64;
        Ok(())
    }

    /// Writes everything to the disk, and gives the volume its name.
    pub fn commit(mut self) -> io::Result<()> {
        self.close_file()?;
        if let Some(root) = self.root.take() {
            for directory in &self.directories {
                set_metadata(&root, directory)?;
            }
            rustix::fs::syncfs(root)?;
        }
        self.balloon = None;
        self.image.sync_all()?;

        if let Some(locked) = &self.replaced {
            self.volume.set_aside_locked(locked, &self.volume)?;
        }
        rustix::fs::linkat(
            CWD,
            path_of(&self.image),
            CWD,
            self.volume.path(),
            AtFlags::SYMLINK_FOLLOW,
        )?;
        self.volume.sync_dirs()
    }

    /// Checks that the current file has all its data, and sets its metadata.
    fn close_file(&mut self) -> io::Result<()> {
        let Some(OpenFile { entry, written, .. }) = self.current.take() else {
            return Ok(());
        };
        if written != entry.size {
            return Err(io::Error::other(format!(
                "the data of {:?} is incomplete",
                entry.path()
            )));
        }

        match &self.root {
            Some(root) => set_metadata(root, &entry),
            // The time shows whether a block volume has changed since its backup.
            None => Ok(rustix::fs::futimens(&self.image, &times_of(&entry))?),
        }
    }
}
