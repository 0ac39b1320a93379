//! Socket of a client, which tells the registry of connections about its progress.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::clients::Usage;
use crate::socket_memory;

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

    pub(crate) fn local_addr(&self) -> io::Result<SocketAddr> {
        self.stream.local_addr()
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
            // Resets the connection, or the kernel would keep its unsent data. After a failure, it does so for a minute.
            let _ = sockopt::set_socket_linger(&self.stream, Some(Duration::ZERO));
        }
    }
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
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let result = ready!(Pin::new(&mut self.stream).poll_write(cx, bytes));
        self.progressed(result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, slices));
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
