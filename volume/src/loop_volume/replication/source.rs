//! What the primary of a volume knows about the differences between its file and the replica.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tracing::{debug, warn};

use super::full_copy::{Cause, FullCopyLog};
use super::guard::{Guard, Refusal};
use super::inherited::Inherited;
use super::protocol::{Cut, ReplicaState};
use super::successor::Successor;
use super::{Files, VolumeId, acquire};
use crate::ext4;
use crate::loop_device::LoopDevice;
use crate::loop_volume::changes::{BLOCK, BlockSet, Changes, Gap, Reader, Suspended};
use crate::loop_volume::{Content, lock};

/// Extension of the file with the highest number of a cut.
pub(super) const NUMBER: &str = "number";
/// Extension of the file that [`Source::save`] writes.
const SAVED: &str = "source";
/// Offset of `s_mtime`, the time of the last mount, in an ext4 file system.
const MOUNT_TIME_OFFSET: u64 = 1024 + 0x2C;

/// Source of the cuts of a volume. It outlives connections and mounts. Its file need not exist.
pub struct Source {
    pub(super) files: Files,
    pub(super) changes: Changes,
    /// Locked during a cut.
    pub(super) progress: Mutex<Progress>,
    /// Estimate of the data that remains to be compared.
    pub(super) uncompared_bytes: AtomicU64,
    pub(super) full_copy_log: Mutex<FullCopyLog>,
    pub(super) guard: Arc<Guard>,
    pub(super) inherited: Inherited,
    pub(super) successor: Mutex<Option<Successor>>,
    /// Whether this source belongs to a [`Successor`]. It then writes no state files.
    pub(super) is_for_successor: bool,
}

/// How far the replica has followed the volume.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Progress {
    /// Cut from which the volume differs only in its recorded changes and in `sent`. `None` if
    /// there is no such cut, so that the whole volume must be compared.
    pub base: Option<Cut>,
    /// Cut that was sent, but not acknowledged.
    pub pending: Option<Cut>,
    /// Node that has acknowledged `base`, and the size of the volume then.
    pub acknowledged: Option<(String, u64)>,
    /// See [`ReplicaState::staging_token`].
    pub staging: Option<u64>,
    /// Blocks that were staged since `base`.
    pub sent: BlockSet,
    /// Offset of the next chunk to compare.
    pub compared: u64,
    /// Offset from which the next cut sends holes.
    pub next_hole: u64,
    /// Whether the file system has recorded an error during its last mount.
    pub has_errors: bool,
    /// Whether the comparison is only needed because the replica missed cuts.
    pub is_replica_outdated: bool,
    /// Cut of the replica from which the volume has too many differences. Remembering the cut
    /// avoids a comparison with each attempt.
    pub refused_at: Option<Cut>,
}

#[derive(Serialize, Deserialize)]
struct Saved {
    boot_id: String,
    changes: Suspended,
    progress: Progress,
    /// Result of [`unmount_checksum`].
    #[serde(default)]
    unmount_checksum: Option<u32>,
}

fn boot_id() -> io::Result<String> {
    fs::read_to_string("/proc/sys/kernel/random/boot_id")
}

/// Returns a value that identifies the last clean unmount. `None` if the volume was mounted since.
fn unmount_checksum(files: &Files) -> Option<u32> {
    if files.id.content != Content::Ext4 {
        return None;
    }
    let checksum = Reader::open(&files.volume.path)
        .and_then(|mut reader| Ok(ext4::unmount_checksum(reader.read(0..BLOCK)?)));
    match checksum {
        Ok(checksum) => checksum,
        Err(error) => {
            debug!(%error, "cannot read the superblock; treating the volume as mounted");
            None
        }
    }
}

// === impl Saved ===

impl Saved {
    /// Adapts the state to the time since it was saved. Returns whether it is still usable.
    fn revalidate(&mut self, files: &Files, guard: &Guard) -> io::Result<bool> {
        // A file system that nobody mounted has no writes, so any change of its file is damage.
        let stayed_unmounted =
            self.unmount_checksum.is_some() && self.unmount_checksum == unmount_checksum(files);
        if stayed_unmounted && self.changes.assume_unwritten(&files.volume.path)? {
            guard.wants_check.store(true, Ordering::Relaxed);
        }
        if self.boot_id == boot_id()? {
            return Ok(true);
        }

        let was_attached = self.changes.forget_tracker();
        Ok(stayed_unmounted || (files.id.content == Content::Block && !was_attached))
    }
}

// === impl Source ===

impl Source {
    /// Opens the source of a volume on the node whose directory is `node_dir`. It continues from
    /// the state that [`Source::save`] wrote, unless the node rebooted while the volume was in use.
    ///
    /// # Errors
    /// If the name of the volume is invalid, the saved state cannot be deleted, or the boot ID
    /// cannot be read.
    pub fn open(node_dir: &Path, volume: VolumeId) -> io::Result<Self> {
        let files = Files::new(node_dir, volume)?;
        let changes = Changes::new(files.volume.clone());
        let mut saved = files.read::<Saved>(SAVED);
        files.remove(SAVED)?;
        let guard = Arc::new(Guard::default());
        let is_usable = match &mut saved {
            Ok(Some(saved)) => saved.revalidate(&files, &guard)?,
            _ => false,
        };

        // Without a usable file, hashes are compared.
        let mut progress = Progress::default();
        let mut log = FullCopyLog::new(&files.id.name);
        match saved {
            Ok(Some(saved)) if is_usable => {
                changes.resume(saved.changes);
                progress = saved.progress;
                if progress.base.is_none() {
                    log.record(Cause::Unfinished);
                }
            }
            Ok(Some(_)) => log.record(Cause::Reboot),
            Ok(None) => log.record(Cause::NoSavedState),
            Err(error) => {
                warn!(
                    %error,
                    volume = %files.id.name,
                    "cannot read the saved list of written blocks; the volume needs a full copy"
                );
                log.record(Cause::DamagedSavedState);
            }
        }

        Ok(Self::new(files, changes, progress, log, guard))
    }

    pub(super) fn new(
        files: Files,
        changes: Changes,
        progress: Progress,
        log: FullCopyLog,
        guard: Arc<Guard>,
    ) -> Self {
        Self {
            inherited: Inherited::load(&files),
            guard,
            files,
            changes,
            progress: Mutex::new(progress),
            uncompared_bytes: AtomicU64::new(0),
            full_copy_log: Mutex::new(log),
            successor: Mutex::default(),
            is_for_successor: false,
        }
    }

    /// Leaves the state to the next process, which then need not compare hashes. Cancel the cut in
    /// progress first.
    ///
    /// # Errors
    /// `ResourceBusy` during a cut, or the error of writing the state.
    pub fn save(&self) -> io::Result<()> {
        *self.successor.lock() = None;
        let mut progress = acquire(&self.progress)?;
        let boot_id = boot_id()?;

        // In this order, the changes have all writes up to the unmount.
        let unmount_checksum = unmount_checksum(&self.files);
        if let Err(error) = self.changes.drain() {
            debug!(%error, "cannot read the last writes; the next agent compares the volume");
        }
        let saved = Saved {
            unmount_checksum,
            boot_id,
            changes: self.changes.suspend(),
            progress: std::mem::take(&mut progress),
        };
        self.files.write(SAVED, &saved)
    }

    /// Reads the kernel's list of writes. It must be called about every 250 ms, also during a cut.
    ///
    /// # Errors
    /// `NotFound` if the node does not have the file. The next cut deals with any error.
    pub fn drain(&self) -> io::Result<()> {
        self.update_changes(Changes::drain)
    }

    /// Runs `mount`, which calls `LoopVolume::mount` or `LoopVolume::attach_block`, and records its
    /// writes.
    ///
    /// # Errors
    /// If the volume cannot be attached, or `mount` fails. A failure to record writes is not an
    /// error.
    pub fn around_mount(&self, mount: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()> {
        let _mounting = self.guard.mounting.lock();
        let mounted = self.while_attached(Some(self.files.volume.attach()?), mount);
        self.guard.record_mount(mounted.is_err());
        mounted
    }

    /// Runs `release`, which calls `LoopVolume::release`, and records its writes.
    ///
    /// # Errors
    /// If the device of the volume cannot be looked up, or `release` fails.
    pub fn around_release(&self, release: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()> {
        let volume = &self.files.volume;
        let device = if volume.size()?.is_some() {
            LoopDevice::find(&volume.path)?
        } else {
            None
        };
        self.while_attached(device, release)
    }

    /// Runs `work`, and keeps the device open until its write events have been read.
    fn while_attached(
        &self,
        _device: Option<LoopDevice>,
        work: &mut dyn FnMut() -> io::Result<()>,
    ) -> io::Result<()> {
        // Pods do not depend on the replica. The next cut reports these errors, or compares hashes.
        let volume = &self.files.id.name;
        if let Err(error) = self.update_changes(Changes::track) {
            debug!(%error, volume, "cannot trace a mount or unmount; continuing without tracing");
        }
        let result = work();
        if let Err(error) = self.drain() {
            debug!(%error, volume, "cannot read the writes of a mount or unmount; continuing");
        }
        result
    }

    /// Estimates the data that remains to be compared or sent.
    pub fn remaining_bytes(&self) -> u64 {
        self.changes.bytes() + self.uncompared_bytes.load(Ordering::Relaxed)
    }

    /// Returns whether the file is detached, and has not changed since the last cut that `peer` has
    /// acknowledged. It is `false` during a cut.
    ///
    /// # Errors
    /// If the state of the file or of its device cannot be read.
    pub fn is_copied_to(&self, peer: &str) -> io::Result<bool> {
        let Some(progress) = self.progress.try_lock() else {
            return Ok(false);
        };
        let is_peer = progress
            .acknowledged
            .as_ref()
            .is_some_and(|(node, _)| node == peer);
        let volume = &self.files.volume;
        Ok(is_peer
            && volume.size()?.is_some()
            && !volume.is_attached()?
            && self.unchanged_since(&progress)?.is_some())
    }

    /// Keeps the file for the user under `VolumeId::kept`, and returns its number.
    ///
    /// # Errors
    /// `ResourceBusy` while it is attached.
    pub fn keep(&self) -> io::Result<u64> {
        let number = self.files.keep(&self.files.volume)?;
        self.forget()?;
        Ok(number)
    }

    /// Deletes the replication state when this node is no longer the source. The volume stays.
    ///
    /// # Errors
    /// `ResourceBusy` during a cut, or the error of deleting the state.
    pub fn forget(&self) -> io::Result<()> {
        let mut progress = acquire(&self.progress)?;
        self.reset(&mut progress)
    }

    fn reset(&self, progress: &mut Progress) -> io::Result<()> {
        // If this node sends the volume again, it sends another file.
        let mut log = FullCopyLog::new(&self.files.id.name);
        log.record(Cause::Gap(Gap::Replaced));
        *self.full_copy_log.lock() = log;

        *self.successor.lock() = None;
        *progress = Progress::default();
        self.changes.reset();
        self.uncompared_bytes.store(0, Ordering::Relaxed);
        self.guard.reset();
        self.forget_inherited()?;
        self.files.remove(SAVED)?;
        self.files.remove(NUMBER)
    }

    /// Fails if the file system has recorded an error since it was last mounted. The replica may
    /// still be intact, so the damage must not be copied.
    pub(super) fn require_no_errors(&self, progress: &mut Progress) -> io::Result<()> {
        if self.files.id.content == Content::Ext4
            && let Some(device) = LoopDevice::find(&self.files.volume.path)?
            && device.has_mounted_ext4()?
        {
            // Compare times, because `errors_count` includes the errors of earlier mounts.
            let text = fs::read_to_string(device.ext4_setting("last_error_time"))?;
            let error_time: u64 = text.trim().parse().map_err(io::Error::other)?;
            let mut mount_time = [0; 4];
            device
                .file()
                .read_exact_at(&mut mount_time, MOUNT_TIME_OFFSET)?;
            let mount_time = u64::from(u32::from_le_bytes(mount_time));
            // The time is 0 if there has never been an error.
            progress.has_errors = error_time > 0 && error_time >= mount_time;
        }

        if progress.has_errors {
            return Err(Refusal::FileSystemErrors.into());
        }
        Ok(())
    }

    /// Returns the last acknowledged cut, if the file still has that state.
    pub(super) fn unchanged_since(&self, progress: &Progress) -> io::Result<Option<Cut>> {
        self.changes.drain()?;
        let has_same_size =
            progress.acknowledged.as_ref().map(|(_, size)| *size) == self.files.volume.size()?;
        let has_changes =
            self.changes.is_incomplete() || self.changes.bytes() + progress.sent.bytes() > 0;

        if !has_same_size || has_changes || progress.pending.is_some() {
            return Ok(None);
        }
        Ok(progress.base)
    }

    /// Begins to compare hashes from the start.
    pub(super) fn start_comparison(&self, progress: &mut Progress, cause: Cause) {
        self.full_copy_log.lock().record(cause);
        let is_replica_outdated = match cause {
            Cause::CutMismatch => true,
            Cause::ReplicaInterrupted => progress.is_replica_outdated,
            _ => false,
        };
        *progress = Progress {
            staging: progress.staging,
            refused_at: progress.refused_at,
            is_replica_outdated,
            ..Progress::default()
        };
        self.changes.clear();
    }

    /// Decides from the state of the replica whether to continue or to compare the whole volume.
    pub(super) fn handle_replica_state(
        &self,
        progress: &mut Progress,
        replica_state: &ReplicaState,
    ) {
        // The replica may have committed a cut whose acknowledgement was lost.
        if replica_state.cut.is_some() && replica_state.cut == progress.pending {
            progress.base = replica_state.cut;
        }
        let previous_staging = progress.staging.replace(replica_state.staging_token);
        let has_staged_blocks = previous_staging == Some(replica_state.staging_token);

        if progress.base.is_none() {
            if !has_staged_blocks {
                self.start_comparison(progress, Cause::ReplicaInterrupted);
            }
        } else if progress.base != replica_state.cut {
            self.start_comparison(progress, Cause::CutMismatch);
        } else if !has_staged_blocks {
            // The replica dropped the blocks that were sent since the base, so send them again.
            let dropped_blocks = std::mem::take(&mut progress.sent);
            for range in dropped_blocks.ranges(u64::MAX) {
                self.changes.mark(range);
            }
        }

        if progress.base.is_none() {
            self.full_copy_log.lock().start(replica_state.cut.is_some());
        }
    }

    /// Makes a replica, which has the state of a cut, the file of the volume.
    pub(super) fn begin_at(&self, cut: Cut) -> io::Result<()> {
        let Files {
            volume, replica, ..
        } = &self.files;
        let mut progress = acquire(&self.progress)?;
        // The lock keeps the file from being mounted before its fingerprint is taken.
        let locked = lock(replica.open()?)?;
        if volume.size()?.is_some() {
            return Err(ErrorKind::AlreadyExists.into());
        }
        self.set_number(cut.number)?;
        self.set_copied_inode(locked.metadata()?.ino())?;
        fs::rename(&replica.path, &volume.path)?;

        let mut log = FullCopyLog::new(&self.files.id.name);
        log.is_promoted = true;
        *self.full_copy_log.lock() = log;

        self.changes.reset();
        self.changes.drain()?;
        self.inherit_checksums();
        // No peer has acknowledged this cut to this node, so the name is empty and matches none.
        let acknowledged = Some((String::new(), locked.metadata()?.len()));
        *progress = Progress {
            base: Some(cut),
            acknowledged,
            ..Progress::default()
        };
        replica.sync_dirs()
    }

    /// Ends the role of the source: calls `demote`, which moves the file away, with the last cut.
    /// Fails if the file has changed since that cut.
    pub(super) fn end(&self, demote: &dyn Fn(Cut) -> io::Result<()>) -> io::Result<()> {
        let mut progress = acquire(&self.progress)?;
        let _locked = lock(self.files.volume.open()?)?;
        let Some(cut) = self.unchanged_since(&progress)? else {
            return Err(io::Error::other(
                "the volume has changed since it was last copied",
            ));
        };

        demote(cut)?;
        self.reset(&mut progress)
    }

    /// Returns the highest number that was given to a cut, or 0 before the first cut.
    pub(super) fn number(&self) -> io::Result<u64> {
        let Some(content) = atomic_file::if_exists(fs::read(self.files.path(NUMBER)))? else {
            return Ok(0);
        };
        match content.first_chunk() {
            Some(bytes) => Ok(u64::from_le_bytes(*bytes)),
            // The file is empty after a crash during its creation.
            None => Ok(0),
        }
    }

    /// Saves the highest number of a cut. The file is overwritten in place, which works on a full
    /// disk.
    pub(super) fn set_number(&self, number: u64) -> io::Result<()> {
        self.files.replica.create_dir()?;
        let file = File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(self.files.path(NUMBER))?;
        let is_created = file.metadata()?.len() == 0;
        file.write_all_at(&number.to_le_bytes(), 0)?;
        file.sync_data()?;
        if is_created {
            self.files.replica.sync_dirs()
        } else {
            Ok(())
        }
    }
}
