//! Format of log segments: a header, then records. Each record has a checksum and a version, and is encrypted.
//!
//! ```text
//! segment = header (crypt::HEADER_LEN bytes), record*, zeros (reserved space) up to the end of the file
//! record  = magic u32 | body length u32 | CRC-32 u32 of all that follows | version u8 | 3 zeros | durable u64
//!           | body: encrypted data, tag | zeros up to a multiple of 8
//! ```
//!
//! The nonce of a record is its offset. A segment is never continued after a restart, so no nonce is used twice.
//! `durable` is the length of the segment that had been synced when the record was written. So an invalid record is
//! only a partial write if no later record says that it had been synced; otherwise the segment is corrupt.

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

/// Encodes and encrypts a record for this offset, and appends it to `out`. `durable` is the length of the segment
/// that has been synced.
pub fn encode_record(
    record: &WalRecord,
    cipher: &FileCipher,
    offset: u64,
    durable: u64,
    mut out: Vec<u8>,
) -> Result<Vec<u8>, CryptError> {
    let start = out.len();
    out.extend_from_slice(&RECORD_MAGIC.to_le_bytes());
    out.extend_from_slice(&[0; 8]);
    out.extend_from_slice(&[VERSION as u8, 0, 0, 0]);
    out.extend_from_slice(&durable.to_le_bytes());
    let mut out = encode(record, out);
    let body = start + RECORD_HEADER;
    let len = (out.len() - body + TAG_LEN) as u32;
    out[start + 4..start + 8].copy_from_slice(&len.to_le_bytes());
    let (head, text) = out.split_at_mut(body);
    let tag = cipher.seal(offset, &context(&head[start..]), text)?;
    out.extend_from_slice(&tag);
    let crc = crc32fast::hash(&out[start + CHECKED_FROM..]);
    out[start + 8..start + CHECKED_FROM].copy_from_slice(&crc.to_le_bytes());
    out.resize(start + (out.len() - start).next_multiple_of(ALIGN), 0);
    Ok(out)
}

/// Returns the maximum size of a record with this number of entries, whose data has `data` bytes in total.
pub fn max_record_size(data: usize, entries: usize) -> u64 {
    (data + entries * 48 + RECORD_HEADER + TAG_LEN + ALIGN + 64) as u64
}

/// Decodes a complete segment, including its header, which must have been checked before.
pub fn scan(mut data: Vec<u8>, cipher: &FileCipher) -> Result<SegmentContents, SegmentError> {
    let mut scanned = SegmentContents::default();
    let mut requests = Vec::new();
    let mut at = HEADER_LEN.min(data.len());
    while let ScannedRecord::Record { body, len, next } = parse_record(&data, at) {
        let offset = at as u64;
        let version = data[at + CHECKED_FROM];
        if u32::from(version) > VERSION {
            return Err(SegmentError::Version {
                offset,
                found: version,
            });
        }
        let context = context(&data[at..at + RECORD_HEADER]);
        let sealed = &mut data[body..body + len];
        let opened = cipher.open(offset, &context, sealed);
        let text = opened.map_err(|source| SegmentError::Crypt { offset, source })?;
        requests.push((offset, body..body + text));
        at = next;
    }
    scanned.end = at as u64;
    if let ScannedRecord::Bad { reason } = parse_record(&data, at) {
        if durable_offsets(&data, at).any(|durable| durable > at as u64) {
            return Err(SegmentError::Damaged {
                offset: at as u64,
                reason,
            });
        }
        scanned.torn = true;
    }
    let data = Bytes::from(data);
    for (offset, body) in requests {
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
        body: usize,
        len: usize,
        next: usize,
    },
}

fn parse_record(data: &[u8], at: usize) -> ScannedRecord {
    let rest = &data[at.min(data.len())..];
    let magic = le_u32(rest);
    if magic == 0 && rest.iter().all(|byte| *byte == 0) {
        return ScannedRecord::End;
    }
    if rest.len() < RECORD_HEADER || magic != RECORD_MAGIC {
        return ScannedRecord::Bad {
            reason: "invalid record header",
        };
    }
    let len = le_u32(&rest[4..8]) as usize;
    if len < TAG_LEN || len > rest.len() - RECORD_HEADER {
        return ScannedRecord::Bad {
            reason: "invalid record length",
        };
    }
    let end = RECORD_HEADER + len;
    if crc32fast::hash(&rest[CHECKED_FROM..end]) != le_u32(&rest[8..12]) {
        return ScannedRecord::Bad {
            reason: "checksum mismatch",
        };
    }
    let next = at + end.next_multiple_of(ALIGN);
    ScannedRecord::Record {
        body: at + RECORD_HEADER,
        len,
        next: next.min(data.len()),
    }
}

/// Returns the `durable` fields of all valid records after `at`.
fn durable_offsets(data: &[u8], at: usize) -> impl Iterator<Item = u64> {
    let mut next = at.next_multiple_of(ALIGN);
    if next == at {
        next += ALIGN;
    }
    (next..data.len())
        .step_by(ALIGN)
        .filter(|at| matches!(parse_header(data, *at), ScannedRecord::Record { .. }))
        .map(|at| le_u64(&data[at + 16..at + RECORD_HEADER]))
}

fn parse_header(data: &[u8], at: usize) -> ScannedRecord {
    match le_u32(&data[at..]) {
        RECORD_MAGIC => parse_record(data, at),
        _ => ScannedRecord::End,
    }
}

/// Returns the authenticated, unencrypted part of a record: the header without the checksum.
fn context(header: &[u8]) -> [u8; 20] {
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
    let count = input.count(5)?;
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
