//! Reads, verifies and decrypts one log segment. This changes nothing, and does not depend on other
//! segments.

use super::RecoveryError;
use crate::crypt::{CryptError, EncryptionKeys, FileHeader, HEADER_LEN};
use crate::disk::{Disk, read_to_end};
use crate::wal_segment::{self, SegmentContents};

/// Segment as it was found on the disk.
pub(super) struct SegmentFile {
    /// Length of the file in bytes.
    pub(super) len: u64,
    pub(super) uses_retired_key: bool,
    pub(super) contents: SegmentContents,
}

/// Reads a segment. Returns `None` if `may_be_unused` is set and the creation of the segment was
/// interrupted.
pub(super) fn read(
    disk: &dyn Disk,
    keys: &EncryptionKeys,
    number: u64,
    may_be_unused: bool,
) -> Result<Option<SegmentFile>, RecoveryError> {
    let file = crate::wal::segment_name(number);
    let data = read_to_end(&mut *disk.open(&file)?)?;
    let len = data.len() as u64;

    let header = match FileHeader::decode(&data, &wal_segment::MAGIC, wal_segment::VERSION) {
        Ok(header) => header,
        // The header is synced before the first record is written. A segment without a valid header
        // and without data was never used.
        Err(CryptError::Header)
            if may_be_unused && data.iter().skip(HEADER_LEN).all(|byte| *byte == 0) =>
        {
            return Ok(None);
        }
        Err(source) => return Err(RecoveryError::Crypt { file, source }),
    };

    let cipher = keys.open(&header).map_err(|source| RecoveryError::Crypt {
        file: file.clone(),
        source,
    })?;
    let contents =
        wal_segment::scan(data, &cipher).map_err(|source| RecoveryError::Log { file, source })?;
    Ok(Some(SegmentFile {
        len,
        uses_retired_key: header.key_id != keys.active_id(),
        contents,
    }))
}
