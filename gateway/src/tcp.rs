//! Types and options of the TCP connections to clients and backends.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use nix::libc;
use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpSocket, TcpStream};

use crate::socket_memory;

/// Maximum size of hyper's buffer for each direction of a connection or stream, in bytes. Also
/// limits the head of a message.
pub(crate) const MAX_BUFFER: usize = 64 << 10;
/// Maximum amount of unsent data in a socket, in bytes (`TCP_NOTSENT_LOWAT`). A fixed send buffer
/// would also limit the data in flight, and so slow down distant clients.
const MAX_UNSENT: libc::c_int = 64 << 10;
/// Receive buffer of a connection to a backend, in bytes. The kernel doubles the value. A fixed
/// size turns off autotuning, which would buffer 6 MiB or more for each slow client.
const BACKEND_RECEIVE_BUFFER: usize = 192 << 10;
/// Time after which the kernel closes a connection whose peer is unreachable, or does not read, in
/// milliseconds.
const USER_TIMEOUT_MILLISECONDS: u32 = 60_000;
/// Time without traffic before each keep-alive probe.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);
/// Time after which [`connect_hedged`] starts its second attempt.
const SECOND_ATTEMPT_DELAY: Duration = Duration::from_millis(30);
/// Maximum time between two further attempts of [`connect_hedged`].
const MAX_ATTEMPT_INTERVAL: Duration = Duration::from_millis(240);

/// Connection with or without TLS.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Connection to a backend without TLS, which writes with [`poll_write_vectored`].
pub(crate) struct PlainStream(pub(crate) TcpStream);

/// Sets the options of a socket. Accepted connections inherit them from the listening socket.
pub(crate) fn set_options(socket: &impl AsFd) -> io::Result<()> {
    sockopt::set_tcp_nodelay(socket, true)?;
    sockopt::set_socket_keepalive(socket, true)?;
    sockopt::set_tcp_keepidle(socket, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(socket, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_user_timeout(socket, USER_TIMEOUT_MILLISECONDS)?;

    let descriptor = socket.as_fd().as_raw_fd();
    let value = std::ptr::from_ref(&MAX_UNSENT).cast();
    let length = size_of_val(&MAX_UNSENT) as libc::socklen_t;
    // SAFETY: the kernel reads `length` bytes of a constant.
    let result = unsafe {
        libc::setsockopt(
            descriptor,
            libc::IPPROTO_TCP,
            libc::TCP_NOTSENT_LOWAT,
            value,
            length,
        )
    };
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// Connects to a backend.
pub(crate) async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    socket_memory::track(&socket);
    set_options(&socket)?;
    sockopt::set_socket_recv_buffer_size(&socket, BACKEND_RECEIVE_BUFFER)?;
    socket.connect(address).await
}

/// Connects to a pod that is likely to drop a SYN, which the kernel would retransmit only after a
/// second. Its listen backlog may be full, or a NetworkPolicy may not include the new pod yet.
///
/// The first attempt stays open, in case the pod is only far away. Each further attempt replaces
/// its predecessor.
pub(crate) async fn connect_hedged(address: SocketAddr) -> io::Result<TcpStream> {
    let further_attempts = async {
        let mut interval = SECOND_ATTEMPT_DELAY;
        tokio::time::sleep(interval).await;
        loop {
            interval = MAX_ATTEMPT_INTERVAL.min(interval * 2);
            if let Ok(result) = tokio::time::timeout(interval, connect(address)).await {
                return result;
            }
        }
    };
    tokio::select! {
        biased;
        result = connect(address) => result,
        result = further_attempts => result,
    }
}

/// Writes to a socket. hyper and rustls mostly pass one slice, for which `send` is cheaper than
/// `writev`: it avoids the file layer of the kernel.
pub(crate) fn poll_write_vectored(
    stream: &mut TcpStream,
    cx: &mut Context<'_>,
    slices: &[IoSlice<'_>],
) -> Poll<io::Result<usize>> {
    match slices {
        [bytes] => Pin::new(stream).poll_write(cx, bytes),
        _ => Pin::new(stream).poll_write_vectored(cx, slices),
    }
}

// === impl PlainStream ===

impl AsyncRead for PlainStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl AsyncWrite for PlainStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        poll_write_vectored(&mut self.0, cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
