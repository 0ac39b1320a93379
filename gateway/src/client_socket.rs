//! Socket of a client, which tells the registry of connections about its progress.

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rustix::net::{Shutdown, shutdown, sockopt};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::clients::Usage;
use crate::socket_memory;

/// Size of the send queue with which a socket may be left to the kernel, in bytes.
const MAX_ORPHAN_BYTES: u64 = 4 << 10;
/// Maximum time for which a client can take the rest of the data after the end of its connection.
const LINGER_TIMEOUT: Duration = Duration::from_secs(60);
/// First and longest time between two checks whether it has done so.
const LINGER_INTERVALS: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(1));

pub(crate) struct ClientSocket {
    stream: TcpStream,
    usage: Arc<Usage>,
}

impl ClientSocket {
    pub(crate) fn new(stream: std::net::TcpStream, usage: Arc<Usage>) -> io::Result<ClientSocket> {
        stream.set_nonblocking(true)?;
        let stream = TcpStream::from_std(stream)?;
        socket_memory::track(&stream);
        *usage.descriptor.lock() = Some(stream.as_raw_fd());
        Ok(ClientSocket { stream, usage })
    }

    fn progressed<T>(&self, result: T) -> Poll<T> {
        self.usage.transfers.add(1);
        Poll::Ready(result)
    }
}

impl Drop for ClientSocket {
    fn drop(&mut self) {
        *self.usage.descriptor.lock() = None;
        if self.usage.evicted.is_cancelled() {
            reset(&self.stream);
        } else if has_unsent_data(&self.stream) {
            match self.stream.as_fd().try_clone_to_owned() {
                Ok(socket) => *self.usage.lingering.lock() = Some(socket),
                Err(_) => reset(&self.stream),
            }
        }
    }
}

/// Closes a socket when its client has taken the data. Once it is closed, no limit would count that memory.
pub(crate) async fn linger(socket: OwnedFd, usage: &Usage) {
    socket_memory::track(&socket);
    *usage.descriptor.lock() = Some(socket.as_raw_fd());
    // Fails if the client has reset the connection.
    let _ = shutdown(&socket, Shutdown::Write);
    let sent = async {
        let (mut interval, longest) = LINGER_INTERVALS;
        while has_unsent_data(&socket) {
            tokio::time::sleep(interval).await;
            interval = longest.min(interval * 2);
        }
    };
    if !matches!(
        usage
            .evicted
            .run_until_cancelled(timeout(LINGER_TIMEOUT, sent))
            .await,
        Some(Ok(()))
    ) {
        reset(&socket);
    }
    *usage.descriptor.lock() = None;
}

fn has_unsent_data(socket: &impl AsRawFd) -> bool {
    socket_memory::queues(socket.as_raw_fd()).send > MAX_ORPHAN_BYTES
}

/// Makes closing a socket reset the connection, or the kernel would keep its unsent data.
fn reset(socket: &impl AsFd) {
    // After a failure, it does so for a minute.
    let _ = sockopt::set_socket_linger(socket, Some(Duration::ZERO));
}

impl AsyncRead for ClientSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let result = ready!(Pin::new(&mut self.stream).poll_read(cx, buffer));
        self.progressed(result)
    }
}

impl AsyncWrite for ClientSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = ready!(Pin::new(&mut self.stream).poll_write(cx, bytes));
        self.progressed(result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = ready!(crate::tcp::poll_write_vectored(
            &mut self.stream,
            cx,
            slices
        ));
        self.progressed(result)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
