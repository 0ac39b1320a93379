//! Format of log segments: a header, then records. Each record has a checksum and a version, and is
//! encrypted.
//!
//! ```text
//! segment = header (crypt::HEADER_LEN bytes), record*, zeros (reserved space)
//! record  = magic u32 | body length u32 | CRC-32 u32 of all that follows | version u8 | 3 zeros
//!           | durable u64 | body: encrypted data, tag | zeros up to a multiple of 8
//! ```
//!
//! The nonce of a record is its offset. A segment is never continued after a restart, so no nonce
//! is used twice. `durable` is the length of the segment that had been synced when the record was
//! written. So an invalid record is only a partial write if no later record says that it had been
//! synced; otherwise the segment is corrupt.

use std::ops::Range;

use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType, HardState};

use crate::codec::{ByteReader, ByteWriter, DecodeError};
use crate::crypt::{CryptError, FileCipher, HEADER_LEN, TAG_LEN, le_u32, le_u64};

/// Magic number of log segments.
pub const MAGIC: [u8; 8] = *b"ORLOPLOG";
/// Format version of segments and records that this code writes.
pub const VERSION: u32 = 1;

const RECORD_MAGIC: u32 = 0x4c52_4f2e;
const RECORD_HEADER: usize = 24;
/// Offset in a record from which on the checksum covers it.
const CHECKED_FROM: usize = 12;
const ALIGN: usize = 8;

// Positions of fields in the header of a record.
const LENGTH_FIELD: Range<usize> = 4..8;
const CHECKSUM_FIELD: Range<usize> = 8..CHECKED_FROM;
const DURABLE_FIELD: Range<usize> = 16..RECORD_HEADER;

/// Minimum size of an encoded entry: one byte for each field.
const MIN_ENTRY_BYTES: usize = 5;
/// Upper bound for the size of an encoded entry without its data.
const MAX_ENTRY_OVERHEAD: usize = 48;
/// Upper bound for the size of the encoded hard state and number of entries.
const MAX_BODY_OVERHEAD: usize = 64;

/// Data of one append. It is written completely or not at all.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct WalRecord {
    /// Term, vote and commit index, if they changed.
    pub hard_state: Option<HardState>,
    /// New entries. They replace existing entries from the first index on.
    pub entries: Vec<Entry>,
}

/// Contents of a segment.
#[derive(Debug, Default)]
pub struct SegmentContents {
    /// Records in order.
    pub records: Vec<WalRecord>,
    /// End offset of the last valid record.
    pub end: u64,
    /// Whether a partial record follows that was never synced.
    pub torn: bool,
}

/// Errors of reading a segment.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SegmentError {
    /// A record is corrupt although it had been synced.
    #[error("corrupt WAL record at offset {offset}: {reason}")]
    Damaged {
        /// Offset of the record.
        offset: u64,
        /// Description of the error.
        reason: &'static str,
    },
    /// The record was written by a newer release.
    #[error("WAL record at offset {offset} has unsupported version {found}; use a newer orlop")]
    Version {
        /// Offset of the record.
        offset: u64,
        /// Version of the record.
        found: u8,
    },
    /// The record cannot be decrypted.
    #[error("cannot decrypt WAL record at offset {offset}: {source}")]
    Crypt {
        /// Offset of the record.
        offset: u64,
        /// Reason.
        source: CryptError,
    },
    /// The record cannot be decoded.
    #[error("cannot decode WAL record at offset {offset}: {source}")]
    Content {
        /// Offset of the record.
        offset: u64,
        /// Reason.
        source: DecodeError,
    },
}

/// Encodes and encrypts a record for this offset, and appends it to `out`. `durable` is the length
/// of the segment that has been synced.
///
/// # Errors
/// Returns an error if encryption fails.
pub fn encode_record(
    record: &WalRecord,
    cipher: &FileCipher,
    offset: u64,
    durable: u64,
    mut out: Vec<u8>,
) -> Result<Vec<u8>, CryptError> {
    // Write the header with zeros for the length and the checksum, which are not known yet.
    let start = out.len();
    out.extend_from_slice(&RECORD_MAGIC.to_le_bytes());
    out.extend_from_slice(&[0; 8]);
    out.extend_from_slice(&[VERSION as u8, 0, 0, 0]);
    out.extend_from_slice(&durable.to_le_bytes());

    let mut out = encode(record, out);
    let body = start + RECORD_HEADER;
    let len = (out.len() - body + TAG_LEN) as u32;
    out[start..][LENGTH_FIELD].copy_from_slice(&len.to_le_bytes());

    let (head, text) = out.split_at_mut(body);
    let tag = cipher.seal(offset, &authenticated_data(&head[start..]), text)?;
    out.extend_from_slice(&tag);

    let crc = crc32fast::hash(&out[start + CHECKED_FROM..]);
    out[start..][CHECKSUM_FIELD].copy_from_slice(&crc.to_le_bytes());
    out.resize(start + (out.len() - start).next_multiple_of(ALIGN), 0);
    Ok(out)
}

/// Returns the maximum size of a record with this number of entries, whose data has `data` bytes in
/// total.
pub fn max_record_size(data: usize, entries: usize) -> u64 {
    let body = data + entries * MAX_ENTRY_OVERHEAD + MAX_BODY_OVERHEAD;
    (RECORD_HEADER + body + TAG_LEN + ALIGN) as u64
}

/// Decodes a complete segment, including its header, which must have been checked before.
///
/// # Errors
/// Returns an error if a synced record is corrupt, or a record has a newer version or cannot be
/// decrypted or decoded.
pub fn scan(mut data: Vec<u8>, cipher: &FileCipher) -> Result<SegmentContents, SegmentError> {
    let mut scanned = SegmentContents::default();

    // Decrypt the records in place, up to the first invalid record.
    let mut plaintexts = Vec::new();
    let mut position = HEADER_LEN.min(data.len());
    while let ScannedRecord::Record { body, len, next } = parse_record(&data, position) {
        let offset = position as u64;
        let version = data[position + CHECKED_FROM];
        if u32::from(version) > VERSION {
            return Err(SegmentError::Version {
                offset,
                found: version,
            });
        }

        let context = authenticated_data(&data[position..position + RECORD_HEADER]);
        let sealed = &mut data[body..body + len];
        let opened = cipher.open(offset, &context, sealed);
        let text_len = opened.map_err(|source| SegmentError::Crypt { offset, source })?;
        plaintexts.push((offset, body..body + text_len));
        position = next;
    }
    scanned.end = position as u64;

    // An invalid record is a torn write, unless a later record shows that it had been synced.
    if let ScannedRecord::Bad { reason } = parse_record(&data, position) {
        if durable_offsets(&data, position).any(|durable| durable > position as u64) {
            return Err(SegmentError::Damaged {
                offset: position as u64,
                reason,
            });
        }
        scanned.torn = true;
    }

    // Decode last, so that the entries can be slices of the shared buffer.
    let data = Bytes::from(data);
    for (offset, body) in plaintexts {
        let record =
            decode(&data.slice(body)).map_err(|source| SegmentError::Content { offset, source })?;
        scanned.records.push(record);
    }
    Ok(scanned)
}

enum ScannedRecord {
    /// Only zeros follow.
    End,
    Bad {
        reason: &'static str,
    },
    Record {
        /// Offset of the encrypted body in the segment.
        body: usize,
        /// Length of the body, including its tag.
        len: usize,
        /// Offset of the next record.
        next: usize,
    },
}

fn parse_record(data: &[u8], position: usize) -> ScannedRecord {
    let rest = &data[position.min(data.len())..];
    let magic = le_u32(rest);
    if magic == 0 && rest.iter().all(|byte| *byte == 0) {
        return ScannedRecord::End;
    }
    if rest.len() < RECORD_HEADER || magic != RECORD_MAGIC {
        return ScannedRecord::Bad {
            reason: "invalid record header",
        };
    }

    let len = le_u32(&rest[LENGTH_FIELD]) as usize;
    if len < TAG_LEN || len > rest.len() - RECORD_HEADER {
        return ScannedRecord::Bad {
            reason: "invalid record length",
        };
    }
    let end = RECORD_HEADER + len;
    if crc32fast::hash(&rest[CHECKED_FROM..end]) != le_u32(&rest[CHECKSUM_FIELD]) {
        return ScannedRecord::Bad {
            reason: "checksum mismatch",
        };
    }

    let next = position + end.next_multiple_of(ALIGN);
    ScannedRecord::Record {
        body: position + RECORD_HEADER,
        len,
        next: next.min(data.len()),
    }
}

/// Returns the `durable` fields of all valid records after `position`.
fn durable_offsets(data: &[u8], position: usize) -> impl Iterator<Item = u64> {
    let first_candidate = (position + 1).next_multiple_of(ALIGN);
    (first_candidate..data.len())
        .step_by(ALIGN)
        .filter(|start| is_valid_record(data, *start))
        .map(|start| le_u64(&data[start..][DURABLE_FIELD]))
}

fn is_valid_record(data: &[u8], position: usize) -> bool {
    // Check the magic number first, because `parse_record` would scan all zeros that follow.
    le_u32(&data[position..]) == RECORD_MAGIC
        && matches!(parse_record(data, position), ScannedRecord::Record { .. })
}

/// Returns the authenticated, unencrypted part of a record: the header without the checksum.
fn authenticated_data(header: &[u8]) -> [u8; 20] {
    let mut context = [0; 20];
    context[..8].copy_from_slice(&header[..8]);
    context[8..].copy_from_slice(&header[CHECKED_FROM..RECORD_HEADER]);
    context
}

fn encode(record: &WalRecord, out: Vec<u8>) -> Vec<u8> {
    let mut out = ByteWriter::append_to(out);
    match &record.hard_state {
        None => out.u8(0),
        Some(state) => {
            out.u8(1);
            out.varint(state.term);
            out.varint(state.vote);
            out.varint(state.commit);
        }
    }

    out.varint(record.entries.len() as u64);
    for entry in &record.entries {
        out.u8(match entry.entry_type {
            EntryType::EntryNormal => 0,
            EntryType::EntryConfChange => 1,
            EntryType::EntryConfChangeV2 => 2,
        });
        out.varint(entry.term);
        out.varint(entry.index);
        out.bytes(&entry.context);
        out.bytes(&entry.data);
    }
    out.finish()
}

fn decode(text: &Bytes) -> Result<WalRecord, DecodeError> {
    let mut input = ByteReader::new(text);
    let hard_state = match input.u8()? {
        0 => None,
        1 => {
            let term = input.varint()?;
            let vote = input.varint()?;
            let commit = input.varint()?;
            let state = HardState {
                term,
                vote,
                commit,
                ..HardState::default()
            };
            Some(state)
        }
        other => return Err(DecodeError::Tag { found: other }),
    };

    let count = input.count(MIN_ENTRY_BYTES)?;
    let mut entries = Vec::with_capacity(count);
    for _ in 0..count {
        let entry_type = match input.u8()? {
            0 => EntryType::EntryNormal,
            1 => EntryType::EntryConfChange,
            2 => EntryType::EntryConfChangeV2,
            other => return Err(DecodeError::Tag { found: other }),
        };
        let term = input.varint()?;
        let index = input.varint()?;
        let context = input.bytes()?;
        let data = input.bytes()?;
        let entry = Entry {
            entry_type,
            term,
            index,
            context,
            data,
            ..Entry::default()
        };
        entries.push(entry);
    }

    input.end()?;
    Ok(WalRecord {
        hard_state,
        entries,
    })
}

#[cfg(test)]
mod tests;
