//! Records the headers of each entry of an archive, to limit their size and to read extended attributes from them.
//!
//! The crate `tar` splits PAX records at newlines, so it loses binary values such as some file capabilities.

use std::cell::RefCell;
use std::io::{self, Read};

use super::invalid_entry;

/// Maximum size of the headers of one entry, with long names and PAX records. They are read into memory.
const MAX_HEADER_BYTES: usize = 1 << 20;

const BLOCK_BYTES: usize = 512;

/// Bytes that were read between two entries. `None` while the content of an entry is read.
pub type Recording = RefCell<Option<Vec<u8>>>;

/// Reader that adds what it reads to a recording, and fails if that gets too large.
pub struct RecordingReader<'a, R> {
    /// Uncompressed archive.
    pub inner: R,
    /// Where the headers are added.
    pub recording: &'a Recording,
}

impl<R: Read> Read for RecordingReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let n = self.inner.read(buffer)?;
        if let Some(headers) = self.recording.borrow_mut().as_mut() {
            if headers.len() + n > MAX_HEADER_BYTES {
                return Err(invalid_entry("the headers of an entry are too large"));
            }
            headers.extend_from_slice(&buffer[..n]);
        }
        Ok(n)
    }
}

/// Returns names and values of the extended attributes in a recording.
pub fn attributes(recorded: &[u8]) -> Vec<(&[u8], &[u8])> {
    let records = records(recorded).into_iter();
    records
        .filter_map(|(key, value)| Some((key.strip_prefix(b"SCHILY.xattr.")?, value)))
        .collect()
}

/// Returns keys and values of the PAX records in a recording, which starts with the padding of the previous entry.
pub fn records(recorded: &[u8]) -> Vec<(&[u8], &[u8])> {
    let mut records = pax_records(&recorded[recorded.len() % BLOCK_BYTES..]).unwrap_or_default();
    let mut pairs = Vec::new();
    while let Some((key, value, rest)) = split_record(records) {
        pairs.push((key, value));
        records = rest;
    }
    pairs
}

fn pax_records(mut blocks: &[u8]) -> Option<&[u8]> {
    loop {
        let (header, rest) = blocks.split_at_checked(BLOCK_BYTES)?;
        let header = tar::Header::from_byte_slice(header);
        let size = usize::try_from(header.entry_size().ok()?).ok()?;
        match header.entry_type() {
            tar::EntryType::XHeader => return rest.get(..size),
            tar::EntryType::GNULongName | tar::EntryType::GNULongLink => {
                blocks = rest.get(size.checked_next_multiple_of(BLOCK_BYTES)?..)?;
            }
            _ => return None,
        }
    }
}

/// Splits `LENGTH KEY=VALUE\n…` into key, value and the following records.
fn split_record(records: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let space = records.iter().position(|byte| *byte == b' ')?;
    let (record, rest) =
        records.split_at_checked(std::str::from_utf8(&records[..space]).ok()?.parse().ok()?)?;
    let record = record.get(space + 1..)?.strip_suffix(b"\n")?;
    let equals = record.iter().position(|byte| *byte == b'=')?;
    Some((&record[..equals], &record[equals + 1..], rest))
}
