//! List of the log's segments with their lengths, in a file of its own. It shows at startup that a
//! segment is missing or truncated, which the remaining files cannot show.
//!
//! The manifest is replaced each time a segment is begun, after that segment is durable and before
//! its first record is written. So after a power failure, everything that it lists exists.

use bytes::Bytes;

use crate::codec::{ByteReader, ByteWriter, DecodeError};
use crate::crypt::le_u32;
use crate::disk::{Disk, DiskError, read_to_end};

/// File name.
pub const NAME: &str = "manifest";

const NEW_NAME: &str = "manifest.partial";
const MAGIC: &[u8; 8] = b"ORLOPMAN";
/// Length of the magic number and the CRC-32 of all that follows.
const HEADER_LEN: usize = 12;
const VERSION: u8 = 1;
/// Minimum size of an encoded [`SegmentEntry`]: one byte for each field.
const MIN_ENTRY_BYTES: usize = 3;

/// Entry of the manifest: one segment of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentEntry {
    /// Number of the segment.
    pub number: u64,
    /// Minimum length of the file in bytes.
    pub len: u64,
    /// Highest log index in the segment; `None` if it is still written.
    pub last_index: Option<u64>,
}

/// Replaces the manifest durably. All listed segments must be durable.
///
/// If the disk is full, the manifest is removed instead, and nothing is checked until the next
/// segment begins. An error would leave the new segment behind while the log continues in the
/// previous segment. Recovery would then mistake a partial record there for damage.
///
/// # Errors
/// Returns an error if the manifest can be neither replaced nor, on a full disk, removed.
pub fn write(disk: &dyn Disk, segments: &[SegmentEntry]) -> Result<(), DiskError> {
    match replace(disk, segments) {
        Err(DiskError::Full) => {}
        replaced => return replaced,
    }

    for name in [NEW_NAME, NAME] {
        match disk.remove(name) {
            Ok(()) | Err(DiskError::NotFound { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    disk.sync_dir()
}

fn replace(disk: &dyn Disk, segments: &[SegmentEntry]) -> Result<(), DiskError> {
    let mut out = ByteWriter::with_capacity(HEADER_LEN + 16 + segments.len() * 16);
    out.u8(VERSION);
    out.varint(segments.len() as u64);
    for segment in segments {
        out.varint(segment.number);
        out.varint(segment.len);
        out.optional(segment.last_index);
    }
    let body = out.finish();
    let data = [&MAGIC[..], &crc32fast::hash(&body).to_le_bytes(), &body].concat();

    let mut file = match disk.create(NEW_NAME, 0) {
        // Left over from a failed attempt.
        Err(DiskError::Exists { .. }) => {
            disk.remove(NEW_NAME)?;
            disk.create(NEW_NAME, 0)?
        }
        created => created?,
    };
    file.append(&data)?;
    file.sync()?;
    disk.rename(NEW_NAME, NAME)?;
    disk.sync_dir()
}

/// Reads the manifest. Returns `None` if there is no manifest, and `Some(Err(_))` if it is corrupt.
///
/// # Errors
/// Returns an error if the file cannot be read.
pub fn read(disk: &dyn Disk) -> Result<Option<Result<Vec<SegmentEntry>, DecodeError>>, DiskError> {
    match disk.open(NAME) {
        Ok(mut file) => {
            let data = Bytes::from(read_to_end(&mut *file)?);
            Ok(Some(decode(&data)))
        }
        Err(DiskError::NotFound { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

fn decode(data: &Bytes) -> Result<Vec<SegmentEntry>, DecodeError> {
    if data.len() < HEADER_LEN
        || !data.starts_with(MAGIC)
        || crc32fast::hash(&data[HEADER_LEN..]) != le_u32(&data[MAGIC.len()..])
    {
        return Err(DecodeError::Truncated);
    }

    let body = data.slice(HEADER_LEN..);
    let mut input = ByteReader::new(&body);
    let version = input.u8()?;
    if version != VERSION {
        return Err(DecodeError::Version {
            found: version.into(),
        });
    }

    let count = input.count(MIN_ENTRY_BYTES)?;
    let mut segments = Vec::with_capacity(count);
    for _ in 0..count {
        let number = input.varint()?;
        let len = input.varint()?;
        segments.push(SegmentEntry {
            number,
            len,
            last_index: input.optional()?,
        });
    }
    input.end()?;
    Ok(segments)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim_disk::SimDisk;

    #[test]
    fn manifest_is_replaced_and_verified() {
        let disk = SimDisk::new();
        assert_eq!(read(&disk), Ok(None));
        let closed = SegmentEntry {
            number: 7,
            len: 1000,
            last_index: Some(12),
        };
        let active = SegmentEntry {
            number: 8,
            len: 1 << 24,
            last_index: None,
        };
        for segments in [vec![closed], vec![closed, active]] {
            write(&disk, &segments).unwrap();
            assert_eq!(read(&disk), Ok(Some(Ok(segments))));
        }
        assert_eq!(disk.list().unwrap(), [NAME]);
        for bit in 0..disk.content(NAME).unwrap().len() as u64 * 8 {
            disk.flip_bit(NAME, bit);
            assert!(read(&disk).unwrap().unwrap().is_err(), "bit {bit}");
            disk.flip_bit(NAME, bit);
        }
    }
}
