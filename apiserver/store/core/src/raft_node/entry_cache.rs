//! The most recent part of the log, in memory, as storage for raft-rs.

use std::collections::VecDeque;

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use crate::state::LogPosition;

/// Estimated size of a log entry in addition to its data, in bytes.
pub(super) const ENTRY_OVERHEAD: usize = 64;

/// Log entries in memory, and the hard state and configuration of Raft.
///
/// The log on disk is only read at startup. A follower that needs older entries gets a snapshot.
#[derive(Debug)]
pub(super) struct EntryCache {
    entries: VecDeque<Entry>,
    bytes: usize,
    /// Position of the last entry that was dropped.
    last_dropped: LogPosition,
    /// Position of the applied state; `None` while entries are being applied.
    applied: Option<LogPosition>,
    pub(super) hard_state: HardState,
    pub(super) conf_state: ConfState,
}

// === impl EntryCache ===

impl EntryCache {
    pub(super) fn new(
        last_dropped: LogPosition,
        hard_state: HardState,
        conf_state: ConfState,
        entries: Vec<Entry>,
    ) -> Self {
        let bytes = entries.iter().map(size).sum();
        // A joining member has no state yet that it could send as a snapshot.
        let applied = if last_dropped.index > 0 {
            Some(last_dropped)
        } else {
            None
        };
        Self {
            entries: entries.into(),
            bytes,
            last_dropped,
            applied,
            hard_state,
            conf_state,
        }
    }

    /// Marks the state as changing: no snapshot can be sent.
    pub(super) fn begin_apply(&mut self) {
        self.applied = None;
    }

    /// Sets the position of the applied state.
    pub(super) fn end_apply(&mut self, applied: LogPosition) {
        self.applied = Some(applied);
    }

    /// Drops all entries after a snapshot was installed.
    pub(super) fn restore(&mut self, applied: LogPosition, conf_state: ConfState) {
        self.entries.clear();
        self.bytes = 0;
        self.last_dropped = applied;
        self.applied = Some(applied);
        self.conf_state = conf_state;
    }

    /// Appends entries. Existing entries from the first new index on are replaced.
    pub(super) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        let kept_count = self.offset(first.index).min(self.entries.len());
        for replaced in self.entries.drain(kept_count..) {
            self.bytes -= size(&replaced);
        }

        self.bytes += entries.iter().map(size).sum::<usize>();
        self.entries.extend(entries.iter().cloned());
    }

    /// Drops the oldest entries, up to and including `index`, while they use more than `max_bytes`.
    pub(super) fn trim(&mut self, index: u64, max_bytes: usize) {
        while self.bytes > max_bytes || max_bytes == 0 {
            let Some(entry) = self.entries.pop_front_if(|entry| entry.index <= index) else {
                break;
            };
            self.bytes -= size(&entry);
            self.last_dropped = LogPosition {
                index: entry.index,
                term: entry.term,
            };
        }
    }

    /// Returns the approximate size of the entries after `index`.
    pub(super) fn bytes_after(&self, index: u64) -> usize {
        let count = self.last().saturating_sub(index) as usize;
        // Multiply the average size of an entry, instead of visiting all entries.
        self.bytes / self.entries.len().max(1) * count
    }

    /// Returns the position in `entries` of the entry with this log index.
    fn offset(&self, index: u64) -> usize {
        index.saturating_sub(self.last_dropped.index + 1) as usize
    }

    fn last(&self) -> u64 {
        self.last_dropped.index + self.entries.len() as u64
    }
}

fn size(entry: &Entry) -> usize {
    entry.data.len() + entry.context.len() + ENTRY_OVERHEAD
}

impl Storage for EntryCache {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState {
            hard_state: self.hard_state.clone(),
            conf_state: self.conf_state.clone(),
        })
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.last_dropped.index {
            return Err(StorageError::Compacted.into());
        }
        if high > self.last() + 1 {
            return Err(StorageError::Unavailable.into());
        }

        let mut entries: Vec<Entry> = self
            .entries
            .range(self.offset(low)..self.offset(high))
            .cloned()
            .collect();
        raft::util::limit_size(&mut entries, max_size.into());
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.last_dropped.index {
            return Ok(self.last_dropped.term);
        }
        if index < self.last_dropped.index {
            return Err(StorageError::Compacted.into());
        }
        let entry = self.entries.get(self.offset(index));
        entry
            .map(|entry| entry.term)
            .ok_or_else(|| StorageError::Unavailable.into())
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.last_dropped.index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, _request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        // This returns only the metadata. The state is added when the message is sent.
        let Some(applied) = self.applied else {
            return Err(StorageError::SnapshotTemporarilyUnavailable.into());
        };

        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        metadata.index = applied.index;
        metadata.term = applied.term;
        metadata.set_conf_state(self.conf_state.clone());
        Ok(snapshot)
    }
}
