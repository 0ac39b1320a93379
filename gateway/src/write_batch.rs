//! Combines the writes that a connection of HTTP/2 makes in one poll.
//!
//! The crate `h2` flushes after each DATA frame. Without batching, every response would need a TLS
//! record, a system call and a packet of its own, even if several are ready at once.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::tcp::Stream;

/// Maximum size of a batch in bytes. A full batch fills one TLS record.
const MAX_BATCH_BYTES: usize = 16 << 10;

/// Stream that can postpone small writes and all flushes until [`BatchedStream::poll_send`]. Clones
/// share it.
#[derive(Clone)]
pub(crate) struct BatchedStream(Arc<Mutex<Shared>>);

struct Shared {
    stream: Box<dyn Stream>,
    is_batching: bool,
    /// Bytes that are not written yet. An idle connection has no allocation.
    batch: Vec<u8>,
    needs_flush: bool,
}

// === impl BatchedStream ===

impl BatchedStream {
    /// Wraps a stream. Writes and flushes pass straight through until
    /// [`BatchedStream::start_batching`].
    pub(crate) fn new(stream: Box<dyn Stream>) -> BatchedStream {
        let shared = Shared {
            stream,
            is_batching: false,
            batch: Vec::new(),
            needs_flush: false,
        };
        BatchedStream(Arc::new(Mutex::new(shared)))
    }

    /// From now on, the task that writes must call [`BatchedStream::poll_send`] before it waits for
    /// anything.
    pub(crate) fn start_batching(&self) {
        self.0.lock().is_batching = true;
    }

    /// Writes and flushes what was postponed.
    pub(crate) fn poll_send(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut shared = self.0.lock();
        if shared.needs_flush {
            ready!(shared.poll_write_batch(cx))?;
            ready!(Pin::new(&mut shared.stream).poll_flush(cx))?;
            shared.needs_flush = false;
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for BatchedStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for BatchedStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut shared = self.0.lock();
        if shared.is_batching {
            shared.needs_flush = true;
            let length = slices.iter().map(|slice| slice.len()).sum::<usize>();
            if shared.batch.len() + length > MAX_BATCH_BYTES {
                ready!(shared.poll_write_batch(cx))?;
            }
            if length < MAX_BATCH_BYTES {
                // Reserve the full size at once, because growing would copy the batch.
                let room = MAX_BATCH_BYTES - shared.batch.len();
                shared.batch.reserve_exact(room);
                for slice in slices {
                    shared.batch.extend_from_slice(slice);
                }
                return Poll::Ready(Ok(length));
            }
        }

        Pin::new(&mut shared.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.lock().stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut shared = self.0.lock();
        if shared.is_batching {
            shared.needs_flush = true;
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut shared.stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(cx))?;
        Pin::new(&mut self.0.lock().stream).poll_shutdown(cx)
    }
}

// === impl Shared ===

impl Shared {
    fn poll_write_batch(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.batch.is_empty() {
            let written = ready!(Pin::new(&mut self.stream).poll_write(cx, &self.batch))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.batch.drain(..written);
        }

        // Free the buffer, so that an idle connection does not keep it.
        self.batch = Vec::new();
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

    use super::*;

    /// Returns a stream that batches, and its other end. At most `capacity` bytes are on their way.
    fn pair(capacity: usize) -> (BatchedStream, DuplexStream) {
        let (ours, theirs) = tokio::io::duplex(capacity);
        let stream = BatchedStream::new(Box::new(ours));
        stream.start_batching();
        (stream, theirs)
    }

    #[tokio::test]
    async fn small_writes_wait_for_send() {
        let (mut stream, mut peer) = pair(100);
        for part in [b"a", b"b"] {
            stream.write_all(part).await.unwrap();
            stream.flush().await.unwrap();
        }
        assert_eq!(stream.0.lock().batch.capacity(), MAX_BATCH_BYTES);
        let mut received = [0; 2];
        assert!(
            tokio::time::timeout(Duration::ZERO, peer.read(&mut received))
                .await
                .is_err()
        );
        poll_fn(|cx| stream.poll_send(cx)).await.unwrap();
        peer.read_exact(&mut received).await.unwrap();
        assert_eq!((&received, stream.0.lock().batch.capacity()), (b"ab", 0));
    }

    #[tokio::test]
    async fn slow_peer_gets_all_bytes_in_order_and_limits_the_batch() {
        let (mut stream, mut peer) = pair(1000);
        let lengths = [
            1,
            MAX_BATCH_BYTES - 1,
            1,
            MAX_BATCH_BYTES,
            7,
            3 * MAX_BATCH_BYTES,
            9000,
            9000,
            5,
        ];
        let parts: Vec<Vec<u8>> = (0..)
            .zip(lengths)
            .map(|(byte, length)| vec![byte; length])
            .collect();
        let write = async {
            for part in &parts {
                stream.write_all(part).await.unwrap();
                assert!(stream.0.lock().batch.len() <= MAX_BATCH_BYTES);
            }
            stream.shutdown().await.unwrap();
        };
        let mut received = Vec::new();
        tokio::join!(write, peer.read_to_end(&mut received))
            .1
            .unwrap();
        assert!(received == parts.concat());
    }
}
