//! Checksums of the blocks of a volume, in a sparse file.
//!
//! ```text
//! file  = length of the file, or 0: u64 | one entry for each block
//! entry = checksum: u32 | complement of the checksum: u32
//! ```
//!
//! A file that begins with its own length is *complete*: an entry that was never written stands for
//! a block of zeros. In any other file, the checksum of such a block is *unknown*. So is a checksum
//! whose entry is damaged.
//!
//! A checksum only decides between two copies that differ. A lost checksum therefore costs no data,
//! and the next full check stores it again.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::LazyLock;

use rustix::io::Errno;

use super::create;
use crate::loop_volume::changes::{BLOCK, Reader};

/// CRC-32 of a block, offset so that a block of zeros has [`ZEROS`].
pub(super) type Checksum = u32;

/// Checksum of a block of zeros.
pub(super) const ZEROS: Checksum = 0;
pub(super) static ZERO_BLOCK: [u8; BLOCK as usize] = [0; BLOCK as usize];
/// Maximum number of bytes whose checksums are handled at once.
pub(super) const WINDOW: u64 = 4 << 20;

const ENTRY_BYTES: usize = 8;
const UNKNOWN_ENTRY: u64 = u64::MAX;

/// File with checksums that is open for writing.
pub(super) struct ChecksumFile(File);

/// Adjacent blocks, as they are on a disk.
pub(super) struct Blocks {
    /// Content, with zeros in place of the unreadable blocks.
    pub data: Vec<u8>,
    /// Checksum of each block. `None` if the block is unreadable.
    pub checksums: Vec<Option<Checksum>>,
}

pub(super) fn of_block(block: &[u8]) -> Checksum {
    static CRC_OF_ZEROS: LazyLock<u32> = LazyLock::new(|| crc32fast::hash(&ZERO_BLOCK));
    crc32fast::hash(block) ^ *CRC_OF_ZEROS
}

pub(super) fn of_blocks(data: &[u8]) -> Vec<Option<Checksum>> {
    data.chunks(BLOCK as usize)
        .map(|block| Some(of_block(block)))
        .collect()
}

/// Returns the offsets of the blocks in a range.
pub(super) fn offsets(range: &Range<u64>) -> impl Iterator<Item = u64> + use<> {
    range.clone().step_by(BLOCK as usize)
}

/// Splits the blocks that overlap a range into ranges of at most [`WINDOW`] bytes.
pub(super) fn windows(range: &Range<u64>) -> impl Iterator<Item = Range<u64>> + use<> {
    let end = range.end.next_multiple_of(BLOCK);
    (range.start / BLOCK * BLOCK..end)
        .step_by(WINDOW as usize)
        .map(move |start| start..end.min(start + WINDOW))
}

/// Returns the stored checksums of the blocks in a range. `None` stands for an unknown checksum.
pub(super) fn stored(path: &Path, range: &Range<u64>) -> Vec<Option<Checksum>> {
    let mut checksums = match read_entries(path, range) {
        Ok(checksums) => checksums,
        Err(error) => {
            tracing::debug!(%error, ?path, "cannot read checksums; treating them as unknown");
            Vec::new()
        }
    };
    checksums.resize(block_count(range), None);
    checksums
}

/// Reads the entries of a range, as far as the file has them.
fn read_entries(path: &Path, range: &Range<u64>) -> io::Result<Vec<Option<Checksum>>> {
    let file = File::open(path)?;
    let is_complete = is_complete(&file)?;
    let start = position(range.start);
    let end = position(range.end).min(file.metadata()?.len());
    let mut bytes = vec![0; end.saturating_sub(start) as usize];
    file.read_exact_at(&mut bytes, start)?;

    let mut checksums = Vec::new();
    for entry in bytes.as_chunks::<ENTRY_BYTES>().0 {
        let entry = u64::from_le_bytes(*entry);
        let checksum = entry as Checksum;
        if entry == encode(checksum) || (entry == 0 && is_complete) {
            checksums.push(Some(checksum));
        } else {
            checksums.push(None);
        }
    }
    Ok(checksums)
}

fn encode(checksum: Checksum) -> u64 {
    u64::from(checksum) | (u64::from(!checksum) << 32)
}

fn block_count(range: &Range<u64>) -> usize {
    ((range.end - range.start) / BLOCK) as usize
}

/// Returns the position of the entry for the block at an offset of the volume.
fn position(offset: u64) -> u64 {
    (1 + offset.div_ceil(BLOCK)) * ENTRY_BYTES as u64
}

fn is_complete(file: &File) -> io::Result<bool> {
    let length = file.metadata()?.len();
    if length < position(0) {
        return Ok(false);
    }
    let mut header = [0; ENTRY_BYTES];
    file.read_exact_at(&mut header, 0)?;
    Ok(u64::from_le_bytes(header) == length)
}

/// Returns whether a read failed because of the disk, or because of the file system on the disk.
fn is_unreadable(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::IO | Errno::NODATA | Errno::ILSEQ | Errno::BADMSG | Errno::UCLEAN)
    )
}

// === impl ChecksumFile ===

impl ChecksumFile {
    /// Opens or creates the file, and adapts its length to a volume of `size` bytes.
    pub fn open(path: &Path, size: u64) -> io::Result<Self> {
        let file = create(path)?;
        let length = position(size);
        if file.metadata()?.len() != length {
            let header = if is_complete(&file)? { length } else { 0 };
            file.write_all_at(&header.to_le_bytes(), 0)?;
            file.set_len(length)?;
        }
        Ok(Self(file))
    }

    /// Stores the checksums of the blocks from an offset on.
    pub fn write(&self, offset: u64, checksums: &[Option<Checksum>]) -> io::Result<()> {
        let mut bytes = Vec::with_capacity(checksums.len() * ENTRY_BYTES);
        for checksum in checksums {
            bytes.extend_from_slice(&checksum.map_or(UNKNOWN_ENTRY, encode).to_le_bytes());
        }
        self.0.write_all_at(&bytes, position(offset))
    }

    /// Stores that the blocks in a range are zeros.
    pub fn write_zeros(&self, range: &Range<u64>) -> io::Result<()> {
        for window in windows(range) {
            self.write(window.start, &vec![Some(ZEROS); block_count(&window)])?;
        }
        Ok(())
    }

    /// Declares that every block with data has an entry.
    pub fn set_complete(&self) -> io::Result<()> {
        self.sync()?;
        if !is_complete(&self.0)? {
            self.0
                .write_all_at(&self.0.metadata()?.len().to_le_bytes(), 0)?;
            self.sync()?;
        }
        Ok(())
    }

    pub fn sync(&self) -> io::Result<()> {
        self.0.sync_data()
    }
}

// === impl Blocks ===

impl Blocks {
    /// Reads a range of blocks. A bad sector costs only its own block.
    pub fn read(reader: &mut Reader, range: &Range<u64>) -> io::Result<Self> {
        Self::read_with(&mut |range| Ok(reader.read(range)?.to_vec()), range)
    }

    fn read_with(
        read: &mut dyn FnMut(Range<u64>) -> io::Result<Vec<u8>>,
        range: &Range<u64>,
    ) -> io::Result<Self> {
        match read(range.clone()) {
            Ok(data) => Ok(Self {
                checksums: of_blocks(&data),
                data,
            }),
            Err(error) if !is_unreadable(&error) => Err(error),
            Err(error) if block_count(range) <= 1 => {
                tracing::warn!(%error, offset = range.start, "a block of a volume is unreadable");
                Ok(Self {
                    data: ZERO_BLOCK.to_vec(),
                    checksums: vec![None],
                })
            }
            // Find the unreadable blocks one by one.
            Err(_) => {
                let mut blocks = Self {
                    data: Vec::new(),
                    checksums: Vec::new(),
                };
                for offset in offsets(range) {
                    let block = Self::read_with(read, &(offset..offset + BLOCK))?;
                    blocks.data.extend(block.data);
                    blocks.checksums.extend(block.checksums);
                }
                Ok(blocks)
            }
        }
    }

    /// Returns the content of the block with this index.
    pub fn block(&self, index: usize) -> &[u8] {
        &self.data[index * BLOCK as usize..][..BLOCK as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_and_lost_entries_are_unknown() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("checksums");
        let all = || stored(&path, &(0..3 * BLOCK));
        let file = ChecksumFile::open(&path, 2 * BLOCK).unwrap();
        file.write(0, &[Some(7)]).unwrap();
        assert_eq!(all(), [Some(7), None, None]);

        file.set_complete().unwrap();
        ChecksumFile::open(&path, 3 * BLOCK).unwrap();
        assert_eq!(all(), [Some(7), Some(ZEROS), Some(ZEROS)]);

        file.0.write_all_at(&[6], position(0)).unwrap();
        file.0.set_len(position(BLOCK)).unwrap();
        ChecksumFile::open(&path, 3 * BLOCK).unwrap();
        assert_eq!(all(), [None; 3]);
    }

    #[test]
    fn bad_sector_costs_one_block() {
        let mut read = |range: Range<u64>| {
            if range.contains(&BLOCK) {
                return Err(io::Error::from(Errno::IO));
            }
            Ok(ZERO_BLOCK.to_vec())
        };
        let blocks = Blocks::read_with(&mut read, &(0..3 * BLOCK)).unwrap();
        assert_eq!(blocks.checksums, [Some(ZEROS), None, Some(ZEROS)]);
        assert_eq!(blocks.data.len() as u64, 3 * BLOCK);
    }
}
