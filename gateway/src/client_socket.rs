//! Socket of a client, which reports its progress to the [registry of connections](crate::clients).
//!
//! The kernel keeps the unsent data of a closed socket, but the gateway can no longer measure that
//! memory. So a socket with much unsent data *lingers*: it stays open after the end of its
//! connection until the client has received the data.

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
use tracing::debug;

use crate::clients::Usage;
use crate::socket_memory;

/// Maximum size of the send queue with which a socket is closed without lingering, in bytes.
const LINGER_THRESHOLD_BYTES: u64 = 4 << 10;
/// Maximum time for which a socket lingers.
const LINGER_TIMEOUT: Duration = Duration::from_secs(60);
/// Initial time between two checks of a lingering socket. It doubles after each check.
const MIN_LINGER_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum time between two checks of a lingering socket.
const MAX_LINGER_INTERVAL: Duration = Duration::from_secs(1);

/// TCP stream that counts each completed read and write in [`Usage::transfers`].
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

    fn count_transfer<T>(&self, result: T) -> Poll<T> {
        self.usage.transfers.add(1);
        Poll::Ready(result)
    }
}

impl Drop for ClientSocket {
    fn drop(&mut self) {
        *self.usage.descriptor.lock() = None;

        if self.usage.evicted.is_cancelled() {
            reset_on_close(&self.stream);
        } else if needs_lingering(&self.stream) {
            // The duplicate keeps the socket open. The connection's guard passes it to `linger`.
            match self.stream.as_fd().try_clone_to_owned() {
                Ok(socket) => *self.usage.lingering.lock() = Some(socket),
                Err(error) => {
                    debug!(%error, "cannot keep a socket with unsent data open; resetting it");
                    reset_on_close(&self.stream);
                }
            }
        }
    }
}

/// Closes a socket once its client has received the remaining data. Resets the connection if it is
/// evicted first, or after [`LINGER_TIMEOUT`].
pub(crate) async fn linger(socket: OwnedFd, usage: &Usage) {
    socket_memory::track(&socket);
    *usage.descriptor.lock() = Some(socket.as_raw_fd());
    // Fails if the client has reset the connection.
    let _ = shutdown(&socket, Shutdown::Write);

    let all_sent = timeout(LINGER_TIMEOUT, async {
        let mut interval = MIN_LINGER_INTERVAL;
        while needs_lingering(&socket) {
            tokio::time::sleep(interval).await;
            interval = MAX_LINGER_INTERVAL.min(interval * 2);
        }
    });
    let result = usage.evicted.run_until_cancelled(all_sent).await;
    if !matches!(result, Some(Ok(()))) {
        debug!("a client did not receive its remaining data; resetting the connection");
        reset_on_close(&socket);
    }

    *usage.descriptor.lock() = None;
}

fn needs_lingering(socket: &impl AsRawFd) -> bool {
    socket_memory::queues(socket.as_raw_fd()).send > LINGER_THRESHOLD_BYTES
}

/// Makes the kernel reset the connection and free the unsent data when the socket is closed.
fn reset_on_close(socket: &impl AsFd) {
    if let Err(error) = sockopt::set_socket_linger(socket, Some(Duration::ZERO)) {
        debug!(%error, "cannot reset a connection; the kernel keeps its data for a minute");
    }
}

impl AsyncRead for ClientSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let result = ready!(Pin::new(&mut self.stream).poll_read(cx, buffer));
        self.count_transfer(result)
    }
}

impl AsyncWrite for ClientSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = ready!(Pin::new(&mut self.stream).poll_write(cx, bytes));
        self.count_transfer(result)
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
        self.count_transfer(result)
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
