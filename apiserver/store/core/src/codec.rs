//! Binary encoding of log, checkpoints and commands: little-endian integers, varints,
//! length-prefixed bytes.
//!
//! A *varint* is an unsigned LEB128 number: seven bits per byte, the least significant bits first.
//! The high bit of a byte is set if another byte follows. For example, 300 is `0xac 0x02`.

use bytes::Bytes;

/// Decoding errors.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The data is truncated.
    #[error("unexpected end of data")]
    Truncated,
    /// Data remains after the end.
    #[error("{left} bytes of trailing data")]
    Trailing {
        /// Number of remaining bytes.
        left: usize,
    },
    /// A number is out of range, for example a varint of more than 64 bits.
    #[error("a number is out of range")]
    Range,
    /// Unknown variant.
    #[error("unknown tag {found}")]
    Tag {
        /// The tag.
        found: u8,
    },
    /// Unsupported format version.
    #[error("unsupported format version {found}")]
    Version {
        /// Version of the data.
        found: u32,
    },
}

/// Encoder that appends values to a buffer.
#[derive(Debug, Default)]
pub struct ByteWriter {
    out: Vec<u8>,
}

/// Decoder. Byte strings are slices of the input, without a copy.
#[derive(Debug)]
pub struct ByteReader<'a> {
    data: &'a Bytes,
    position: usize,
}

// === impl ByteWriter ===

impl ByteWriter {
    /// Creates a writer with capacity for `capacity` bytes.
    pub fn with_capacity(capacity: usize) -> Self {
        Self {
            out: Vec::with_capacity(capacity),
        }
    }

    /// Creates a writer that appends to `out`.
    pub fn append_to(out: Vec<u8>) -> Self {
        Self { out }
    }

    /// Writes one byte.
    pub fn u8(&mut self, value: u8) {
        self.out.push(value);
    }

    /// Writes a varint.
    pub fn varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.out.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.out.push(value as u8);
    }

    /// Writes an optional varint.
    pub fn optional(&mut self, value: Option<u64>) {
        match value {
            None => self.u8(0),
            Some(value) => {
                self.u8(1);
                self.varint(value);
            }
        }
    }

    /// Writes length-prefixed bytes.
    pub fn bytes(&mut self, bytes: &[u8]) {
        self.varint(bytes.len() as u64);
        self.out.extend_from_slice(bytes);
    }

    /// Writes a length-prefixed list of varints.
    pub fn numbers(&mut self, numbers: &[u64]) {
        self.varint(numbers.len() as u64);
        for number in numbers {
            self.varint(*number);
        }
    }

    /// Returns the number of bytes written.
    pub fn len(&self) -> usize {
        self.out.len()
    }

    /// Returns whether nothing was written.
    pub fn is_empty(&self) -> bool {
        self.out.is_empty()
    }

    /// Returns the written bytes.
    pub fn finish(self) -> Vec<u8> {
        self.out
    }
}

// === impl ByteReader ===

impl<'a> ByteReader<'a> {
    /// Creates a reader at the start of `data`.
    pub fn new(data: &'a Bytes) -> Self {
        Self { data, position: 0 }
    }

    /// Reads one byte.
    ///
    /// # Errors
    /// Returns an error if no data remains.
    pub fn u8(&mut self) -> Result<u8, DecodeError> {
        let byte = *self.data.get(self.position).ok_or(DecodeError::Truncated)?;
        self.position += 1;
        Ok(byte)
    }

    /// Reads a varint.
    ///
    /// # Errors
    /// Returns an error if the data is truncated, or the number has more than 64 bits.
    pub fn varint(&mut self) -> Result<u64, DecodeError> {
        let mut value = 0u64;
        for shift in (0..64).step_by(7) {
            let byte = self.u8()?;
            let part = u64::from(byte & 0x7f);
            // The tenth byte has room for only one bit.
            if shift == 63 && part > 1 {
                return Err(DecodeError::Range);
            }
            value |= part << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(DecodeError::Range)
    }

    /// Reads an optional varint.
    ///
    /// # Errors
    /// Returns an error if the tag is neither 0 nor 1, or the varint is invalid.
    pub fn optional(&mut self) -> Result<Option<u64>, DecodeError> {
        match self.u8()? {
            0 => Ok(None),
            1 => Ok(Some(self.varint()?)),
            other => Err(DecodeError::Tag { found: other }),
        }
    }

    /// Reads the length of a list whose items take at least `min_size` bytes each. Rejects lengths
    /// that the remaining data cannot contain, so that corrupt data cannot cause a large
    /// allocation.
    ///
    /// # Errors
    /// Returns an error if the length is invalid, or too large for the remaining data.
    pub fn count(&mut self, min_size: usize) -> Result<usize, DecodeError> {
        let count = usize::try_from(self.varint()?).map_err(|_| DecodeError::Range)?;
        let min_bytes = count.checked_mul(min_size.max(1));
        if min_bytes.is_none_or(|bytes| bytes > self.left()) {
            return Err(DecodeError::Truncated);
        }
        Ok(count)
    }

    /// Reads length-prefixed bytes.
    ///
    /// # Errors
    /// Returns an error if the length is invalid, or the data is truncated.
    pub fn bytes(&mut self) -> Result<Bytes, DecodeError> {
        let count = self.count(1)?;
        let bytes = self.data.slice(self.position..self.position + count);
        self.position += count;
        Ok(bytes)
    }

    /// Reads a length-prefixed list of varints.
    ///
    /// # Errors
    /// Returns an error if a varint is invalid, or the data is truncated.
    pub fn numbers(&mut self) -> Result<Vec<u64>, DecodeError> {
        let count = self.count(1)?;
        (0..count).map(|_| self.varint()).collect()
    }

    /// Returns the number of remaining bytes.
    pub fn left(&self) -> usize {
        self.data.len() - self.position
    }

    /// Checks that all data was read.
    ///
    /// # Errors
    /// Returns an error if data remains.
    pub fn end(&self) -> Result<(), DecodeError> {
        match self.left() {
            0 => Ok(()),
            left => Err(DecodeError::Trailing { left }),
        }
    }
}
