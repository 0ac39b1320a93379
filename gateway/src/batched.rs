//! Stream that combines the frames of HTTP/2 into few writes.
//!
//! The crate `h2` flushes after each DATA frame. Each response would cost a TLS record, a system call and a packet, even
//! if many are ready at the same time.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Size from which a batch takes no more data, in bytes. It is that of a TLS record.
const BATCH_BYTES: usize = 16 << 10;

/// Stream that ignores flushes, and writes before it reads. A write wakes the task, so that it reads again: only for
/// connections that read whenever they are polled, as those of HTTP/2 do.
pub(crate) struct Batched<S> {
    stream: S,
    batch: BytesMut,
}

impl<S: AsyncWrite + Unpin> Batched<S> {
    pub(crate) fn new(stream: S) -> Batched<S> {
        Batched { stream, batch: BytesMut::new() }
    }

    fn poll_write_batch(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.batch.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.batch))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.batch.advance(written),
            }
        }
        // An idle connection keeps no buffer.
        self.batch = BytesMut::new();
        Pin::new(&mut self.stream).poll_flush(cx)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Batched<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // A pending write must not keep the connection from reading.
        let _: Poll<()> = self.poll_write_batch(cx)?;
        Pin::new(&mut self.stream).poll_read(cx, into)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Batched<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.batch.len() >= BATCH_BYTES {
            ready!(self.poll_write_batch(cx))?;
        }
        let length = parts.iter().map(|part| part.len()).sum::<usize>();
        if self.batch.is_empty() {
            self.batch.reserve(length.max(BATCH_BYTES));
            cx.waker().wake_by_ref();
        }
        parts.iter().for_each(|part| self.batch.extend_from_slice(part));
        Poll::Ready(Ok(length))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_batch(cx))?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
