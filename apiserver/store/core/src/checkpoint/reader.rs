//! Reads and verifies checkpoint files. Blocks are read in order, and decrypted and decoded in
//! parallel.
//!
//! The unit of work is a *run*: consecutive blocks of about [`RUN_BYTES`] that one thread decodes.
//! If a file has several errors, the first error in the file is reported, whatever the timing of
//! the threads.

use bytes::Bytes;

use super::chunks::{self, CheckpointMeta};
use super::{BLOCK_HEADER_LEN, CheckpointData, CheckpointError, MAGIC, MIN_VERSION, VERSION};
use crate::codec::DecodeError;
use crate::crypt::{EncryptionKeys, FileCipher, FileHeader, HEADER_LEN, TAG_LEN, le_u32};
use crate::disk::{DiskReader, read_up_to};
use crate::executor::{self, Executor, Sequential};
use crate::packing::{MIN_STORE_BYTES, Packer};
use crate::snapshot::{KeyValue, Snapshot};
use crate::state::LogPosition;

/// Larger block lengths count as damage.
const MAX_BLOCK_BYTES: usize = 64 << 20;
/// A run of consecutive blocks, which one thread decodes, ends when it has at least this size.
pub(super) const RUN_BYTES: u64 = 4 << 20;

/// Reads the blocks of a file, without verifying them. Ends after the first error.
struct BlockReader<'a> {
    reader: &'a mut dyn DiskReader,
    next_number: u64,
    /// Size of the blocks so far.
    offset: u64,
    has_failed: bool,
}

/// Block as it is in the file.
struct EncryptedBlock {
    number: u64,
    checksum: u32,
    data: Vec<u8>,
}

/// Objects of a verified block.
struct DecodedBlock<T> {
    objects: Vec<T>,
    /// Sum of the objects' hashes.
    hash: u64,
    /// Size of the keys and values.
    data_bytes: u64,
    is_last: bool,
}

/// Contents of a verified file.
struct DecodedFile<T> {
    header: FileHeader,
    meta: CheckpointMeta,
    blocks: Vec<DecodedBlock<T>>,
}

/// Reads a checkpoint and verifies its object count and state hash.
///
/// # Errors
/// Returns an error if the file cannot be read or decrypted, is corrupt, or has an unsupported
/// version.
pub fn read(
    reader: &mut dyn DiskReader,
    keys: &EncryptionKeys,
) -> Result<(FileHeader, CheckpointData), CheckpointError> {
    read_with(reader, keys, &Sequential)
}

/// Reads a checkpoint like [`read`], on the threads of `executor`.
///
/// # Errors
/// Returns an error if the file cannot be read or decrypted, is corrupt, or has an unsupported
/// version.
pub fn read_with(
    reader: &mut dyn DiskReader,
    keys: &EncryptionKeys,
    executor: &dyn Executor,
) -> Result<(FileHeader, CheckpointData), CheckpointError> {
    read_sharing(reader, keys, &Snapshot::default(), executor)
}

/// Reads a checkpoint and shares the memory of all objects that `current` contains unchanged.
pub(super) fn read_sharing(
    reader: &mut dyn DiskReader,
    keys: &EncryptionKeys,
    current: &Snapshot,
    executor: &dyn Executor,
) -> Result<(FileHeader, CheckpointData), CheckpointError> {
    let converter_for_run = |offset: u64| {
        let mut packer = Packer::default();
        move |key: Bytes, entry: KeyValue| {
            let (key, mut entry) = current.reuse_if_equal(key, entry);
            // Small stores are not packed, and neither is the start of a large store.
            if offset >= MIN_STORE_BYTES {
                entry = packer.pack(entry);
            }
            (key, entry)
        }
    };

    let DecodedFile {
        header,
        meta,
        blocks,
    } = decode_file(reader, keys, executor, converter_for_run)?;

    let data_bytes = blocks.iter().map(|block| block.data_bytes).sum();
    let objects = blocks.into_iter().flat_map(|block| block.objects).collect();
    let data = meta.checkpoint;
    let snapshot = Snapshot {
        objects,
        data_bytes,
        ..data.snapshot
    };
    Ok((header, CheckpointData { snapshot, ..data }))
}

/// Verifies a checkpoint without loading it into memory. Returns its last applied log entry.
///
/// # Errors
/// Returns an error if the file cannot be read or decrypted, is corrupt, or has an unsupported
/// version.
pub fn verify(
    reader: &mut dyn DiskReader,
    keys: &EncryptionKeys,
) -> Result<LogPosition, CheckpointError> {
    let discard_object = |_: Bytes, _: KeyValue| ();
    let file = decode_file(reader, keys, &Sequential, |_offset| discard_object)?;
    Ok(file.meta.checkpoint.applied)
}

/// Decodes and verifies a file. `converter_for_run` receives the offset of each run of blocks, and
/// returns the function that converts the objects of that run, in key order.
fn decode_file<T: Send, F: FnMut(Bytes, KeyValue) -> T>(
    reader: &mut dyn DiskReader,
    keys: &EncryptionKeys,
    executor: &dyn Executor,
    converter_for_run: impl Fn(u64) -> F + Sync,
) -> Result<DecodedFile<T>, CheckpointError> {
    let mut head = [0; HEADER_LEN];
    let len = read_up_to(reader, &mut head)?;
    let header = FileHeader::decode(&head[..len], &MAGIC, VERSION)?;
    if header.version < MIN_VERSION {
        return Err(CheckpointError::Content {
            block: 0,
            source: DecodeError::Version {
                found: header.version,
            },
        });
    }

    let cipher = keys.open(&header)?;
    let max_threads = usize::try_from(reader.len().div_ceil(RUN_BYTES)).unwrap_or(usize::MAX);
    let mut file = BlockReader {
        reader,
        next_number: 0,
        offset: 0,
        has_failed: false,
    };

    // Block 0 holds the metadata, and all other blocks hold objects.
    let first_block = file.read_block()?.ok_or(truncated(0))?;
    let chunk = first_block.decrypt(&cipher)?;
    let meta = chunks::read_meta(&chunk)
        .map_err(|source| CheckpointError::Content { block: 0, source })?;

    let runs = std::iter::from_fn(|| file.next_run());
    let decoded = executor::map(executor, max_threads, runs, |(offset, run)| {
        let mut load = converter_for_run(offset);
        run.into_iter()
            .map(|block| block?.decode(&cipher, &mut load))
            .collect::<Vec<_>>()
    });

    let blocks = check_blocks(decoded.into_iter().flatten(), &meta)?;
    Ok(DecodedFile {
        header,
        meta,
        blocks,
    })
}

/// Checks that the blocks of objects are complete, and match the metadata. Returns the first error
/// in the file.
fn check_blocks<T>(
    mut decoded: impl Iterator<Item = Result<DecodedBlock<T>, CheckpointError>>,
    meta: &CheckpointMeta,
) -> Result<Vec<DecodedBlock<T>>, CheckpointError> {
    let mut blocks: Vec<DecodedBlock<T>> = Vec::new();
    while !blocks.last().is_some_and(|block| block.is_last) {
        let Some(block) = decoded.next() else {
            return Err(truncated(blocks.len() as u64 + 1));
        };
        blocks.push(block?);
    }

    let block = blocks.len() as u64;
    let damaged = |reason| Err(CheckpointError::Damaged { block, reason });
    let object_count: u64 = blocks.iter().map(|block| block.objects.len() as u64).sum();
    if object_count != meta.count {
        return damaged("object count mismatch");
    }
    let hashes = blocks.iter().map(|block| block.hash);
    if hashes.fold(0, u64::wrapping_add) != meta.checkpoint.snapshot.hash {
        return damaged("state hash mismatch");
    }

    match decoded.next() {
        None => Ok(blocks),
        Some(Err(error @ CheckpointError::Disk(_))) => Err(error),
        Some(_) => damaged("trailing data after the last block"),
    }
}

fn truncated(block: u64) -> CheckpointError {
    CheckpointError::Damaged {
        block,
        reason: "file is truncated",
    }
}

// === impl BlockReader ===

impl BlockReader<'_> {
    /// Returns the offset and the blocks of the next run, or `None` at the end.
    fn next_run(&mut self) -> Option<(u64, Vec<Result<EncryptedBlock, CheckpointError>>)> {
        let start = self.offset;
        let mut run = Vec::new();
        while !self.has_failed && self.offset - start < RUN_BYTES {
            let Some(block) = self.read_block().transpose() else {
                break;
            };
            self.has_failed = block.is_err();
            run.push(block);
        }

        if run.is_empty() {
            return None;
        }
        Some((start, run))
    }

    /// Returns the next block, or `None` if the file ends before its first byte.
    fn read_block(&mut self) -> Result<Option<EncryptedBlock>, CheckpointError> {
        let number = self.next_number;
        let mut head = [0; BLOCK_HEADER_LEN];
        match read_up_to(self.reader, &mut head)? {
            0 => return Ok(None),
            len if len < head.len() => return Err(truncated(number)),
            _ => {}
        }

        let len = le_u32(&head) as usize;
        if !(TAG_LEN..=MAX_BLOCK_BYTES).contains(&len) {
            return Err(CheckpointError::Damaged {
                block: number,
                reason: "invalid block length",
            });
        }

        let mut data = vec![0; len];
        if read_up_to(self.reader, &mut data)? < len {
            return Err(truncated(number));
        }

        self.next_number += 1;
        self.offset += len as u64;
        Ok(Some(EncryptedBlock {
            number,
            checksum: le_u32(&head[4..]),
            data,
        }))
    }
}

// === impl EncryptedBlock ===

impl EncryptedBlock {
    /// Verifies the checksum and the authentication tag, and returns the chunk.
    fn decrypt(self, cipher: &FileCipher) -> Result<Bytes, CheckpointError> {
        if crc32fast::hash(&self.data) != self.checksum {
            return Err(CheckpointError::Damaged {
                block: self.number,
                reason: "checksum mismatch",
            });
        }
        Ok(cipher.open_owned(self.number, &[], self.data)?)
    }

    fn decode<T>(
        self,
        cipher: &FileCipher,
        load: &mut impl FnMut(Bytes, KeyValue) -> T,
    ) -> Result<DecodedBlock<T>, CheckpointError> {
        let block = self.number;
        let mut objects = Vec::new();
        let mut hash = 0_u64;
        let mut data_bytes = 0;
        let mut add = |key: Bytes, entry: KeyValue| {
            hash = hash.wrapping_add(crate::hash::entry(&key, entry.mod_revision, &entry.value()));
            data_bytes += (key.len() + entry.value_len()) as u64;
            objects.push(load(key, entry));
        };

        let is_last = chunks::read_objects(&self.decrypt(cipher)?, &mut add)
            .map_err(|source| CheckpointError::Content { block, source })?;
        Ok(DecodedBlock {
            objects,
            hash,
            data_bytes,
            is_last,
        })
    }
}
