//! On-disk structures of ext4 as bytes, and their checksums.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

/// Size of a block in bytes.
pub(super) const BLOCK_SIZE: usize = 4096;

/// Remainders of all bytes for the reversed Castagnoli polynomial.
static CRC32C_TABLE: [u32; 256] = {
    let mut table = [0; 256];
    let mut byte = 0;
    while byte < 256 {
        let mut crc = byte as u32;
        let mut bit = 0;
        while bit < 8 {
            crc = (crc >> 1) ^ ((crc & 1) * 0x82F6_3B78);
            bit += 1;
        }
        table[byte] = crc;
        byte += 1;
    }
    table
};

/// Structure with little-endian fields at fixed offsets, or a bitmap.
pub(super) struct Record(pub Vec<u8>);

/// CRC-32C without the final inversion.
#[derive(Clone, Copy)]
pub(super) struct Checksum(pub u32);

/// Returns the offset of a block in bytes.
pub(super) fn offset_of(block: u32) -> u64 {
    u64::from(block) * BLOCK_SIZE as u64
}

// === impl Record ===

impl Record {
    pub fn zeroed(size: usize) -> Self {
        Self(vec![0; size])
    }

    pub fn read(file: &File, offset: u64, size: usize) -> io::Result<Self> {
        let mut record = Self::zeroed(size);
        file.read_exact_at(&mut record.0, offset)?;
        Ok(record)
    }

    pub fn u32(&self, offset: usize) -> u32 {
        u32::from_le_bytes(std::array::from_fn(|index| self.0[offset + index]))
    }

    pub fn set(&mut self, offset: usize, bytes: &[u8]) {
        self.0[offset..offset + bytes.len()].copy_from_slice(bytes);
    }

    /// Stores the lower half of `value`.
    pub fn set_u16(&mut self, offset: usize, value: u32) {
        self.set(offset, &value.to_le_bytes()[..2]);
    }

    pub fn set_u32(&mut self, offset: usize, value: u32) {
        self.set(offset, &value.to_le_bytes());
    }

    /// Stores the halves of `value` in two fields.
    pub fn set_split(&mut self, low: usize, high: usize, value: u32) {
        self.set_u16(low, value);
        self.set_u16(high, value >> 16);
    }

    /// Sets or clears a range of bits. Bit 0 is the least significant bit of the first byte.
    pub fn set_bits(&mut self, bits: Range<u32>, value: bool) {
        for bit in bits {
            let byte = &mut self.0[bit as usize / 8];
            let mask = 1 << (bit % 8);
            if value {
                *byte |= mask;
            } else {
                *byte &= !mask;
            }
        }
    }
}

// === impl Checksum ===

impl Checksum {
    pub const START: Self = Self(u32::MAX);

    /// Returns the checksum after `bytes` were appended to the data that it covers.
    pub fn update(self, bytes: &[u8]) -> Self {
        let Self(mut crc) = self;
        for byte in bytes {
            crc = (crc >> 8) ^ CRC32C_TABLE[usize::from(crc as u8 ^ byte)];
        }
        Self(crc)
    }
}
