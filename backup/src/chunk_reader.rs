//! Reader for data that arrives in chunks: the files of a volume, and the blobs of an image.

use std::io::{self, Read};

use bytes::{Buf as _, Bytes};

/// Function that returns the next chunk. An empty chunk marks the end of the data.
type NextChunk = Box<dyn FnMut() -> io::Result<Bytes> + Send>;

struct ChunkReader {
    next: NextChunk,
    buffer: Bytes,
    has_ended: bool,
}

/// Returns a reader of these chunks. `next` is not called before the first read.
pub(crate) fn read_chunks(next: NextChunk) -> Box<dyn Read + Send> {
    Box::new(ChunkReader {
        next,
        buffer: Bytes::new(),
        has_ended: false,
    })
}

impl Read for ChunkReader {
    /// Fills all of `output` unless the data ends: rustic_core shrinks its buffer after each
    /// shorter read.
    fn read(&mut self, output: &mut [u8]) -> io::Result<usize> {
        let mut filled = 0;
        while filled < output.len() && !self.has_ended {
            if self.buffer.is_empty() {
                self.buffer = (self.next)()?;
                self.has_ended = self.buffer.is_empty();
            }

            let length = self.buffer.len().min(output.len() - filled);
            self.buffer.copy_to_slice(&mut output[filled..][..length]);
            filled += length;
        }
        Ok(filled)
    }
}
