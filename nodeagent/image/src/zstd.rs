//! Reader for zstd data (RFC 8878) that is not trusted, and can consist of several frames.

use std::io::{self, BufRead, Read};

use zstd::stream::raw::{DParameter, Decoder, Operation};

/// First bytes of a zstd frame.
pub const MAGIC: &[u8] = &[0x28, 0xb5, 0x2f, 0xfd];

/// Maximum window size of a frame as a power of two: 128 MiB. The decoder keeps a window in memory.
const MAX_WINDOW_LOG: u32 = 27;

/// Maximum size of a frame header in bytes, with the magic number.
const MAX_HEADER_BYTES: usize = 18;

/// Decompresses all frames of a source, and skips skippable frames.
pub struct ZstdReader<R> {
    source: R,
    decoder: Decoder<'static>,
    /// Number of bytes of the current frame that the decoder has taken. 0 between frames.
    position: usize,
}

impl<R: BufRead> ZstdReader<R> {
    /// Creates a reader.
    pub fn new(source: R) -> io::Result<Self> {
        let mut decoder = Decoder::new()?;
        decoder.set_parameter(DParameter::WindowLogMax(MAX_WINDOW_LOG))?;
        Ok(Self {
            source,
            decoder,
            position: 0,
        })
    }
}

impl<R: BufRead> Read for ZstdReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while !buffer.is_empty() {
            let mut input = self.source.fill_buf()?;
            let is_end = input.is_empty();
            if is_end && self.position == 0 {
                break;
            }
            // Another crate makes libzstd include decoders for the formats before version 0.8, which ignore the
            // window limit. It uses them only if one call gets their whole magic number instead of a valid header.
            if self.position < MAX_HEADER_BYTES {
                input = input.get(..1).unwrap_or_default();
            }
            let status = self
                .decoder
                .run_on_buffers(input, buffer)
                .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
            self.source.consume(status.bytes_read);
            let is_complete = status.remaining == 0;
            self.position = if is_complete {
                0
            } else {
                self.position.saturating_add(status.bytes_read)
            };
            if status.bytes_written > 0 {
                return Ok(status.bytes_written);
            }
            if is_end && !is_complete {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SKIPPABLE: [u8; 11] = [0x50, 0x2a, 0x4d, 0x18, 3, 0, 0, 0, 1, 2, 3];

    fn compress(data: &[u8]) -> Vec<u8> {
        zstd::encode_all(data, 1).unwrap()
    }

    fn decompress(data: &[u8]) -> io::Result<Vec<u8>> {
        let mut plain = Vec::new();
        ZstdReader::new(data)?
            .read_to_end(&mut plain)
            .map(|_| plain)
    }

    #[test]
    fn frames_are_joined_and_other_data_is_skipped() {
        let text = vec![b'a'; 300_000];
        let data = [
            &compress(&text),
            &SKIPPABLE[..],
            &compress(b""),
            &compress(b"b"),
            &SKIPPABLE,
        ]
        .concat();
        assert!(decompress(&data).unwrap() == [text.as_slice(), b"b"].concat());
    }

    #[test]
    fn incomplete_data_is_an_error() {
        for frame in [
            compress(b"some text that is longer than a header"),
            SKIPPABLE.to_vec(),
        ] {
            for length in 1..frame.len() {
                assert!(decompress(&frame[..length]).is_err(), "{length} bytes");
            }
        }
    }

    #[test]
    fn window_size_is_limited_in_every_frame() {
        // A header with only the window size, and one uncompressed block.
        let frame =
            |window_log: u8| [MAGIC, &[0, (window_log - 10) << 3], &[9, 0, 0, b'b']].concat();
        assert_eq!(
            decompress(&[compress(b"a"), frame(27)].concat()).unwrap(),
            b"ab"
        );
        assert!(decompress(&frame(28)).is_err());
        assert!(decompress(&[compress(b"a"), frame(28)].concat()).is_err());
    }

    #[test]
    fn frames_of_legacy_formats_are_rejected() {
        let version_0_7 = [0x27, 0xb5, 0x2f, 0xfd, 0, 0, 0x40, 0, 1, b'b', 0xc0, 0, 0];
        assert!(decompress(&[&compress(b"a"), &version_0_7[..]].concat()).is_err());
    }
}
