//! Keeps the state that a replica had before a resynchronization.
//!
//! A resynchronization cannot tell writes from damage. So the cut before it remains available as an
//! *earlier state*: before any cut changes a block for the first time since, the block is saved in
//! the state's *undo log*. The replica with the blocks of the log laid over it is the state.
//!
//! A log is a sparse file with the blocks at their offsets, and an index:
//!
//! ```text
//! index entry = offset: u64 | checksum of the block: u32 | CRC-32 of the previous fields: u32
//! ```
//!
//! Both files are synced before a cut is prepared, and the record of the cut has the number of
//! valid entries. So a log is committed together with each cut. Logs do not depend on each other.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind, Read};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use tracing::{info, warn};

use super::{
    CHECKSUMS, CUT, Locked, PREPARED, Record, Replica, RequireSpace, STAGED, resize_replica,
    sync_and_uncache,
};
use crate::ext4;
use crate::loop_volume::changes::{BLOCK, BlockSet, Reader};
use crate::loop_volume::replication::checksums::{self, Blocks, Checksum, WINDOW, ZERO_BLOCK};
use crate::loop_volume::replication::protocol::{Offer, Undo};
use crate::loop_volume::replication::{Files, Receiver, Refusal, VolumeId, create};
use crate::loop_volume::{LoopVolume, disable_copy_on_write, extents};

/// Time for which an earlier state is kept.
const LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of earlier states of a replica.
const MAX_STATES: usize = 3;
/// Start of the extensions of the files of a log.
const UNDO: &str = "undo";
const ENTRY_BYTES: u64 = 16;

/// State that a replica had before a resynchronization.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EarlierState {
    /// About the time of the resynchronization, in seconds since 1970. The volumes of a group have
    /// the same number.
    pub number: u64,
    /// Time at which the volume had this state.
    pub time: SystemTime,
    /// Time at which the state is dropped at the latest.
    pub expires: SystemTime,
    /// Disk space that the state takes.
    pub bytes: u64,
}

/// Description of an undo log in the record of a cut.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct UndoLog {
    number: u64,
    time: SystemTime,
    expires: SystemTime,
    /// Size of the volume in the earlier state.
    size: u64,
    is_thin: bool,
    /// Number of valid entries in the index.
    entries: u64,
    bytes: u64,
}

/// Blocks that each log has, by the number of the log. An index is read when a cut first needs it.
pub(super) type SavedBlocks = BTreeMap<u64, BlockSet>;

/// Saves the blocks that the next cut of a group overwrites. Returns the logs for the record of
/// each replica.
pub(super) fn prepare(
    group: &mut [Locked<'_>],
    offers: &[Offer],
    undo: &[Undo],
    receiver: &dyn Receiver,
) -> io::Result<Vec<Vec<UndoLog>>> {
    // Numbers must increase even if the clock was set back.
    let mut number = UNIX_EPOCH.elapsed().map_err(io::Error::other)?.as_secs();
    for log in group.iter().flat_map(|replica| &replica.inner.logs) {
        number = number.max(log.number.saturating_add(1));
    }

    // If one volume is resynchronized, the whole group must be able to return.
    let mut added = vec![None; group.len()];
    if undo.iter().any(|undo| *undo != Undo::No) {
        for (index, replica) in group.iter_mut().enumerate() {
            match replica.start_log(number, &offers[index], receiver) {
                Ok(log) => added[index] = log,
                Err(error) if undo[index] == Undo::Required => return Err(error),
                Err(error) => replica.log_dropped_state(number, &error),
            }
        }
    }
    let has_differences = added.iter().flatten().any(|log| log.entries > 0);

    let mut logs_of_group = Vec::new();
    for ((replica, offer), added) in group.iter_mut().zip(offers).zip(added) {
        let mut logs = Vec::new();
        for log in replica.inner.logs.clone() {
            match replica.extend_log(log, offer.size, receiver) {
                Ok(log) => logs.push(log),
                Err(error) => replica.log_dropped_state(log.number, &error),
            }
        }
        if has_differences {
            logs.extend(added);
        }
        // The oldest state stays, because all later states can have the same damage.
        if logs.len() > MAX_STATES {
            logs.remove(1);
        }
        logs_of_group.push(logs);
    }
    Ok(logs_of_group)
}

/// Writes an earlier state of a replica to the kept file with the same number, unless that file
/// exists. The replica goes on receiving cuts meanwhile.
///
/// # Errors
/// If the state does not exist or is damaged, or the disk is full or fails.
pub fn export_state(
    node_dir: &Path,
    volume: &VolumeId,
    number: u64,
    require_space: &dyn Fn(u64) -> io::Result<()>,
) -> io::Result<()> {
    let files = Files::new(node_dir, volume.clone())?;
    let kept = LoopVolume::new(node_dir, &volume.kept(number).name, volume.content)?;
    if kept.size()?.is_some() {
        return Ok(());
    }
    export(&files, number, require_space, None, &|copy| {
        copy.rename(&kept)
    })
}

/// Writes an earlier state to a temporary file, which `publish` moves to its place.
fn export(
    files: &Files,
    number: u64,
    require_space: RequireSpace<'_>,
    deadline: Option<Instant>,
    publish: &dyn Fn(&LoopVolume) -> io::Result<()>,
) -> io::Result<()> {
    // With this name, the copy is deleted together with the log after a crash.
    let copy = LoopVolume {
        path: current_log(files, number)?.path(files, &format!("copy-{}", super::random()?)),
        content: files.id.content,
    };
    let file = create(&copy.path)?;
    disable_copy_on_write(&file);

    let exported =
        write_state(files, number, &file, require_space, deadline).and_then(|()| publish(&copy));
    exported.and(atomic_file::ignore_not_found(fs::remove_file(&copy.path)))
}

fn write_state(
    files: &Files,
    number: u64,
    target: &File,
    require_space: RequireSpace<'_>,
    deadline: Option<Instant>,
) -> io::Result<()> {
    let require_time = || -> io::Result<()> {
        if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Err(ErrorKind::TimedOut.into());
        }
        Ok(())
    };
    let log = current_log(files, number)?;
    let mut replica = Reader::open(&files.replica.path)?;
    if log.is_thin {
        require_space(replica.file.metadata()?.blocks() * 512 + log.bytes)?;
    } else {
        require_space(log.size)?;
    }

    let data = extents::data_within(&replica.file, 0..log.size)?;
    for window in data.iter().flat_map(checksums::windows) {
        require_time()?;
        target.write_all_at(replica.read(window.clone())?, window.start)?;
        sync_and_uncache(target)?;
    }

    // By now, the log also has every block that a cut changed during the copy.
    let log = current_log(files, number)?;
    let saved = File::open(log.path(files, "blocks"))?;
    let mut block = ZERO_BLOCK;
    log.read_index(files, &mut |offset, checksum| {
        require_time()?;
        saved.read_exact_at(&mut block, offset)?;
        if checksums::of_block(&block) != checksum {
            return Err(damaged_log());
        }
        target.write_all_at(&block, offset)
    })?;

    resize_replica(target, log.size, log.is_thin)?;
    if log.is_thin {
        extents::allocate(target, &ext4::layout(target)?.metadata(0, log.size)?)?;
    }
    sync_and_uncache(target)
}

/// Reads the description of a log from the disk, including the cut that is being applied.
fn current_log(files: &Files, number: u64) -> io::Result<UndoLog> {
    let record = match files.read::<Record>(PREPARED)? {
        Some(record) => Some(record),
        None => files.read::<Record>(CUT)?,
    };
    let mut logs = record.into_iter().flat_map(|record| record.logs);
    logs.find(|log| log.number == number).ok_or_else(|| {
        let name = &files.id.name;
        io::Error::other(format!(
            "the replica of {name} does not have the earlier state {number}"
        ))
    })
}

fn encode_entry(offset: u64, checksum: Checksum) -> [u8; ENTRY_BYTES as usize] {
    let fields = u128::from(offset) | (u128::from(checksum) << 64);
    let crc = crc32fast::hash(&fields.to_le_bytes());
    (fields | (u128::from(crc) << 96)).to_le_bytes()
}

fn damaged_log() -> io::Error {
    io::Error::other("the saved blocks of the earlier state are damaged")
}

// === impl UndoLog ===

impl UndoLog {
    pub(super) fn state(&self) -> EarlierState {
        EarlierState {
            number: self.number,
            time: self.time,
            expires: self.expires,
            bytes: self.bytes,
        }
    }

    fn path(&self, files: &Files, part: &str) -> PathBuf {
        files.path(&format!("{UNDO}-{}-{part}", self.number))
    }

    /// Calls `visit` with the offset and the checksum of each saved block.
    fn read_index(
        &self,
        files: &Files,
        visit: &mut dyn FnMut(u64, Checksum) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut index = BufReader::new(File::open(self.path(files, "index"))?);
        for _ in 0..self.entries {
            let mut entry = [0; ENTRY_BYTES as usize];
            index.read_exact(&mut entry)?;
            let fields = u128::from_le_bytes(entry);
            let offset = fields as u64;
            let checksum = (fields >> 64) as Checksum;
            if entry != encode_entry(offset, checksum) {
                return Err(damaged_log());
            }
            visit(offset, checksum)?;
        }
        Ok(())
    }
}

// === impl Replica ===

impl Replica {
    /// Returns the earlier states as of the last request or status, the oldest first.
    pub fn earlier_states(&self) -> Vec<EarlierState> {
        self.earlier_states.lock().clone()
    }

    /// Copies the earlier states to replaced files, as far as space and `timeout` allow. Call this
    /// before a promotion, which ends the earlier states.
    pub fn set_aside_states(
        &self,
        require_space: &dyn Fn(u64) -> io::Result<()>,
        timeout: Duration,
    ) {
        let files = &self.files;
        let deadline = Instant::now().checked_add(timeout);
        for EarlierState { number, .. } in self.earlier_states() {
            let target = files.volume.replaced_path(number);
            if target.exists() {
                continue;
            }
            let publish = |copy: &LoopVolume| {
                let replaced = LoopVolume {
                    path: target.clone(),
                    content: copy.content,
                };
                replaced.create_dir()?;
                copy.rename(&replaced)?;
                replaced.sync_dirs()
            };
            if let Err(error) = export(files, number, require_space, deadline, &publish) {
                let volume = &files.id.name;
                warn!(%error, volume, number, "cannot copy an earlier state; the promotion ends it");
            }
        }
    }
}

// === impl Locked ===

impl Locked<'_> {
    /// Starts a log for the state of the last cut. `None` during the first copy.
    fn start_log(
        &mut self,
        number: u64,
        offer: &Offer,
        receiver: &dyn Receiver,
    ) -> io::Result<Option<UndoLog>> {
        let (Some((_, time)), Some(record)) = (self.inner.cut, self.files.read::<Record>(CUT)?)
        else {
            return Ok(None);
        };
        let log = UndoLog {
            number,
            time,
            expires: SystemTime::now() + LIFETIME,
            size: record.size,
            is_thin: record.is_thin,
            entries: 0,
            bytes: 0,
        };

        self.inner.saved_blocks.remove(&number);
        create(&log.path(self.files, "index"))?;
        let blocks = create(&log.path(self.files, "blocks"))?;
        blocks.set_len(0)?;
        blocks.set_len(log.size.next_multiple_of(BLOCK))?;
        self.extend_log(log, offer.size, receiver).map(Some)
    }

    /// Adds the blocks to a log that the next cut, which has `next_size`, is the first to change.
    fn extend_log(
        &mut self,
        mut log: UndoLog,
        next_size: u64,
        receiver: &dyn Receiver,
    ) -> io::Result<UndoLog> {
        let mut saved = self.take_saved_blocks(&log)?;
        let mut replica = Reader::open(&self.files.replica.path)?;
        create(&self.files.path(STAGED))?;
        let mut staged = Reader::open(&self.files.path(STAGED))?;
        let blocks = File::options()
            .write(true)
            .open(log.path(self.files, "blocks"))?;
        let index = File::options()
            .write(true)
            .open(log.path(self.files, "index"))?;

        // A volume that shrinks also loses its end.
        let mut changed: Vec<_> = self.inner.staged.ranges(WINDOW).collect();
        changed.extend(extents::data_within(&replica.file, next_size..log.size)?);

        let previous_entries = log.entries;
        let mut granted_bytes = log.bytes;
        for window in changed.iter().flat_map(checksums::windows) {
            if checksums::offsets(&window).all(|offset| saved.contains(offset)) {
                continue;
            }
            let before = Blocks::read(&mut replica, &window)?;
            let after = Blocks::read(&mut staged, &window)?;
            let stored = checksums::stored(&self.files.path(CHECKSUMS), &window);

            let mut entries = Vec::new();
            for (position, offset) in checksums::offsets(&window).enumerate() {
                let block = before.block(position);
                // A repair gives the block the content that the earlier state should have too.
                let is_repair = stored[position] != before.checksums[position]
                    && stored[position] == after.checksums[position];
                let is_changed = block != after.block(position) && !is_repair;
                if !is_changed || offset >= log.size || saved.contains(offset) {
                    continue;
                }

                if block != ZERO_BLOCK {
                    blocks.write_all_at(block, offset)?;
                    log.bytes += BLOCK;
                }
                entries.extend_from_slice(&encode_entry(offset, checksums::of_block(block)));
                saved.insert(offset..offset + BLOCK);
            }
            index.write_all_at(&entries, log.entries * ENTRY_BYTES)?;
            log.entries += entries.len() as u64 / ENTRY_BYTES;
            log.bytes += entries.len() as u64;

            if log.bytes > receiver.undo_limit(log.size) {
                return Err(Refusal::TooManyDifferences.into());
            }
            if log.bytes > granted_bytes {
                receiver.require_space(WINDOW)?;
                granted_bytes = log.bytes + WINDOW;
            }
        }

        if log.entries > previous_entries {
            sync_and_uncache(&blocks)?;
            index.sync_data()?;
        }
        self.inner.saved_blocks.insert(log.number, saved);
        Ok(log)
    }

    fn take_saved_blocks(&mut self, log: &UndoLog) -> io::Result<BlockSet> {
        if let Some(saved) = self.inner.saved_blocks.remove(&log.number) {
            return Ok(saved);
        }
        let mut saved = BlockSet::default();
        log.read_index(self.files, &mut |offset, _| {
            saved.insert(offset..offset + BLOCK);
            Ok(())
        })?;
        Ok(saved)
    }

    fn log_dropped_state(&self, number: u64, cause: &io::Error) {
        let volume = &self.files.id.name;
        info!(target: "orlop::volumes", volume, number, %cause, "dropping an earlier state");
    }

    /// Drops the earlier states that have expired at the time `now`.
    pub fn expire_logs(&mut self, now: SystemTime) -> io::Result<()> {
        let count = self.inner.logs.len();
        self.inner.logs.retain(|log| now < log.expires);
        if self.inner.logs.len() == count {
            return Ok(());
        }

        // The files go first, since a full disk has no room for the record otherwise.
        self.remove_unused_logs()?;
        if let Some(mut record) = self.files.read::<Record>(CUT)? {
            record.logs.clone_from(&self.inner.logs);
            self.files.write(CUT, &record)?;
        }
        Ok(())
    }

    /// Deletes the files of the logs that the last cut does not have.
    pub(super) fn remove_unused_logs(&mut self) -> io::Result<()> {
        let numbers: Vec<u64> = self.inner.logs.iter().map(|log| log.number).collect();
        self.inner
            .saved_blocks
            .retain(|number, _| numbers.contains(number));

        let prefix = format!("{}.{UNDO}-", self.files.id.name);
        for entry in atomic_file::entries(self.files.replica.dir())? {
            let name = entry.file_name();
            if let Some(rest) = name.to_string_lossy().strip_prefix(&prefix)
                && !numbers
                    .iter()
                    .any(|number| rest.starts_with(&format!("{number}-")))
            {
                atomic_file::ignore_not_found(fs::remove_file(entry.path()))?;
            }
        }
        Ok(())
    }
}
