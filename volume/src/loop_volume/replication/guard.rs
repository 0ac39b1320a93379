//! Decides whether a primary is sound enough to overwrite its replica.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use super::protocol::{ReplicaState, Undo};
use super::source::{NUMBER, Progress, Source};
use crate::ext4;
use crate::loop_device::LoopDevice;
use crate::loop_volume::Content;
use crate::loop_volume::freezer::open_root;

/// Place in the file [`NUMBER`] of the inode that the last acknowledged cut was read from.
const INODE_FIELD: Range<usize> = 8..16;

/// Reason why a cut is not sent. The replica is unchanged, and may be the only good copy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The kernel rejects the file system, with this message.
    #[error("the file system of the volume cannot be mounted: {0}")]
    Unmountable(String),
    /// The file is shorter than its file system or its device.
    #[error("the file of the volume was truncated")]
    Truncated,
    /// The file system recorded an error during its current or last mount.
    #[error("the file system of the volume has errors (see `dmesg`)")]
    FileSystemErrors,
    /// The file system recorded an error during an earlier mount.
    #[error("the file system of the volume recorded errors that its replica does not have")]
    RecordedErrors,
    /// The file is smaller than the replica, although no restore replaced it.
    #[error("the file of the volume is smaller than its replica")]
    Shrunk,
    /// A resynchronization would overwrite more than the replica's node keeps.
    #[error("the volume differs from its replica in more blocks than can be kept")]
    TooManyDifferences,
}

/// Signs that a primary is damaged. They can be read and changed while a cut is being sent.
#[derive(Default)]
pub(super) struct Guard {
    /// Keeps the mount for a pod from sharing the options of a test mount.
    pub mounting: Mutex<()>,
    pub has_failed_mount: AtomicBool,
    pub wants_check: AtomicBool,
    /// Whether [`Source::accept`] applies to the next cut.
    pub is_cut_accepted: AtomicBool,
    /// Whether [`Source::accept`] applies to the next full check.
    pub is_check_accepted: AtomicBool,
    /// Last refusal of a cut for the replica, unless a cut has succeeded since.
    pub refusal: Mutex<Option<Refusal>>,
    pub resynchronized_bytes: Mutex<Option<u64>>,
}

// === impl Refusal ===

impl Refusal {
    /// Returns the refusal in an error of `send_cut`.
    pub fn of(error: &io::Error) -> Option<&Self> {
        error.get_ref()?.downcast_ref()
    }

    /// Returns whether pods cannot use the volume. [`Source::accept`] lifts only the other
    /// refusals.
    pub fn is_unusable(&self) -> bool {
        matches!(
            self,
            Self::Unmountable(_) | Self::Truncated | Self::FileSystemErrors
        )
    }
}

impl From<Refusal> for io::Error {
    fn from(refusal: Refusal) -> Self {
        Self::other(refusal)
    }
}

// === impl Guard ===

impl Guard {
    /// Forgets what is known about a file that is no longer the primary.
    pub fn reset(&self) {
        self.has_failed_mount.store(false, Ordering::Relaxed);
        self.is_cut_accepted.store(false, Ordering::Relaxed);
        self.is_check_accepted.store(false, Ordering::Relaxed);
        *self.refusal.lock() = None;
    }

    /// Records the result of a mount. The first failure asks for a check, which may repair it.
    pub fn record_mount(&self, has_failed: bool) {
        let had_failed = self.has_failed_mount.swap(has_failed, Ordering::Relaxed);
        if has_failed && !had_failed {
            self.wants_check.store(true, Ordering::Relaxed);
        }
    }
}

// === impl Source ===

impl Source {
    /// Takes the word of the user that the primary is right. The next cut overwrites the replica
    /// unless the volume is unusable, and so does the next full check where no checksum decides.
    pub fn accept(&self) {
        self.guard.is_cut_accepted.store(true, Ordering::Relaxed);
        self.guard.is_check_accepted.store(true, Ordering::Relaxed);
        self.retain_inherited_damage(&|_, _| false);
    }

    /// Returns whether there was a sign of damage since the last call, so that a full check is due.
    pub fn take_check_request(&self) -> bool {
        self.guard.wants_check.swap(false, Ordering::Relaxed)
    }

    /// Takes the number of bytes that a resynchronization sent without knowing whether they were
    /// written or damaged.
    pub fn take_resynchronized_bytes(&self) -> Option<u64> {
        self.guard.resynchronized_bytes.lock().take()
    }

    /// Fails if the file is shorter than its device or its file system.
    pub(super) fn require_whole_file(&self) -> io::Result<()> {
        let volume = &self.files.volume;
        let is_truncated = match LoopDevice::find(&volume.path)? {
            Some(device) => {
                seek(device.file(), SeekFrom::End(0))? > fs::metadata(&volume.path)?.len()
            }
            None => false,
        };
        if is_truncated || volume.is_truncated()? {
            return Err(Refusal::Truncated.into());
        }
        Ok(())
    }

    /// Returns whether the volume is thin. Fails if its superblock is damaged.
    pub(super) fn is_thin(&self) -> io::Result<bool> {
        if self.files.id.content != Content::Ext4 {
            return Ok(false);
        }
        match ext4::layout(&self.open_metadata()?) {
            Ok(layout) => Ok(layout.is_thin),
            Err(error) if error.raw_os_error().is_some() => Err(error),
            Err(error) => {
                self.guard.record_mount(true);
                Err(Refusal::Unmountable(error.to_string()).into())
            }
        }
    }

    /// Checks that the next cut may overwrite a replica, and returns what the replica must keep.
    /// `is_trusted` says that the user accepted or restored the file.
    pub(super) fn authorize_cut(
        &self,
        progress: &Progress,
        replica: &ReplicaState,
        is_trusted: bool,
    ) -> io::Result<Undo> {
        if self.guard.has_failed_mount.load(Ordering::Relaxed) {
            self.require_mountable()?;
        }
        if self.is_for_successor {
            // A complete successor would take the place of the replica that a refusal protects.
            return match self.guard.refusal.lock().clone() {
                Some(refusal) => Err(refusal.into()),
                None => Ok(Undo::No),
            };
        }
        if replica.cut.is_none() {
            return Ok(Undo::No);
        }
        if !is_trusted {
            if progress.refused_at == replica.cut {
                return Err(Refusal::TooManyDifferences.into());
            }
            if self.files.volume.size()? < replica.size {
                return Err(Refusal::Shrunk.into());
            }
        }

        let starts_comparison = progress.base.is_none() && progress.compared == 0;
        if starts_comparison {
            self.require_mountable()?;
            // The comparison also finds what the test mount changed.
            self.changes.clear();
        }
        if !is_trusted {
            self.require_error_count(replica.error_count)?;
        }

        if progress.base.is_some() && !is_trusted {
            Ok(Undo::No)
        } else if is_trusted || progress.is_replica_outdated {
            Ok(Undo::IfPossible)
        } else {
            Ok(Undo::Required)
        }
    }

    /// Fails if the file system recorded more errors than the replica's file system.
    pub(super) fn require_error_count(&self, replica_count: Option<u32>) -> io::Result<()> {
        if self.files.id.content == Content::Ext4
            && replica_count.is_some()
            && ext4::error_count(&self.open_metadata()?)? > replica_count
        {
            return Err(Refusal::RecordedErrors.into());
        }
        Ok(())
    }

    /// Mounts the file system briefly. Waiting for the mount of a pod would not do: a volume may
    /// have no pod, and with automatic failover, that mount waits for a cut.
    fn require_mountable(&self) -> io::Result<()> {
        if self.files.id.content != Content::Ext4 {
            return Ok(());
        }
        let mounted = self.around_mount(&mut || open_root(&self.files.volume.attach()?).map(drop));
        mounted.map_err(|error| match Errno::from_io_error(&error) {
            Some(Errno::INVAL | Errno::UCLEAN | Errno::BADMSG | Errno::STALE) => {
                Refusal::Unmountable(error.to_string()).into()
            }
            _ => error,
        })
    }

    /// Opens the file with the current metadata of the file system: the device while it is mounted.
    pub(super) fn open_metadata(&self) -> io::Result<File> {
        let path = &self.files.volume.path;
        match LoopDevice::find(path)? {
            Some(device) if device.has_mounted_ext4()? => device.file().try_clone(),
            _ => File::open(path),
        }
    }

    /// Returns the inode that the last acknowledged cut was read from. A restore changes the inode.
    pub(super) fn copied_inode(&self) -> io::Result<Option<u64>> {
        let content = match fs::read(self.files.path(NUMBER)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            content => content?,
        };
        let field = content
            .get(INODE_FIELD)
            .and_then(|field| field.first_chunk());
        Ok(field.map(|bytes| u64::from_le_bytes(*bytes)))
    }

    pub(super) fn set_copied_inode(&self, inode: u64) -> io::Result<()> {
        if self.copied_inode()? == Some(inode) {
            return Ok(());
        }
        let file = super::create(&self.files.path(NUMBER))?;
        file.write_all_at(&inode.to_le_bytes(), INODE_FIELD.start as u64)?;
        file.sync_data()
    }
}
