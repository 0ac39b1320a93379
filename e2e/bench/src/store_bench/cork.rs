//! Stream that writes once per poll of its connection. A gRPC response consists of three HTTP/2 frames, for which hyper
//! would otherwise write twice.

use std::future::{Future, poll_fn};
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Buffer size from which data is written immediately.
const MAX_BUFFER_BYTES: usize = 16 << 10;

/// Stream that buffers writes and ignores flushes. [`serve`] writes the buffer after each poll of the connection.
pub struct CorkedStream<S>(Arc<Mutex<Corked<S>>>);

struct Corked<S> {
    stream: S,
    buffer: Vec<u8>,
}

/// Serves a connection, which `connect` creates on a corked stream.
pub async fn serve<S, C: Future>(stream: S, connect: impl FnOnce(CorkedStream<S>) -> C) -> C::Output
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let corked = Arc::new(Mutex::new(Corked {
        stream,
        buffer: Vec::new(),
    }));
    let mut connection = pin!(connect(CorkedStream(corked.clone())));
    poll_fn(|cx| {
        let result = connection.as_mut().poll(cx);
        // The next write reports an error again.
        let _ = corked.lock().poll_write_buffer(cx);
        result
    })
    .await
}

// === impl Corked ===

impl<S: AsyncWrite + Unpin> Corked<S> {
    /// Writes the buffer to the stream.
    fn poll_write_buffer(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.buffer.is_empty() {
            return Poll::Ready(Ok(()));
        }
        while !self.buffer.is_empty() {
            let written = ready!(Pin::new(&mut self.stream).poll_write(cx, &self.buffer))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.buffer.drain(..written);
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }
}

// === impl CorkedStream ===

impl<S: AsyncRead + Unpin> AsyncRead for CorkedStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().stream).poll_read(cx, into)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CorkedStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut corked = self.0.lock();
        if corked.buffer.len() >= MAX_BUFFER_BYTES {
            ready!(corked.poll_write_buffer(cx))?;
        }
        data.iter()
            .for_each(|part| corked.buffer.extend_from_slice(part));
        Poll::Ready(Ok(data.iter().map(|part| part.len()).sum()))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut corked = self.0.lock();
        ready!(corked.poll_write_buffer(cx))?;
        Pin::new(&mut corked.stream).poll_shutdown(cx)
    }
}
