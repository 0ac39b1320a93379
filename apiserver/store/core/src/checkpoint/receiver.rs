//! Receives a snapshot from another member: writes its chunks to a checkpoint file, encrypted with
//! this member's key, and verifies the file.

use std::sync::Arc;

use bytes::Bytes;
use rand_chacha::ChaCha20Rng;

use super::reader::read_sharing;
use super::{
    BlockEncryptor, CheckpointData, CheckpointError, SYNC_INTERVAL_BYTES, VERSION, chunks,
};
use crate::crypt::{CryptError, EncryptionKeys};
use crate::disk::{Disk, DiskFile};
use crate::executor::Sequential;
use crate::snapshot::Snapshot;

/// Receiver for the chunks of one snapshot.
pub struct SnapshotReceiver {
    disk: Arc<dyn Disk>,
    keys: EncryptionKeys,
    rng: ChaCha20Rng,
    /// Current state of this member. Equal objects share its memory.
    current: Snapshot,
    /// File that is being written; `None` before the first chunk. It is deleted on drop.
    partial: Option<PartialCheckpoint>,
}

struct PartialCheckpoint {
    name: String,
    file: Box<dyn DiskFile>,
    encryptor: BlockEncryptor,
    /// Number of bytes written since the last sync.
    unsynced: usize,
}

/// Complete and verified snapshot on disk. It is renamed to a checkpoint when Raft installs it.
#[derive(Debug)]
pub struct ReceivedSnapshot {
    /// File name.
    pub file: String,
    /// Contents of the snapshot.
    pub checkpoint: Box<CheckpointData>,
}

// === impl SnapshotReceiver ===

impl SnapshotReceiver {
    /// Creates a receiver for chunks of this format version.
    ///
    /// # Errors
    /// Returns an error if `version` is not the format version of this release.
    pub fn new(
        disk: Arc<dyn Disk>,
        keys: EncryptionKeys,
        rng: ChaCha20Rng,
        current: Snapshot,
        version: u32,
    ) -> Result<Self, CheckpointError> {
        if version != VERSION {
            return Err(CryptError::Version {
                found: version,
                known: VERSION,
            }
            .into());
        }
        Ok(Self {
            disk,
            keys,
            rng,
            current,
            partial: None,
        })
    }

    /// Writes the next chunk.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written, or the first chunk is not valid metadata.
    pub fn push(&mut self, chunk: &Bytes) -> Result<(), CheckpointError> {
        if let Some(partial) = &mut self.partial {
            return partial.append(chunk);
        }

        // The first chunk holds the metadata, whose log index names the file.
        let (index, metadata) = chunks::mark_from_leader(chunk)
            .map_err(|source| CheckpointError::Content { block: 0, source })?;
        let name = format!("received-{index:016x}.partial");
        if self.disk.list()?.contains(&name) {
            self.disk.remove(&name)?;
        }
        let file = self.disk.create(&name, 0)?;
        let encryptor = BlockEncryptor::new(index, VERSION, &self.keys, &mut self.rng)?;
        let partial = self.partial.insert(PartialCheckpoint {
            name,
            file,
            encryptor,
            unsynced: 0,
        });
        partial.append(&metadata)
    }

    /// Syncs and verifies the snapshot.
    ///
    /// # Errors
    /// Returns an error if the snapshot is incomplete or corrupt, or the disk fails. The file is
    /// then deleted.
    pub fn finish(mut self) -> Result<ReceivedSnapshot, CheckpointError> {
        let Some(partial) = &mut self.partial else {
            return Err(CheckpointError::Damaged {
                block: 0,
                reason: "empty snapshot",
            });
        };

        partial.file.sync()?;
        let name = partial.name.clone();
        let mut reader = self.disk.open(&name)?;
        let (_, checkpoint) = read_sharing(&mut *reader, &self.keys, &self.current, &Sequential)?;

        // The file is complete, so `drop` must not delete it.
        self.partial = None;
        Ok(ReceivedSnapshot {
            file: name,
            checkpoint: Box::new(checkpoint),
        })
    }
}

impl Drop for SnapshotReceiver {
    fn drop(&mut self) {
        if let Some(partial) = self.partial.take() {
            // Delete the incomplete file. If this fails, the next start does it.
            let _ = self.disk.remove(&partial.name);
        }
    }
}

// === impl PartialCheckpoint ===

impl PartialCheckpoint {
    fn append(&mut self, chunk: &[u8]) -> Result<(), CheckpointError> {
        let mut block = self.encryptor.new_block_buffer();
        let chunk_offset = block.len();
        block.extend_from_slice(chunk);
        let block = self.encryptor.seal(block, chunk_offset)?;
        self.file.append(&block)?;

        // Sync often, so that the syncs of the write-ahead log never wait behind a large sync.
        self.unsynced += block.len();
        if self.unsynced >= SYNC_INTERVAL_BYTES {
            self.file.sync()?;
            self.unsynced = 0;
        }
        Ok(())
    }
}
