//! Framing of Raft message streams between members, each on its own TLS connection.
//!
//! ```text
//! client to server:   StreamHeader, message*   (orlop.peer.v1.StreamHeader, eraftpb.Message)
//! server to client:   StreamRejected           (orlop.peer.v1.StreamRejected), then the end
//! frame:              length u32 little-endian | body
//! ```

use std::io;

use bytes::{Buf as _, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _};

/// Maximum size of a message between members in bytes.
pub(crate) const MESSAGE_LIMIT: usize = 128 << 20;

const HEADER_LEN: usize = 4;
/// Read buffer size. Messages are slices of the buffer; a new buffer is allocated when less than
/// `MIN_READ_BYTES` are left.
const READ_BYTES: usize = 64 << 10;
const MIN_READ_BYTES: usize = 4 << 10;

/// Reader of frames.
pub(crate) struct FrameReader<R> {
    stream: R,
    /// Bytes that were read, but not yet returned as a frame.
    buffer: BytesMut,
}

/// Appends a frame to `out`. `write` appends the body. If it fails, `out` stays unchanged.
pub(crate) fn put<E>(
    out: &mut Vec<u8>,
    write: impl FnOnce(&mut Vec<u8>) -> Result<(), E>,
) -> Result<(), E> {
    let start = out.len();
    out.extend_from_slice(&[0; HEADER_LEN]);
    if let Err(error) = write(out) {
        out.truncate(start);
        return Err(error);
    }

    let len = (out.len() - start - HEADER_LEN) as u32;
    out[start..start + HEADER_LEN].copy_from_slice(&len.to_le_bytes());
    Ok(())
}

// === impl FrameReader ===

impl<R: AsyncRead + Unpin> FrameReader<R> {
    pub(crate) fn new(stream: R) -> Self {
        Self {
            stream,
            buffer: BytesMut::new(),
        }
    }

    /// Returns the body of the next frame, or `None` if the stream has ended. Cancel-safe.
    pub(crate) async fn next(&mut self) -> io::Result<Option<Bytes>> {
        self.next_with_progress(|| ()).await
    }

    /// Like [`Self::next`], and calls `on_progress` whenever only a part of the frame has arrived.
    pub(crate) async fn next_with_progress(
        &mut self,
        mut on_progress: impl FnMut(),
    ) -> io::Result<Option<Bytes>> {
        loop {
            if let Some(body) = self.take()? {
                return Ok(Some(body));
            }
            if !self.buffer.is_empty() {
                on_progress();
            }

            if self.buffer.capacity() - self.buffer.len() < MIN_READ_BYTES {
                self.buffer.reserve(READ_BYTES);
            }
            if self.stream.read_buf(&mut self.buffer).await? == 0 {
                if self.buffer.is_empty() {
                    return Ok(None);
                }
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }

    /// Returns the underlying stream.
    pub(crate) fn get_mut(&mut self) -> &mut R {
        &mut self.stream
    }

    /// Removes the first frame from the buffer. Returns `None` if the frame is still incomplete.
    fn take(&mut self) -> io::Result<Option<Bytes>> {
        let Some(head) = self.buffer.first_chunk::<HEADER_LEN>() else {
            return Ok(None);
        };
        let len = u32::from_le_bytes(*head) as usize;
        if len > MESSAGE_LIMIT {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("message too large: {len} bytes"),
            ));
        }

        if self.buffer.len() < HEADER_LEN + len {
            self.buffer.reserve(HEADER_LEN + len - self.buffer.len());
            return Ok(None);
        }
        self.buffer.advance(HEADER_LEN);
        Ok(Some(self.buffer.split_to(len).freeze()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn framed(requests: &[&[u8]]) -> Vec<u8> {
        let mut out = Vec::new();
        for body in requests {
            put(&mut out, |out| {
                out.extend_from_slice(body);
                Ok::<_, ()>(())
            })
            .unwrap();
        }
        out
    }

    #[tokio::test]
    async fn reads_frames_from_partial_reads() {
        let requests: [&[u8]; 4] = [b"hello", b"", &[7; 300], b"x"];
        let sent = framed(&requests);
        for piece in [1, 3, 100, sent.len()] {
            let (mut write, read) = tokio::io::duplex(piece);
            let sent = sent.clone();
            let writing = tokio::spawn(async move {
                tokio::io::AsyncWriteExt::write_all(&mut write, &sent).await
            });
            let mut frames = FrameReader::new(read);
            for body in requests {
                assert_eq!(frames.next().await.unwrap().as_deref(), Some(body));
            }
            assert_eq!(frames.next().await.unwrap(), None);
            writing.await.unwrap().unwrap();
        }
    }

    #[tokio::test]
    async fn truncated_or_too_large_frame_is_an_error() {
        let cut = framed(&[b"hello"]);
        let error = FrameReader::new(&cut[..cut.len() - 1])
            .next()
            .await
            .unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
        let error = FrameReader::new(&[0xff; 8][..]).next().await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }

    #[test]
    fn failed_write_leaves_no_partial_frame() {
        let mut out = framed(&[b"a"]);
        let before = out.clone();
        let failed = put(&mut out, |out| {
            out.extend_from_slice(b"half");
            Err("no")
        });
        assert_eq!((failed, out), (Err("no"), before));
    }
}
