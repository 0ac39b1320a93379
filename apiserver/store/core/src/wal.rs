//! Write-ahead log: segment files that are filled one after the other, and deleted when a
//! checkpoint covers them.
//!
//! Records are appended to the *active* segment. To *roll* the log means to close that segment and
//! start a new segment. The *hard state* is the term, vote and commit index of Raft. The first
//! record of each segment contains the hard state, so that older segments can be deleted.

use std::sync::Arc;

use raft::eraftpb::HardState;
use rand_chacha::ChaCha20Rng;

use crate::crypt::{CryptError, EncryptionKeys, FileCipher, HEADER_LEN};
use crate::disk::{Disk, DiskError, DiskFile};
use crate::manifest::{self, SegmentEntry};
use crate::wal_segment::{self, WalRecord};

/// Space that stays free in each segment for records that the cluster itself writes.
const RESERVED_BYTES: u64 = 64 << 10;

/// Complete segment. It is not written any more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClosedSegment {
    /// Number of the segment.
    pub number: u64,
    /// Highest log index in the segment; 0 if it has no entries.
    pub last_index: u64,
    /// Length of its data in bytes.
    pub len: u64,
}

/// Errors of writing the log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WalError {
    /// I/O error.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// Encryption error.
    #[error(transparent)]
    Crypt(#[from] CryptError),
}

/// Write-ahead log. The space of the active segment is reserved in advance, so a full disk is
/// detected before a write is accepted, not in the middle of it.
pub struct Wal {
    disk: Arc<dyn Disk>,
    keys: EncryptionKeys,
    rng: ChaCha20Rng,
    segment_bytes: u64,
    closed: Vec<ClosedSegment>,
    active: Option<ActiveSegment>,
    next_number: u64,
    hard_state: HardState,
    /// Buffer for encoding, which is reused to avoid an allocation per record.
    buffer: Vec<u8>,
}

struct ActiveSegment {
    file: Box<dyn DiskFile>,
    cipher: FileCipher,
    number: u64,
    last_index: u64,
    len: u64,
    /// Length that has been synced.
    durable: u64,
    capacity: u64,
    has_hard_state: bool,
}

// === impl ClosedSegment ===

impl ClosedSegment {
    /// Returns the file name.
    pub fn name(&self) -> String {
        segment_name(self.number)
    }

    /// Returns the entry of the manifest.
    pub(crate) fn entry(&self) -> SegmentEntry {
        SegmentEntry {
            number: self.number,
            len: self.len,
            last_index: Some(self.last_index),
        }
    }
}

/// Returns the file name of a segment.
pub fn segment_name(number: u64) -> String {
    format!("log-{number:016x}")
}

// === impl ActiveSegment ===

impl ActiveSegment {
    fn close(&self) -> ClosedSegment {
        ClosedSegment {
            number: self.number,
            last_index: self.last_index,
            len: self.len,
        }
    }

    /// Returns the entry of the manifest. The whole file is reserved before the first record is
    /// written.
    fn entry(&self) -> SegmentEntry {
        SegmentEntry {
            number: self.number,
            len: self.capacity,
            last_index: None,
        }
    }
}

// === impl Wal ===

impl Wal {
    /// Creates a log that continues after the `closed` segments. The first write creates a new
    /// segment.
    pub fn new(
        disk: Arc<dyn Disk>,
        keys: EncryptionKeys,
        rng: ChaCha20Rng,
        segment_bytes: u64,
        closed: Vec<ClosedSegment>,
        next_number: u64,
        hard_state: HardState,
    ) -> Self {
        Self {
            disk,
            keys,
            rng,
            segment_bytes,
            closed,
            active: None,
            next_number,
            hard_state,
            buffer: Vec::new(),
        }
    }

    /// Returns the number of segments.
    pub fn segments(&self) -> usize {
        self.closed.len() + usize::from(self.active.is_some())
    }

    /// Reserves space, so that appending `bytes` cannot fail because of a full disk.
    ///
    /// # Errors
    /// Returns an error if a new segment is needed but cannot be created, for example because the
    /// disk is full.
    pub fn reserve(&mut self, bytes: u64) -> Result<(), WalError> {
        let needed = bytes + RESERVED_BYTES;
        if self.has_room_for(needed) {
            return Ok(());
        }
        self.roll(needed)
    }

    fn has_room_for(&self, bytes: u64) -> bool {
        self.active
            .as_ref()
            .is_some_and(|active| active.len + bytes <= active.capacity)
    }

    /// Appends a record. It is durable after the next [`Self::sync`].
    ///
    /// # Errors
    /// Returns an error if the record cannot be encrypted or written.
    pub fn append(&mut self, record: &WalRecord) -> Result<(), WalError> {
        let data_bytes: usize = record
            .entries
            .iter()
            .map(|entry| entry.data.len() + entry.context.len())
            .sum();
        let max_bytes = wal_segment::max_record_size(data_bytes, record.entries.len());
        if !self.has_room_for(max_bytes) {
            self.roll(max_bytes + RESERVED_BYTES)?;
        }

        if let Some(state) = &record.hard_state {
            self.hard_state = state.clone();
        }
        // There is always an active segment here: either it had room, or `roll` has created it.
        let Some(active) = &mut self.active else {
            return Ok(());
        };

        let mut buffer = std::mem::take(&mut self.buffer);
        buffer.clear();
        // Each segment starts with the hard state.
        if !active.has_hard_state && record.hard_state.is_none() {
            let first = WalRecord {
                hard_state: Some(self.hard_state.clone()),
                entries: Vec::new(),
            };
            buffer = wal_segment::encode_record(
                &first,
                &active.cipher,
                active.len,
                active.durable,
                buffer,
            )?;
        }
        let offset = active.len + buffer.len() as u64;
        buffer =
            wal_segment::encode_record(record, &active.cipher, offset, active.durable, buffer)?;

        active.has_hard_state = true;
        active.file.append(&buffer)?;
        active.len += buffer.len() as u64;
        for entry in &record.entries {
            active.last_index = active.last_index.max(entry.index);
        }
        self.buffer = buffer;
        Ok(())
    }

    /// Sets the encryption keys for new segments.
    pub fn set_keys(&mut self, keys: EncryptionKeys) {
        self.keys = keys;
    }

    /// Makes all appended records durable.
    ///
    /// # Errors
    /// Returns an error if the sync fails. The records since the last sync may then be lost.
    pub fn sync(&mut self) -> Result<(), WalError> {
        if let Some(active) = &mut self.active
            && active.durable < active.len
        {
            active.file.sync()?;
            active.durable = active.len;
        }
        Ok(())
    }

    /// Starts a new segment with space for at least `needed` bytes.
    ///
    /// # Errors
    /// Returns an error if the disk is full or fails.
    pub fn roll(&mut self, needed: u64) -> Result<(), WalError> {
        self.sync()?;

        let number = self.next_number;
        let min_capacity = needed + HEADER_LEN as u64;
        let (header, cipher) = self.keys.create(
            wal_segment::MAGIC,
            wal_segment::VERSION,
            number,
            &mut self.rng,
        )?;
        let name = segment_name(number);
        let (mut file, capacity) = self.create(&name, min_capacity)?;

        // Sync the header before the first record is written: recovery treats a segment without a
        // valid header and without data as unused.
        file.append(&header.encode())?;
        file.sync()?;
        self.disk.sync_dir()?;

        let len = HEADER_LEN as u64;
        let active = ActiveSegment {
            file,
            cipher,
            number,
            last_index: 0,
            len,
            durable: len,
            capacity,
            has_hard_state: false,
        };

        // List the new segment in the manifest before it receives a record.
        let previous = self.active.as_ref().map(ActiveSegment::close);
        let mut entries: Vec<_> = self.closed.iter().map(ClosedSegment::entry).collect();
        if let Some(previous) = &previous {
            entries.push(previous.entry());
        }
        entries.push(active.entry());
        manifest::write(&*self.disk, &entries)?;

        self.next_number += 1;
        self.active = Some(active);
        if let Some(previous) = previous {
            // Release the unused reserved space. It reads as zeros either way.
            self.disk.truncate(&previous.name(), previous.len)?;
            self.closed.push(previous);
        }
        Ok(())
    }

    /// Creates a segment file of the normal size, or only as large as needed if the disk is nearly
    /// full.
    fn create(&self, name: &str, min_capacity: u64) -> Result<(Box<dyn DiskFile>, u64), DiskError> {
        let normal_capacity = self.segment_bytes.max(min_capacity);
        match self.disk.create(name, normal_capacity) {
            Ok(file) => return Ok((file, normal_capacity)),
            Err(DiskError::Full) if min_capacity < normal_capacity => {}
            // Left over from a failed attempt. Nothing was written to it.
            Err(DiskError::Exists { .. }) => self.disk.remove(name)?,
            Err(error) => return Err(error),
        }
        Ok((self.disk.create(name, min_capacity)?, min_capacity))
    }

    /// Deletes all entries after a snapshot was installed. Only the hard state is kept.
    ///
    /// # Errors
    /// Returns an error if the hard state cannot be written, or a segment cannot be deleted.
    pub fn reset(&mut self) -> Result<(), WalError> {
        if self.active.is_some() {
            self.roll(RESERVED_BYTES)?;
        }
        let obsolete = std::mem::take(&mut self.closed);
        self.retire_segments(&obsolete)
    }

    /// Deletes segments, oldest first. Before that, writes the hard state to the active segment,
    /// because it may only be in the deleted segments.
    ///
    /// # Errors
    /// Returns an error if the hard state cannot be written, or a segment cannot be deleted.
    pub fn retire_segments(&mut self, obsolete: &[ClosedSegment]) -> Result<(), WalError> {
        if obsolete.is_empty() {
            return Ok(());
        }
        self.append(&WalRecord {
            hard_state: Some(self.hard_state.clone()),
            entries: Vec::new(),
        })?;
        self.sync()?;

        // Remove the segments from the manifest first. Otherwise recovery would report them as
        // missing, unless a checkpoint happens to cover them.
        let mut remaining: Vec<_> = self.closed.iter().map(ClosedSegment::entry).collect();
        if let Some(active) = &self.active {
            remaining.push(active.entry());
        }
        manifest::write(&*self.disk, &remaining)?;

        for segment in obsolete {
            match self.disk.remove(&segment.name()) {
                Ok(()) | Err(DiskError::NotFound { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(self.disk.sync_dir()?)
    }

    /// Removes the segments that a checkpoint at `index` covers from the list, and returns their
    /// file names. The caller may delete them, oldest first. Before that, writes the hard state to
    /// the active segment, because it may only be in the removed segments.
    ///
    /// # Errors
    /// Returns an error if the hard state cannot be written durably.
    pub fn purge_to(&mut self, index: u64) -> Result<Vec<String>, WalError> {
        let covered = self
            .closed
            .iter()
            .take_while(|segment| segment.last_index <= index)
            .count();
        if covered == 0 {
            return Ok(Vec::new());
        }

        if self
            .active
            .as_ref()
            .is_none_or(|active| !active.has_hard_state)
        {
            self.append(&WalRecord {
                hard_state: Some(self.hard_state.clone()),
                entries: Vec::new(),
            })?;
        }
        self.sync()?;

        let removed = self.closed.drain(..covered);
        Ok(removed.map(|segment| segment.name()).collect())
    }
}
