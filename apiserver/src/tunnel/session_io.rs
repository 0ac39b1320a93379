//! A session as a stream of bytes in both directions.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::StreamExt as _;
use proto::tunnel::{Frame, frame};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::io::StreamReader;
use tokio_util::sync::PollSender;
use tonic::Status;

use super::{MAX_FRAME_BYTES, TunnelSession};

// === impl TunnelSession ===

impl TunnelSession {
    /// Turns the session into a byte stream that behaves like a TCP connection. `Data` frames carry
    /// the bytes, and an `End` frame closes one direction.
    pub(crate) fn into_pipe(self) -> impl AsyncRead + AsyncWrite + Send + Unpin + 'static {
        let TunnelSession {
            mut incoming,
            outgoing,
        } = self;
        let chunks = futures::stream::poll_fn(move |context| {
            incoming.poll_next_unpin(context).map(to_chunk)
        });
        let writer = SessionWriter {
            frames: PollSender::new(outgoing),
            ended: false,
        };
        tokio::io::join(StreamReader::new(chunks.fuse()), writer)
    }
}

/// Returns the bytes of the agent's next frame, or `None` if the agent has closed its direction.
fn to_chunk(next: Option<Result<Frame, Status>>) -> Option<io::Result<Bytes>> {
    let frame = match next {
        Some(Ok(Frame { frame })) => frame,
        Some(Err(status)) => return Some(Err(io::Error::other(status))),
        // Without an `End` frame, the data may be incomplete.
        None => return Some(Err(io::ErrorKind::ConnectionReset.into())),
    };

    match frame {
        Some(frame::Frame::Data(bytes)) => Some(Ok(bytes.into())),
        Some(frame::Frame::End(_)) => None,
        Some(frame::Frame::Error(failure)) => Some(Err(io::Error::other(failure.message))),
        // The reader skips empty chunks.
        _ => Some(Ok(Bytes::new())),
    }
}

/// Writes bytes to the agent.
struct SessionWriter {
    frames: PollSender<Result<Frame, Status>>,
    /// Whether the `End` frame was sent.
    ended: bool,
}

// === impl SessionWriter ===

impl SessionWriter {
    /// Sends a frame. The caller must have reserved a slot in the channel.
    fn send(&mut self, frame: frame::Frame) -> io::Result<()> {
        self.frames
            .send_item(Ok(Frame { frame: Some(frame) }))
            .map_err(|_| broken_pipe())
    }
}

fn broken_pipe() -> io::Error {
    io::ErrorKind::BrokenPipe.into()
}

impl AsyncWrite for SessionWriter {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.ended {
            return Poll::Ready(Err(broken_pipe()));
        }

        ready!(self.frames.poll_reserve(context)).map_err(|_| broken_pipe())?;
        let chunk = &bytes[..bytes.len().min(MAX_FRAME_BYTES)];
        self.send(frame::Frame::Data(chunk.to_vec()))?;
        Poll::Ready(Ok(chunk.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.ended {
            ready!(self.frames.poll_reserve(context)).map_err(|_| broken_pipe())?;
            self.send(frame::Frame::End(true))?;
            self.ended = true;
        }
        Poll::Ready(Ok(()))
    }
}
