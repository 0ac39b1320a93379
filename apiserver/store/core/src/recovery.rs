//! Recovery at startup: reads checkpoint and log, repairs what a crash can cause, and reports an
//! error for any other damage.
//!
//! 1. Partial files are deleted, and the newest valid checkpoint is loaded.
//! 2. The [`manifest`] shows whether a log segment is missing or truncated.
//! 3. The segments are read in parallel, and joined in order. A partial record at the end of the
//!    newest segment is cut off, because it was never synced.
//! 4. [`decide`] checks that the log continues the checkpoint, and contains all committed entries.

mod segment_file;

use raft::eraftpb::{ConfState, Entry, HardState};
use rand::RngCore;

use crate::checkpoint::{self, CheckpointData, CheckpointError};
use crate::crypt::{CryptError, EncryptionKeys, FileHeader};
use crate::disk::{Disk, DiskError};
use crate::executor::{self, Executor, Sequential};
use crate::manifest::{self, SegmentEntry};
use crate::membership::{Member, Membership};
use crate::state::LogPosition;
use crate::wal::ClosedSegment;
use crate::wal_segment::{self, SegmentError};

use segment_file::SegmentFile;

/// Log position of the first checkpoint. The log of every cluster starts after it, so a joining
/// member always needs a snapshot first.
pub const INITIAL_POSITION: LogPosition = LogPosition { index: 1, term: 1 };

/// What to do if the end of the log is lost.
const LOST_END_ADVICE: &str = "Starting without it would lose acknowledged writes. Put the file \
     back, remove this member and join it again, or restore a backup. If there is neither, \
     `orlop member recover --force-new-cluster` continues with what is left";

/// How to initialize an empty disk. Ignored if the disk has data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Bootstrap {
    /// Creates a new cluster with this member as its only voter.
    NewCluster(Member),
    /// Joins a cluster: waits for a snapshot from the leader.
    Join(Member),
}

/// State from which a member continues.
#[derive(Debug)]
pub struct RecoveredState {
    /// Newest valid checkpoint.
    pub checkpoint: CheckpointData,
    /// Term, vote and commit index.
    pub hard_state: HardState,
    /// Log entries after the checkpoint.
    pub entries: Vec<Entry>,
    /// Log segments in use, oldest first.
    pub segments: Vec<ClosedSegment>,
    /// Obsolete segments. Delete them when a newer segment has the hard state durably.
    pub obsolete_segments: Vec<ClosedSegment>,
    /// Number of the next segment.
    pub next_segment: u64,
    /// Indexes of obsolete checkpoints.
    pub old_checkpoints: Vec<u64>,
    /// Whether a file is encrypted with a retired key.
    pub uses_retired_key: bool,
    /// Repairs, as messages for the log.
    pub notes: Vec<String>,
}

/// Recovery errors.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecoveryError {
    /// I/O error.
    #[error("I/O error: {0}")]
    Disk(#[from] DiskError),
    /// A file cannot be decrypted.
    #[error("{file}: {source}")]
    Crypt {
        /// File name.
        file: String,
        /// Reason.
        source: CryptError,
    },
    /// A log segment is corrupt, and not only at its end.
    #[error(
        "{file}: {source}. Starting with this log could lose acknowledged writes: \
         remove the member and join it again, or restore a backup"
    )]
    Log {
        /// File name.
        file: String,
        /// Description of the error.
        source: SegmentError,
    },
    /// A log segment was deleted.
    #[error("{file} is missing. {how}", how = LOST_END_ADVICE)]
    Missing {
        /// File name.
        file: String,
    },
    /// A log segment is shorter than it was.
    #[error("{file} was truncated from {expected} to {len} bytes. {how}", how = LOST_END_ADVICE)]
    Truncated {
        /// File name.
        file: String,
        /// Length of the file.
        len: u64,
        /// Minimum length according to the manifest.
        expected: u64,
    },
    /// No checkpoint is valid.
    #[error("{file}: {source}, and there is no older checkpoint; restore a backup")]
    Checkpoint {
        /// File name of the newest checkpoint.
        file: String,
        /// Description of the damage.
        source: CheckpointError,
    },
    /// There are log segments, but no checkpoint.
    #[error("there is a log, but no checkpoint: a file was deleted; restore a backup")]
    NoCheckpoint,
    /// Log entries are missing.
    #[error(
        "log entries {from} to {to} are missing; remove the member and join it again, or restore a \
         backup"
    )]
    Gap {
        /// First missing log index.
        from: u64,
        /// Last missing log index.
        to: u64,
    },
    /// Committed log entries are missing at the end.
    #[error(
        "committed log entries are missing: the log ends at {last}, {committed} is committed. \
         {how}",
        how = LOST_END_ADVICE
    )]
    Short {
        /// Last log index.
        last: u64,
        /// Commit index.
        committed: u64,
    },
    /// Log and checkpoint have different terms for the same entry.
    #[error("log and checkpoint do not match: entry {index} has different terms")]
    Mismatch {
        /// Log index.
        index: u64,
    },
}

/// Properties of the log, for [`decide`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogSummary {
    /// First and last log index, if there are entries.
    pub span: Option<(u64, u64)>,
    /// Term of the entry at the checkpoint's index, if the log has it.
    pub term_at_checkpoint: Option<u64>,
    /// Whether the checkpoint is a snapshot from the leader. Then the log may contain entries that
    /// were never committed.
    pub received: bool,
    /// Last recorded commit index.
    pub committed: u64,
}

/// What to do with the log entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogDecision {
    /// Drop them: there are none after the checkpoint.
    DropLog,
    /// Apply the entries after the checkpoint.
    Replay,
}

/// Checks that checkpoint and log match, and decides what to do with the log entries.
///
/// # Errors
/// Returns an error if entries are missing after the checkpoint or before the commit index, or the
/// log contradicts a checkpoint that this member wrote.
pub fn decide(checkpoint: LogPosition, log: &LogSummary) -> Result<LogDecision, RecoveryError> {
    if let Some((first, last)) = log.span
        && last > checkpoint.index
        && first > checkpoint.index + 1
    {
        return Err(RecoveryError::Gap {
            from: checkpoint.index + 1,
            to: first - 1,
        });
    }

    if log
        .term_at_checkpoint
        .is_some_and(|term| term != checkpoint.term)
    {
        if log.received {
            return Ok(LogDecision::DropLog);
        }
        return Err(RecoveryError::Mismatch {
            index: checkpoint.index,
        });
    }

    let last = match log.span {
        Some((_, last)) => last.max(checkpoint.index),
        None => checkpoint.index,
    };
    if log.committed > last {
        return Err(RecoveryError::Short {
            last,
            committed: log.committed,
        });
    }
    if last > checkpoint.index {
        Ok(LogDecision::Replay)
    } else {
        Ok(LogDecision::DropLog)
    }
}

/// Recovers the state from the disk. An empty disk is initialized according to `start`.
///
/// # Errors
/// Returns an error if the disk fails, a file cannot be decrypted, or the files have damage that a
/// crash cannot explain.
pub fn recover(
    disk: &dyn Disk,
    keys: &EncryptionKeys,
    member: u64,
    start: &Bootstrap,
    rng: &mut impl RngCore,
    executor: &dyn Executor,
) -> Result<RecoveredState, RecoveryError> {
    let names = FileList::list(disk)?;
    for name in &names.partial {
        disk.remove(name)?;
    }

    if !names.checkpoints.is_empty() {
        return recover_from(disk, keys, &names, Purpose::Start, executor);
    }
    match start {
        Bootstrap::NewCluster(member_info) if names.segments.is_empty() && !names.has_manifest => {
            bootstrap(disk, keys, member, member_info, rng)?;
            recover_from(disk, keys, &FileList::list(disk)?, Purpose::Start, executor)
        }
        Bootstrap::NewCluster(_) => Err(RecoveryError::NoCheckpoint),
        Bootstrap::Join(_) => recover_uninitialized(disk, keys, &names),
    }
}

/// Reads the state for disaster recovery, without changing the disk. Accepts that the end of the
/// log is lost.
///
/// # Errors
/// Returns an error if the disk fails, no checkpoint can be used, or the log is corrupt or has a
/// gap.
pub fn salvage(disk: &dyn Disk, keys: &EncryptionKeys) -> Result<RecoveredState, RecoveryError> {
    recover_from(
        disk,
        keys,
        &FileList::list(disk)?,
        Purpose::Salvage,
        &Sequential,
    )
}

fn bootstrap(
    disk: &dyn Disk,
    keys: &EncryptionKeys,
    member: u64,
    member_info: &Member,
    rng: &mut impl RngCore,
) -> Result<(), RecoveryError> {
    let conf_state = ConfState {
        voters: vec![member],
        ..ConfState::default()
    };
    let mut members = Membership::default();
    members.set(member, member_info.clone());
    let checkpoint = CheckpointData {
        applied: INITIAL_POSITION,
        conf_state,
        members,
        ..CheckpointData::default()
    };

    checkpoint::write(disk, keys, rng, checkpoint)
        .map_err(|source| checkpoint_error(checkpoint::name(INITIAL_POSITION.index), source))?;
    Ok(())
}

/// Recovers a joining member that has not received a snapshot yet: its log has terms and votes, but
/// no entries.
fn recover_uninitialized(
    disk: &dyn Disk,
    keys: &EncryptionKeys,
    names: &FileList,
) -> Result<RecoveredState, RecoveryError> {
    let mut notes = Vec::new();
    let log = LogLoader::read(
        disk,
        keys,
        0,
        names,
        Purpose::Start,
        &Sequential,
        &mut notes,
    )?;
    // A commit index is only known after the first checkpoint.
    if !log.entries.is_empty() || log.hard_state.commit > 0 {
        return Err(RecoveryError::NoCheckpoint);
    }

    Ok(RecoveredState {
        next_segment: log.next_segment(names),
        checkpoint: CheckpointData::default(),
        hard_state: log.hard_state,
        entries: Vec::new(),
        segments: log.segments,
        obsolete_segments: Vec::new(),
        old_checkpoints: Vec::new(),
        uses_retired_key: false,
        notes,
    })
}

fn recover_from(
    disk: &dyn Disk,
    keys: &EncryptionKeys,
    names: &FileList,
    purpose: Purpose,
    executor: &dyn Executor,
) -> Result<RecoveredState, RecoveryError> {
    let mut notes = Vec::new();
    let newest = names.checkpoints.first().copied().unwrap_or_default();
    let (header, checkpoint) = load_newest(disk, keys, &names.checkpoints, executor, &mut notes)?;
    let index = checkpoint.applied.index;
    let mut log = LogLoader::read(disk, keys, index, names, purpose, executor, &mut notes)?;

    let log_summary = LogSummary {
        span: log.span(),
        term_at_checkpoint: log.term_at(index),
        received: checkpoint.from_leader,
        committed: match purpose {
            // Even a damaged checkpoint proves that its index was committed.
            Purpose::Start => log.hard_state.commit.max(newest),
            Purpose::Salvage => 0,
        },
    };
    let decision = decide(checkpoint.applied, &log_summary)?;
    let next_segment = log.next_segment(names);

    // The checkpoint can be newer than the last hard state in the log.
    let mut hard_state = log.hard_state;
    if hard_state.term < checkpoint.applied.term {
        hard_state.term = checkpoint.applied.term;
        hard_state.vote = 0;
    }
    hard_state.commit = hard_state.commit.max(index);

    // Keep the entries after the checkpoint, unless the whole log is obsolete.
    let first_new = log.entries.partition_point(|entry| entry.index <= index);
    let mut entries = log.entries.split_off(first_new);
    let has_other_term = log_summary
        .term_at_checkpoint
        .is_some_and(|term| term != checkpoint.applied.term);
    let ends_before_checkpoint = log_summary.span.is_some_and(|(_, last)| last < index);
    let mut obsolete_segments = Vec::new();
    if decision == LogDecision::DropLog && (ends_before_checkpoint || has_other_term) {
        let reason = if has_other_term {
            "does not match the checkpoint"
        } else {
            "ends before the checkpoint"
        };
        notes.push(format!(
            "discarded the log, which {reason} (checkpoint index {index})"
        ));
        obsolete_segments = std::mem::take(&mut log.segments);
        entries.clear();
    }

    // Checkpoints that are newer than the loaded checkpoint have failed to load.
    let (damaged, old_checkpoints): (Vec<_>, Vec<_>) = names
        .checkpoints
        .iter()
        .copied()
        .filter(|file_index| *file_index != index)
        .partition(|file_index| *file_index > index);
    if purpose == Purpose::Start && !damaged.is_empty() {
        // Delete damaged checkpoints first: a new checkpoint may get the same name.
        for file_index in &damaged {
            disk.remove(&checkpoint::name(*file_index))?;
        }
        disk.sync_dir()?;
    }

    Ok(RecoveredState {
        checkpoint,
        hard_state,
        entries,
        segments: log.segments,
        obsolete_segments,
        next_segment,
        old_checkpoints,
        uses_retired_key: log.uses_retired_key || header.key_id != keys.active_id(),
        notes,
    })
}

/// Loads the newest valid checkpoint. Missing keys and newer format versions are errors; they do
/// not cause a fallback to an older checkpoint.
fn load_newest(
    disk: &dyn Disk,
    keys: &EncryptionKeys,
    indexes: &[u64],
    executor: &dyn Executor,
    notes: &mut Vec<String>,
) -> Result<(FileHeader, CheckpointData), RecoveryError> {
    let mut first_error = None;
    for index in indexes {
        let file = checkpoint::name(*index);
        match checkpoint::read_with(&mut *disk.open(&file)?, keys, executor) {
            Ok(loaded) => return Ok(loaded),
            Err(CheckpointError::Disk(error)) => return Err(error.into()),
            Err(CheckpointError::Crypt(source)) if source != CryptError::Header => {
                return Err(RecoveryError::Crypt { file, source });
            }
            Err(source) => {
                notes.push(format!(
                    "{file}: {source}; falling back to the previous checkpoint"
                ));
                first_error.get_or_insert(checkpoint_error(file, source));
            }
        }
    }
    Err(first_error.unwrap_or(RecoveryError::NoCheckpoint))
}

fn checkpoint_error(file: String, source: CheckpointError) -> RecoveryError {
    match source {
        CheckpointError::Disk(error) => RecoveryError::Disk(error),
        source => RecoveryError::Checkpoint { file, source },
    }
}

// === FileList ===

/// Why the state is read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Purpose {
    /// The member continues: nothing may be lost, and the disk is repaired.
    #[default]
    Start,
    /// Disaster recovery: the disk is not changed.
    Salvage,
}

/// Files of a store by type.
#[derive(Debug, Default)]
struct FileList {
    /// Log indexes of the checkpoints, newest first.
    checkpoints: Vec<u64>,
    /// Numbers of the log segments, oldest first.
    segments: Vec<u64>,
    partial: Vec<String>,
    has_manifest: bool,
}

impl FileList {
    fn list(disk: &dyn Disk) -> Result<Self, DiskError> {
        let mut names = Self::default();
        for name in disk.list()? {
            let number = |prefix: &str| u64::from_str_radix(name.strip_prefix(prefix)?, 16).ok();
            if name.ends_with(".partial") {
                names.partial.push(name);
            } else if name == manifest::NAME {
                names.has_manifest = true;
            } else if let Some(index) = number("checkpoint-") {
                names.checkpoints.push(index);
            } else if let Some(segment) = number("log-") {
                names.segments.push(segment);
            }
        }

        names
            .checkpoints
            .sort_unstable_by(|left, right| right.cmp(left));
        names.segments.sort_unstable();
        Ok(names)
    }
}

// === LogLoader ===

/// Builds the log from its segments.
#[derive(Debug, Default)]
struct LogLoader {
    /// Index of the checkpoint.
    checkpoint: u64,
    entries: Vec<Entry>,
    hard_state: HardState,
    segments: Vec<ClosedSegment>,
    uses_retired_key: bool,
    purpose: Purpose,
    /// Segments that must exist.
    manifest: Vec<SegmentEntry>,
}

impl LogLoader {
    fn read(
        disk: &dyn Disk,
        keys: &EncryptionKeys,
        checkpoint: u64,
        names: &FileList,
        purpose: Purpose,
        executor: &dyn Executor,
        notes: &mut Vec<String>,
    ) -> Result<Self, RecoveryError> {
        let mut log = Self {
            checkpoint,
            purpose,
            ..Self::default()
        };
        if purpose == Purpose::Start {
            log.manifest = read_manifest(disk, names, notes)?;
            log.check_manifest(disk, names)?;
        }

        let is_newest = |number: &u64| names.segments.last() == Some(number);
        let files = executor::map(
            executor,
            names.segments.len(),
            names.segments.iter(),
            |number| {
                let is_listed = log.manifest.iter().any(|listed| listed.number == *number);
                // A segment is listed before its first record, so only the newest, unlisted segment
                // can be left over from an interrupted creation.
                let may_be_unused = is_newest(number) && !is_listed;
                segment_file::read(disk, keys, *number, may_be_unused)
            },
        );
        for (number, segment_file) in names.segments.iter().zip(files) {
            log.load(disk, *number, segment_file?, is_newest(number), notes)?;
        }
        Ok(log)
    }

    /// Returns the first and the last log index, or `None` if the log has no entries.
    fn span(&self) -> Option<(u64, u64)> {
        Some((self.entries.first()?.index, self.entries.last()?.index))
    }

    fn term_at(&self, index: u64) -> Option<u64> {
        let entry = self.entries.iter().find(|entry| entry.index == index)?;
        Some(entry.term)
    }

    /// Checks that no segment is missing or truncated. Segments that the checkpoint covers may have
    /// been deleted.
    fn check_manifest(&self, disk: &dyn Disk, names: &FileList) -> Result<(), RecoveryError> {
        for segment in &self.manifest {
            let file = crate::wal::segment_name(segment.number);
            if !names.segments.contains(&segment.number) {
                if segment
                    .last_index
                    .is_some_and(|last| last <= self.checkpoint)
                {
                    continue;
                }
                return Err(RecoveryError::Missing { file });
            }

            let len = disk.open(&file)?.len();
            if len < segment.len {
                return Err(RecoveryError::Truncated {
                    file,
                    len,
                    expected: segment.len,
                });
            }
        }
        Ok(())
    }

    /// Returns the number after the last segment. A segment that was deleted because its creation
    /// was interrupted leaves no gap.
    fn next_segment(&self, names: &FileList) -> u64 {
        let last = self
            .segments
            .last()
            .map(|segment| segment.number)
            .or(names.segments.last().copied());
        last.map_or(1, |last| last + 1)
    }

    /// Adds the next segment to the log. `segment_file` is `None` if the segment was never used.
    fn load(
        &mut self,
        disk: &dyn Disk,
        number: u64,
        segment_file: Option<SegmentFile>,
        is_newest: bool,
        notes: &mut Vec<String>,
    ) -> Result<(), RecoveryError> {
        let file = crate::wal::segment_name(number);
        let Some(SegmentFile {
            len,
            uses_retired_key,
            contents: scanned,
        }) = segment_file
        else {
            notes.push(format!("{file}: removed incomplete segment"));
            if self.purpose == Purpose::Start {
                disk.remove(&file)?;
                disk.sync_dir()?;
            }
            return Ok(());
        };

        self.uses_retired_key |= uses_retired_key;
        self.check_continuity(disk, number, first_entry_index(&scanned))?;
        if scanned.torn && !is_newest {
            let source = SegmentError::Damaged {
                offset: scanned.end,
                reason: "partial record, but later segments exist",
            };
            return Err(RecoveryError::Log { file, source });
        }
        if scanned.torn {
            notes.push(format!(
                "{file}: truncated partial record at offset {}",
                scanned.end
            ));
        }

        let indexes = scanned
            .records
            .iter()
            .flat_map(|record| &record.entries)
            .map(|entry| entry.index);
        let segment = ClosedSegment {
            number,
            last_index: indexes.max().unwrap_or(0),
            len: scanned.end,
        };
        if is_newest && self.purpose == Purpose::Start {
            self.close_newest(disk, &segment, len)?;
        }

        for record in scanned.records {
            if let Some(hard_state) = record.hard_state {
                self.hard_state = hard_state;
            }
            for entry in record.entries {
                self.push(entry)?;
            }
        }
        self.segments.push(segment);
        Ok(())
    }

    /// Removes everything after the last valid record of the newest segment, whose file has `len`
    /// bytes.
    fn close_newest(
        &self,
        disk: &dyn Disk,
        newest: &ClosedSegment,
        len: u64,
    ) -> Result<(), RecoveryError> {
        if len <= newest.len {
            // The process may have been killed before its last sync. Sync now, because the new
            // process relies on this data.
            return Ok(disk.sync(&newest.name())?);
        }

        // Update the manifest before truncating, because it must never list more data than exists.
        let segments: Vec<_> = self
            .segments
            .iter()
            .chain([newest])
            .map(ClosedSegment::entry)
            .collect();
        manifest::write(disk, &segments)?;
        Ok(disk.truncate(&newest.name(), newest.len)?)
    }

    /// Checks that a segment follows the previous segment. Gaps are allowed in the part that the
    /// checkpoint covers: its deletion was interrupted, and is completed here.
    fn check_continuity(
        &mut self,
        disk: &dyn Disk,
        number: u64,
        first_entry: u64,
    ) -> Result<(), RecoveryError> {
        if self
            .segments
            .last()
            .is_none_or(|previous| previous.number + 1 == number)
        {
            return Ok(());
        }

        let last = self.entries.last().map_or(0, |entry| entry.index);
        if last > self.checkpoint {
            return Err(RecoveryError::Gap {
                from: last + 1,
                to: first_entry.saturating_sub(1).max(last + 1),
            });
        }

        for segment in self.segments.drain(..) {
            if self.purpose == Purpose::Start {
                disk.remove(&segment.name())?;
            }
        }
        self.entries.clear();
        Ok(())
    }

    /// Appends an entry. It replaces entries of a former leader with the same or a higher index.
    fn push(&mut self, entry: Entry) -> Result<(), RecoveryError> {
        if let Some(last) = self.entries.last() {
            if entry.index > last.index + 1 {
                return Err(RecoveryError::Gap {
                    from: last.index + 1,
                    to: entry.index - 1,
                });
            }
            let kept_count = self
                .entries
                .partition_point(|previous| previous.index < entry.index);
            self.entries.truncate(kept_count);
        }
        self.entries.push(entry);
        Ok(())
    }
}

/// Returns the segments that must exist. The manifest is ignored if a newer segment exists, because
/// the process then exited before it could update the manifest.
fn read_manifest(
    disk: &dyn Disk,
    names: &FileList,
    notes: &mut Vec<String>,
) -> Result<Vec<SegmentEntry>, RecoveryError> {
    match manifest::read(disk)? {
        Some(Ok(listed)) => {
            let newest_listed = listed.iter().map(|segment| &segment.number).max();
            if names.segments.last() > newest_listed {
                return Ok(Vec::new());
            }
            Ok(listed)
        }
        Some(Err(error)) => {
            notes.push(format!(
                "{}: {error}; cannot check whether the log is complete",
                manifest::NAME
            ));
            Ok(Vec::new())
        }
        None => Ok(Vec::new()),
    }
}

fn first_entry_index(scanned: &wal_segment::SegmentContents) -> u64 {
    let mut entries = scanned.records.iter().flat_map(|record| &record.entries);
    entries.next().map_or(0, |entry| entry.index)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHECKPOINT: LogPosition = LogPosition { index: 10, term: 2 };

    fn log_summary(span: Option<(u64, u64)>, term: Option<u64>, committed: u64) -> LogSummary {
        LogSummary {
            span,
            term_at_checkpoint: term,
            received: false,
            committed,
        }
    }

    #[test]
    fn decide_covers_all_cases() {
        let gap = |from, to| Err(RecoveryError::Gap { from, to });
        for (log, expected) in [
            (log_summary(None, None, 10), Ok(LogDecision::DropLog)),
            (log_summary(Some((2, 9)), None, 9), Ok(LogDecision::DropLog)),
            (
                log_summary(Some((2, 10)), Some(2), 10),
                Ok(LogDecision::DropLog),
            ),
            (
                log_summary(Some((2, 11)), Some(2), 10),
                Ok(LogDecision::Replay),
            ),
            (
                log_summary(Some((11, 12)), None, 12),
                Ok(LogDecision::Replay),
            ),
            (log_summary(Some((12, 13)), None, 10), gap(11, 11)),
            (log_summary(Some((20, 30)), None, 10), gap(11, 19)),
            (
                log_summary(Some((2, 12)), Some(1), 10),
                Err(RecoveryError::Mismatch { index: 10 }),
            ),
            (
                log_summary(Some((2, 12)), Some(2), 13),
                Err(RecoveryError::Short {
                    last: 12,
                    committed: 13,
                }),
            ),
            (
                log_summary(None, None, 12),
                Err(RecoveryError::Short {
                    last: 10,
                    committed: 12,
                }),
            ),
        ] {
            assert_eq!(decide(CHECKPOINT, &log), expected, "{log:?}");
        }
        let received = LogSummary {
            received: true,
            ..log_summary(Some((2, 12)), Some(1), 10)
        };
        assert_eq!(decide(CHECKPOINT, &received), Ok(LogDecision::DropLog));
    }
}
