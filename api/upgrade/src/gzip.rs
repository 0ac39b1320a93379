//! Compression of binaries in transit. The format is gzip, which a host can also read before it has Orlop.

use std::io::{self, Read as _, Write as _};

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;

use crate::api::CHUNK_BYTES;

/// Name of the format in `Accept-Encoding` and `Content-Encoding`.
pub const ENCODING: &str = "gzip";
/// Compression level. It is low, because a server compresses a binary for each host.
const LEVEL: u32 = 2;

/// Compresses a binary, or a chunk of one.
///
/// # Errors
/// If the encoder fails.
pub fn compress(content: &[u8]) -> io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::new(LEVEL));
    encoder.write_all(content)?;
    encoder.finish()
}

/// Decompresses a chunk.
///
/// # Errors
/// If it is not in the format, or has more than [`CHUNK_BYTES`].
pub fn decompress_chunk(compressed: &[u8]) -> io::Result<Vec<u8>> {
    let mut chunk = Vec::new();
    GzDecoder::new(compressed)
        .take(CHUNK_BYTES as u64 + 1)
        .read_to_end(&mut chunk)?;
    if chunk.len() > CHUNK_BYTES {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the chunk is too large",
        ));
    }
    Ok(chunk)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_of_a_chunk_is_limited() {
        let round_trip = |bytes: usize| decompress_chunk(&compress(&vec![7; bytes]).unwrap());
        assert_eq!(round_trip(CHUNK_BYTES).unwrap().len(), CHUNK_BYTES);
        assert!(round_trip(0).unwrap().is_empty());
        assert!(round_trip(CHUNK_BYTES + 1).is_err());
        assert!(decompress_chunk(b"this is not in the format").is_err());
    }
}
