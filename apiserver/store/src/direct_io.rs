//! Append-only file with direct I/O, for the write-ahead log: many small appends into reserved
//! space, each followed by a sync.
//!
//! A synchronous direct write into blocks that already have data changes no metadata. So it needs
//! no journal write, and no kernel thread. Therefore the reserved space is filled with zeros in
//! advance, one piece at a time. If a sync ends in the middle of a block, the next sync writes this
//! block again, as the page cache would.

use std::fs::{File, OpenOptions};
use std::io::{self, IoSlice};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use rustix::fs::OFlags;
use rustix::io::{Errno, ReadWriteFlags, pwritev2};

/// Alignment of direct writes, in the file and in memory. No disk has larger blocks.
pub(crate) const BLOCK: usize = 4096;
/// Bytes to fill with zeros at a time. This takes about half a millisecond.
const ZERO_FILL_BYTES: u64 = 256 << 10;
/// Larger buffers are freed after a sync.
const MAX_IDLE_BUFFER_BYTES: usize = 1 << 20;

static ZERO_BLOCK: AlignedBlock = AlignedBlock([0; BLOCK]);

#[repr(C, align(4096))]
struct AlignedBlock([u8; BLOCK]);

/// File that is written with direct I/O.
pub(crate) struct DirectFile {
    file: File,
    /// Size of the file, a multiple of the block size.
    capacity: u64,
    /// End of the part that has been written, with data or zeros.
    filled: u64,
    /// File offset of the start of `buffer`: the next block to write.
    buffer_offset: u64,
    buffer: AlignedBuffer,
    /// Whether all of `buffer` is durable.
    is_synced: bool,
}

/// Memory buffer that is aligned to the block size.
#[derive(Default)]
struct AlignedBuffer {
    memory: Vec<u8>,
    /// Offset of the first aligned byte in `memory`, where the data starts.
    start: usize,
    len: usize,
}

// === impl DirectFile ===

impl DirectFile {
    /// Opens a file of `capacity` bytes, a multiple of the block size. The space is reserved, and
    /// filled with zeros up to `filled`. Returns `None` if the file system does not support direct
    /// I/O.
    pub(crate) fn open(path: &Path, capacity: u64, filled: u64) -> io::Result<Option<Self>> {
        let opened = OpenOptions::new()
            .write(true)
            .custom_flags(OFlags::DIRECT.bits() as i32)
            .open(path);
        let direct = match opened {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => return Ok(None),
            file => file?,
        };

        // Some file systems only reject the first write.
        match write_zeros(&direct, BLOCK, 0) {
            Err(Errno::INVAL) => return Ok(None),
            written => written?,
        }

        let filled = filled.max(BLOCK as u64);
        Ok(Some(Self {
            file: direct,
            capacity,
            filled,
            buffer_offset: 0,
            buffer: AlignedBuffer::default(),
            is_synced: true,
        }))
    }

    /// Appends data to the buffer. [`Self::sync`] writes it.
    pub(crate) fn append(&mut self, data: &[u8]) {
        self.buffer.extend(data);
        if !data.is_empty() {
            self.is_synced = false;
        }
    }

    /// Writes the buffered data durably.
    pub(crate) fn sync(&mut self) -> io::Result<()> {
        if self.is_synced {
            return Ok(());
        }

        let end = self.buffer_offset + self.buffer.padded_blocks().len() as u64;
        if end > self.filled {
            self.zero_fill_after(end)?;
        }

        let blocks = IoSlice::new(self.buffer.padded_blocks());
        write_all(
            &self.file,
            &mut [blocks],
            self.buffer_offset,
            ReadWriteFlags::DSYNC,
        )?;
        self.buffer_offset += self.buffer.remove_full_blocks() as u64;
        self.is_synced = true;
        Ok(())
    }

    /// Fills the next piece of reserved space after `from` with zeros. The caller writes everything
    /// before `from`.
    fn zero_fill_after(&mut self, from: u64) -> Result<(), Errno> {
        let end = (from + ZERO_FILL_BYTES).min(self.capacity);
        let start = from.max(self.filled);
        if start < end {
            write_zeros(&self.file, (end - start) as usize, start)?;
        }
        self.filled = self.filled.max(end).max(from);
        Ok(())
    }
}

/// Writes `len` zeros, rounded up to whole blocks. All come from one block, so that no memory has
/// to be cleared.
fn write_zeros(file: &File, len: usize, offset: u64) -> Result<(), Errno> {
    let mut blocks = vec![IoSlice::new(&ZERO_BLOCK.0); len.div_ceil(BLOCK)];
    write_all(file, &mut blocks, offset, ReadWriteFlags::empty())
}

fn write_all(
    file: &File,
    mut data: &mut [IoSlice<'_>],
    mut offset: u64,
    flags: ReadWriteFlags,
) -> Result<(), Errno> {
    while !data.is_empty() {
        match pwritev2(file, data, offset, flags) {
            Ok(0) => return Err(Errno::IO),
            Ok(written) => {
                IoSlice::advance_slices(&mut data, written);
                offset += written as u64;
            }
            Err(Errno::INTR) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

// === impl AlignedBuffer ===

impl AlignedBuffer {
    fn extend(&mut self, data: &[u8]) {
        self.reserve(data.len());
        let end = self.start + self.len;
        self.memory[end..end + data.len()].copy_from_slice(data);
        self.len += data.len();
    }

    /// Ensures capacity for `additional` bytes, up to the end of the last block.
    fn reserve(&mut self, additional: usize) {
        let needed = (self.len + additional).next_multiple_of(BLOCK);
        if self.start + needed <= self.memory.len() {
            return;
        }

        // Grow by half, so that small appends do not move the data each time.
        let memory = vec![0; needed + needed / 2 + BLOCK];
        let start = memory.as_ptr().align_offset(BLOCK);
        let old_memory = std::mem::replace(&mut self.memory, memory);
        let old_start = self.start;
        self.memory[start..start + self.len]
            .copy_from_slice(&old_memory[old_start..old_start + self.len]);
        self.start = start;
    }

    /// Returns all blocks, the last one padded with zeros.
    fn padded_blocks(&mut self) -> &[u8] {
        let end = self.start + self.len;
        let padded_len = self.len.next_multiple_of(BLOCK);
        self.memory[end..self.start + padded_len].fill(0);
        &self.memory[self.start..self.start + padded_len]
    }

    /// Removes the full blocks. Returns their size in bytes.
    fn remove_full_blocks(&mut self) -> usize {
        let full_len = self.len / BLOCK * BLOCK;
        let from = self.start + full_len;
        let tail_len = self.len - full_len;
        if self.memory.len() > MAX_IDLE_BUFFER_BYTES {
            let tail = self.memory[from..from + tail_len].to_vec();
            *self = Self::default();
            self.extend(&tail);
        } else {
            self.memory.copy_within(from..from + tail_len, self.start);
            self.len = tail_len;
        }
        full_len
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reserved(dir: &Path, capacity: u64) -> std::path::PathBuf {
        let path = dir.join("file");
        File::create(&path).unwrap().set_len(capacity).unwrap();
        path
    }

    #[test]
    #[ignore = "needs direct I/O"]
    fn synced_data_is_in_file_followed_by_zeros() {
        let dir = tempfile::tempdir().unwrap();
        let capacity = 3 << 20;
        let path = reserved(dir.path(), capacity);
        let mut file = DirectFile::open(&path, capacity, 0).unwrap().unwrap();
        let mut expected = Vec::new();
        let sizes = [
            64,
            400,
            1,
            4095,
            4096,
            4097,
            30_000,
            0,
            300_000,
            8,
            1 << 20,
            70_000,
            5,
        ];
        for (place, size) in sizes.into_iter().enumerate() {
            let data = vec![place as u8 + 1; size];
            file.append(&data);
            expected.extend_from_slice(&data);
            if place % 3 != 1 {
                file.sync().unwrap();
                let found = std::fs::read(&path).unwrap();
                assert_eq!(found.len() as u64, capacity);
                assert!(
                    found[..expected.len()] == expected[..],
                    "after {size} bytes at {place}"
                );
                assert!(
                    found[expected.len()..].iter().all(|byte| *byte == 0),
                    "after {size} bytes at {place}"
                );
            }
        }
    }

    #[test]
    #[ignore = "needs direct I/O"]
    fn zeros_are_written_in_advance_up_to_capacity() {
        let dir = tempfile::tempdir().unwrap();
        let capacity = ZERO_FILL_BYTES + ZERO_FILL_BYTES / 2;
        let path = reserved(dir.path(), capacity);
        let mut file = DirectFile::open(&path, capacity, 0).unwrap().unwrap();
        assert_eq!(file.filled, BLOCK as u64);
        file.append(&[1; BLOCK]);
        file.sync().unwrap();
        assert_eq!(file.filled, BLOCK as u64, "no zeros before they are needed");
        file.append(&[2]);
        file.sync().unwrap();
        assert_eq!(file.filled, ZERO_FILL_BYTES + 2 * BLOCK as u64);
        file.append(&vec![3; capacity as usize - BLOCK - 1]);
        file.sync().unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().len(), capacity);
    }
}
