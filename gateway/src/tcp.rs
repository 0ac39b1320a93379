//! Types and options of the TCP connections to clients and backends.

use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncWrite};

/// Maximum size of hyper's buffer for each direction of a connection or stream, in bytes. Also limits the head of a
/// message.
pub(crate) const MAX_BUFFER: usize = 64 << 10;
/// Time after which the kernel closes a connection whose peer is unreachable, or does not read, in milliseconds.
const USER_TIMEOUT_MILLISECONDS: u32 = 60_000;
/// Time without traffic before each keep-alive probe.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);

/// Connection with or without TLS.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Sets the options of a socket. Accepted connections inherit them from the listening socket.
pub(crate) fn set_options(socket: &impl AsFd) -> io::Result<()> {
    sockopt::set_tcp_nodelay(socket, true)?;
    sockopt::set_socket_keepalive(socket, true)?;
    sockopt::set_tcp_keepidle(socket, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(socket, KEEPALIVE_INTERVAL)?;
    Ok(sockopt::set_tcp_user_timeout(socket, USER_TIMEOUT_MILLISECONDS)?)
}
