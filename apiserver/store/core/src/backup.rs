//! Backup files: the complete state at one revision, and metadata such as certificates and keys.
//! Encrypted with a separate key.
//!
//! ```text
//! backup = header | length u32 | encrypted metadata, tag | checkpoint (crate::checkpoint)
//! ```

use std::io::{Read, Seek, SeekFrom};

use rand::SeedableRng;
use rand_chacha::ChaCha20Rng;

use crate::checkpoint::{self, CheckpointData, CheckpointEncoder, CheckpointError};
use crate::crypt::{CryptError, EncryptionKey, EncryptionKeys, FileHeader, HEADER_LEN, TAG_LEN};
use crate::disk::{DiskError, DiskReader};

/// Newest format version of the state.
pub const FORMAT: u32 = checkpoint::VERSION;
/// Oldest format version of the state that can be written.
pub const OLDEST_FORMAT: u32 = checkpoint::MIN_VERSION;
/// Magic number of backup files.
const MAGIC: [u8; 8] = *b"ORLOPBAK";
/// Format version that this code writes.
const VERSION: u32 = 1;
/// Id of the only key in the file.
const KEY_ID: u64 = 1;
/// Maximum size of the metadata in bytes. It is small: certificates, keys and names.
const MAX_METADATA_BYTES: u32 = 1 << 20;

/// Encodes a backup file, one chunk at a time.
pub struct BackupEncoder {
    /// Header and encrypted metadata; `None` after they were returned as the first chunk.
    start: Option<Vec<u8>>,
    encoder: CheckpointEncoder,
}

/// Errors of writing or reading a backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// I/O error.
    #[error("cannot read the backup file")]
    Read(#[from] std::io::Error),
    /// The file is not a backup, or the key is wrong.
    #[error(transparent)]
    Crypt(#[from] CryptError),
    /// The state in the backup is corrupt.
    #[error("the backup is corrupt")]
    Damaged(#[source] CheckpointError),
    /// The file ends before the state.
    #[error("the backup is truncated")]
    Truncated,
}

// === impl BackupEncoder ===

impl BackupEncoder {
    /// Creates a backup of a state, encrypted with this key. `metadata` is any data that the caller
    /// needs to restore the cluster. `format` is the format version of the state; use [`FORMAT`],
    /// unless an older release must read the backup.
    ///
    /// # Errors
    /// Returns an error if encryption fails, or if this release cannot write the format version.
    pub fn new(
        checkpoint: CheckpointData,
        format: u32,
        metadata: &[u8],
        key: [u8; 32],
        seed: [u8; 32],
    ) -> Result<BackupEncoder, BackupError> {
        let keys = key_set(key);
        let mut rng = ChaCha20Rng::from_seed(seed);
        let (header, cipher) = keys.create(MAGIC, VERSION, 0, &mut rng)?;

        let mut encrypted = metadata.to_vec();
        let tag = cipher.seal(0, &MAGIC, &mut encrypted)?;
        encrypted.extend_from_slice(&tag);

        let mut start = header.encode().to_vec();
        let length = u32::try_from(encrypted.len()).unwrap_or(u32::MAX);
        start.extend_from_slice(&length.to_le_bytes());
        start.extend_from_slice(&encrypted);

        Ok(BackupEncoder {
            start: Some(start),
            encoder: CheckpointEncoder::with_version(checkpoint, format, &keys, &mut rng)?,
        })
    }

    /// Returns the next chunk, or `None` at the end.
    ///
    /// # Errors
    /// Returns an error if encryption fails.
    pub fn next_chunk(&mut self) -> Result<Option<Vec<u8>>, BackupError> {
        match self.start.take() {
            Some(start) => Ok(Some(start)),
            None => Ok(self.encoder.next_block()?),
        }
    }
}

/// Reads and verifies a backup. Returns its metadata and its state.
///
/// # Errors
/// Returns an error if the backup is corrupt, or the key is wrong.
pub fn read(
    mut file: impl Read + Seek + Send,
    key: [u8; 32],
) -> Result<(Vec<u8>, CheckpointData), BackupError> {
    let keys = key_set(key);
    let mut head = [0; HEADER_LEN];
    file.read_exact(&mut head)
        .map_err(|_| BackupError::Truncated)?;
    let cipher = keys.open(&FileHeader::decode(&head, &MAGIC, VERSION)?)?;

    let mut length = [0; 4];
    file.read_exact(&mut length)
        .map_err(|_| BackupError::Truncated)?;
    let length = u32::from_le_bytes(length);
    if length > MAX_METADATA_BYTES || (length as usize) < TAG_LEN {
        return Err(BackupError::Truncated);
    }

    let mut metadata = vec![0; length as usize];
    file.read_exact(&mut metadata)
        .map_err(|_| BackupError::Truncated)?;
    let plaintext_len = cipher.open(0, &MAGIC, &mut metadata)?;
    metadata.truncate(plaintext_len);

    let mut rest = FileTail::new(file)?;
    let (_, checkpoint) = checkpoint::read(&mut rest, &keys).map_err(BackupError::Damaged)?;
    Ok((metadata, checkpoint))
}

fn key_set(key: [u8; 32]) -> EncryptionKeys {
    EncryptionKeys::new(EncryptionKey::new(KEY_ID, key), Vec::new())
}

/// Reader for the rest of a file.
struct FileTail<F> {
    file: F,
    length: u64,
}

impl<F: Seek> FileTail<F> {
    fn new(mut file: F) -> std::io::Result<Self> {
        let position = file.stream_position()?;
        let end = file.seek(SeekFrom::End(0))?;
        file.seek(SeekFrom::Start(position))?;
        Ok(FileTail {
            file,
            length: end.saturating_sub(position),
        })
    }
}

impl<F: Read + Send> DiskReader for FileTail<F> {
    fn len(&self) -> u64 {
        self.length
    }

    fn read(&mut self, into: &mut [u8]) -> Result<usize, DiskError> {
        let failed = |error: std::io::Error| DiskError::Io {
            operation: "read",
            name: "the backup".to_owned(),
            reason: error.to_string(),
        };
        self.file.read(into).map_err(failed)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;
    use crate::Snapshot;

    fn encode(format: u32) -> Vec<u8> {
        let snapshot =
            Snapshot::for_tests((0..1000).map(|key| (format!("key-{key:04}"), "x".repeat(600))));
        let checkpoint = CheckpointData {
            snapshot,
            ..CheckpointData::default()
        };
        let mut backup =
            BackupEncoder::new(checkpoint, format, b"metadata", [7; 32], [1; 32]).expect("encoder");
        let mut bytes = Vec::new();
        while let Some(chunk) = backup.next_chunk().expect("chunk") {
            bytes.extend_from_slice(&chunk);
        }
        bytes
    }

    #[test]
    fn write_read_round_trip() {
        let (metadata, checkpoint) = read(Cursor::new(encode(FORMAT)), [7; 32]).expect("read");
        assert_eq!(metadata, b"metadata");
        assert_eq!(checkpoint.snapshot.len(), 1000);
    }

    #[test]
    fn backup_contains_no_plaintext() {
        let bytes = encode(FORMAT);
        for text in [b"key-0000", b"xxxxxxxx"] {
            assert!(!bytes.windows(text.len()).any(|window| window == text));
        }
    }

    #[test]
    fn unsupported_format_is_refused() {
        let unknown = BackupEncoder::new(
            CheckpointData::default(),
            OLDEST_FORMAT - 1,
            b"",
            [7; 32],
            [1; 32],
        );
        assert!(matches!(
            unknown,
            Err(BackupError::Crypt(
                CryptError::UnsupportedWriteVersion { .. }
            ))
        ));
    }

    #[test]
    fn detects_wrong_key_and_corruption() {
        let bytes = encode(FORMAT);
        assert!(matches!(
            read(Cursor::new(&bytes), [8; 32]),
            Err(BackupError::Crypt(CryptError::WrongKey { .. }))
        ));
        for at in (0..bytes.len()).step_by(bytes.len() / 97) {
            let mut damaged = bytes.clone();
            damaged[at] ^= 0x10;
            assert!(read(Cursor::new(damaged), [7; 32]).is_err(), "byte {at}");
        }
        for length in [
            0,
            10,
            HEADER_LEN,
            HEADER_LEN + 3,
            bytes.len() / 2,
            bytes.len() - 1,
        ] {
            assert!(
                read(Cursor::new(&bytes[..length]), [7; 32]).is_err(),
                "{length} bytes"
            );
        }
    }
}
