//! Checkpoint files: the complete state at one log index, in encrypted blocks, written and read as
//! a stream.
//!
//! ```text
//! checkpoint = header (crypt::HEADER_LEN bytes, number = applied index), block*
//! block      = length u32 | CRC-32 u32 of the encrypted chunk | encrypted chunk, tag
//! chunk      = 1, metadata   |   2, objects   |   2, objects, 3
//! ```
//!
//! The nonce of a block is its number. The last block has an end marker, so a truncated file is
//! detected. A snapshot for another member consists of the chunks without this encryption, and the
//! receiver encrypts them with its own key.

mod chunks;
mod reader;
mod receiver;

use std::collections::BTreeMap;

use raft::eraftpb::ConfState;
use rand::RngCore;

use crate::codec::DecodeError;
use crate::crypt::{CryptError, EncryptionKeys, FileCipher, FileHeader};
use crate::disk::{Disk, DiskError};
use crate::membership::Membership;
use crate::snapshot::Snapshot;
use crate::state::{ClientSession, LogPosition, StateMachine};

pub use chunks::ChunkEncoder;
pub use reader::{read, read_with, verify};
pub use receiver::{ReceivedSnapshot, SnapshotReceiver};

/// Magic number of checkpoint files.
pub const MAGIC: [u8; 8] = *b"ORLOPCKP";
/// Format version that this code writes.
pub const VERSION: u32 = 2;
/// Oldest format version that this code can read and write. A release that raises [`VERSION`] must
/// still write the previous version, for a downgrade.
pub const MIN_VERSION: u32 = 2;

/// A chunk ends when it has at least this size.
const CHUNK_BYTES: usize = 256 << 10;
/// Size of the length and the checksum at the start of each block.
const BLOCK_HEADER_LEN: usize = 8;
/// Bytes written between two syncs.
const SYNC_INTERVAL_BYTES: usize = 4 << 20;

/// Contents of a checkpoint: the state and the Raft membership at one log index. Cheap to create
/// and to clone.
#[derive(Clone, Debug, Default)]
pub struct CheckpointData {
    /// Last applied log entry.
    pub applied: LogPosition,
    /// Raft voters and learners.
    pub conf_state: ConfState,
    /// Recently applied commands by member, for deduplication.
    pub sessions: BTreeMap<u64, ClientSession>,
    /// Names and addresses of the members, and the ids of removed members.
    pub members: Membership,
    /// Whether the leader sent this checkpoint. Then the older log of this member may contain
    /// entries that were never committed.
    pub from_leader: bool,
    /// Live keys and values.
    pub snapshot: Snapshot,
}

/// Errors of reading or writing a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CheckpointError {
    /// I/O error.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// Decryption failed, or the file header is invalid.
    #[error(transparent)]
    Crypt(#[from] CryptError),
    /// The file is corrupt.
    #[error("block {block} is corrupt: {reason}")]
    Damaged {
        /// Number of the block.
        block: u64,
        /// Description of the error.
        reason: &'static str,
    },
    /// A block cannot be decoded.
    #[error("cannot decode block {block}: {source}")]
    Content {
        /// Number of the block.
        block: u64,
        /// Reason.
        source: DecodeError,
    },
}

/// Encodes a checkpoint file, one block at a time.
pub struct CheckpointEncoder {
    chunks: ChunkEncoder,
    encryptor: BlockEncryptor,
}

/// Encrypts chunks as the blocks of one file.
struct BlockEncryptor {
    cipher: FileCipher,
    header: FileHeader,
    /// Number of the next block.
    block: u64,
}

// === impl CheckpointData ===

impl CheckpointData {
    /// Returns the state machine with this state.
    pub fn into_state(self) -> StateMachine {
        StateMachine::restore(self.snapshot, self.applied, self.sessions, self.members)
    }
}

// === impl CheckpointEncoder ===

impl CheckpointEncoder {
    /// Creates an encoder that encrypts with the active key.
    ///
    /// # Errors
    /// Returns an error if the cipher cannot be initialized.
    pub fn new(
        checkpoint: CheckpointData,
        keys: &EncryptionKeys,
        rng: &mut impl RngCore,
    ) -> Result<Self, CryptError> {
        Self::with_version(checkpoint, VERSION, keys, rng)
    }

    /// Creates an encoder that writes this format version.
    ///
    /// # Errors
    /// Returns an error if this code cannot write the version.
    pub fn with_version(
        checkpoint: CheckpointData,
        version: u32,
        keys: &EncryptionKeys,
        rng: &mut impl RngCore,
    ) -> Result<Self, CryptError> {
        if !(MIN_VERSION..=VERSION).contains(&version) {
            return Err(CryptError::UnsupportedWriteVersion {
                version,
                oldest: MIN_VERSION,
                newest: VERSION,
            });
        }

        let encryptor = BlockEncryptor::new(checkpoint.applied.index, version, keys, rng)?;
        Ok(Self {
            chunks: ChunkEncoder::new(checkpoint),
            encryptor,
        })
    }

    /// Returns the next block, or `None` at the end.
    ///
    /// # Errors
    /// Returns an error if encryption fails.
    pub fn next_block(&mut self) -> Result<Option<Vec<u8>>, CryptError> {
        let start = self.encryptor.new_block_buffer();
        let chunk_offset = start.len();
        match self.chunks.next_chunk(start) {
            Some(block) => Ok(Some(self.encryptor.seal(block, chunk_offset)?)),
            None => Ok(None),
        }
    }
}

// === impl BlockEncryptor ===

impl BlockEncryptor {
    fn new(
        index: u64,
        version: u32,
        keys: &EncryptionKeys,
        rng: &mut impl RngCore,
    ) -> Result<Self, CryptError> {
        let (header, cipher) = keys.create(MAGIC, version, index, rng)?;
        Ok(Self {
            cipher,
            header,
            block: 0,
        })
    }

    /// Returns a buffer with the bytes before the next chunk: the file header, if this is the first
    /// block, and room for length and checksum.
    fn new_block_buffer(&self) -> Vec<u8> {
        let mut start = Vec::with_capacity(CHUNK_BYTES + 4096);
        if self.block == 0 {
            start.extend_from_slice(&self.header.encode());
        }
        start.extend_from_slice(&[0; BLOCK_HEADER_LEN]);
        start
    }

    /// Encrypts the chunk at `chunk_offset` in a buffer from [`Self::new_block_buffer`], and fills
    /// in the length and the checksum.
    fn seal(&mut self, mut block: Vec<u8>, chunk_offset: usize) -> Result<Vec<u8>, CryptError> {
        let tag = self
            .cipher
            .seal(self.block, &[], &mut block[chunk_offset..])?;
        block.extend_from_slice(&tag);
        self.block += 1;

        let len = (block.len() - chunk_offset) as u32;
        let crc = crc32fast::hash(&block[chunk_offset..]);
        let header = &mut block[chunk_offset - BLOCK_HEADER_LEN..chunk_offset];
        header[..4].copy_from_slice(&len.to_le_bytes());
        header[4..].copy_from_slice(&crc.to_le_bytes());
        Ok(block)
    }
}

/// Writes a checkpoint to a temporary file, syncs it, renames it and verifies it.
///
/// After success, the log entries and older checkpoints that it covers can be deleted.
///
/// # Errors
/// Returns an error if the file cannot be written, or does not pass the verification.
pub fn write(
    disk: &dyn Disk,
    keys: &EncryptionKeys,
    rng: &mut impl RngCore,
    checkpoint: CheckpointData,
) -> Result<LogPosition, CheckpointError> {
    let index = checkpoint.applied.index;
    let partial = partial_name(index);
    let name = name(index);
    if disk.list()?.contains(&partial) {
        disk.remove(&partial)?;
    }

    let mut encoder = CheckpointEncoder::new(checkpoint, keys, rng)?;
    if let Err(error) = write_blocks(disk, &partial, &mut encoder) {
        // Free the space. If this fails, the next start removes the file.
        let _ = disk.remove(&partial);
        return Err(error);
    }

    disk.rename(&partial, &name)?;
    disk.sync_dir()?;
    verify(&mut *disk.open(&name)?, keys)
}

fn write_blocks(
    disk: &dyn Disk,
    name: &str,
    encoder: &mut CheckpointEncoder,
) -> Result<(), CheckpointError> {
    let mut file = disk.create(name, 0)?;
    let mut unsynced = 0;
    while let Some(block) = encoder.next_block()? {
        file.append(&block)?;
        // Sync often, so that the syncs of the write-ahead log never wait behind a large sync.
        unsynced += block.len();
        if unsynced >= SYNC_INTERVAL_BYTES {
            file.sync()?;
            unsynced = 0;
        }
    }
    Ok(file.sync()?)
}

/// Returns the file name of the checkpoint at a log index.
pub fn name(index: u64) -> String {
    format!("checkpoint-{index:016x}")
}

/// Returns the name of the temporary file.
fn partial_name(index: u64) -> String {
    format!("{}.partial", name(index))
}

#[cfg(test)]
mod tests;
