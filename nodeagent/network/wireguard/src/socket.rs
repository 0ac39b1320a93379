//! The UDP socket, for both IP families. Datagrams to one endpoint are sent and received in batches
//! (GSO and GRO).

use std::io::{self, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use quinn_udp::{RecvMeta, Transmit, UdpSocketState};
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};

/// Size of the kernel's buffers in bytes.
const BUFFER_BYTES: usize = 4 << 20;
/// Size in bytes of the largest batch.
const MAX_BATCH_BYTES: usize = 65_000;
/// Number of batches that one system call receives.
const READ_BATCHES: usize = 8;
const READ_BYTES: usize = 1 << 16;

/// Socket with its offload settings. It never fragments, and ignores ICMP.
pub(crate) struct Socket {
    socket: UdpSocket,
    state: UdpSocketState,
    is_ipv6: bool,
}

/// Addresses of a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Addresses {
    pub(crate) remote: SocketAddr,
    /// Address of this host. A response must come from the one to which the request was sent, or a
    /// NAT drops it.
    pub(crate) local: Option<IpAddr>,
}

/// Buffers for the datagrams of one read.
pub(crate) struct Reader {
    buffers: [Vec<u8>; READ_BATCHES],
    meta: [RecvMeta; READ_BATCHES],
}

/// Datagrams that wait to be sent. All have the same addresses, and all but the last the same size.
#[derive(Default)]
pub(crate) struct Writer {
    batch: Option<(Addresses, usize)>,
    bytes: Vec<u8>,
}

/// Opens the socket. A host without IPv6 gets one for IPv4.
pub(crate) fn open(port: u16) -> io::Result<Socket> {
    let open =
        |family| rustix::net::socket_with(family, SocketType::DGRAM, SocketFlags::CLOEXEC, None);
    let (socket, any) = match open(AddressFamily::INET6) {
        Ok(socket) => {
            sockopt::set_ipv6_v6only(&socket, false)?;
            (socket, IpAddr::from(Ipv6Addr::UNSPECIFIED))
        }
        Err(error) => {
            tracing::debug!(%error, "cannot open an IPv6 socket; using only IPv4");
            (open(AddressFamily::INET)?, Ipv4Addr::UNSPECIFIED.into())
        }
    };
    // The first options are not permitted in a user namespace.
    sockopt::set_socket_recv_buffer_size_force(&socket, BUFFER_BYTES)
        .or_else(|_| sockopt::set_socket_recv_buffer_size(&socket, BUFFER_BYTES))?;
    sockopt::set_socket_send_buffer_size_force(&socket, BUFFER_BYTES)
        .or_else(|_| sockopt::set_socket_send_buffer_size(&socket, BUFFER_BYTES))?;
    rustix::net::bind(&socket, &SocketAddr::new(any, port))?;
    let socket = UdpSocket::from(socket);
    Ok(Socket {
        state: UdpSocketState::new((&socket).into())?,
        socket,
        is_ipv6: any.is_ipv6(),
    })
}

// === impl Socket ===

impl Socket {
    /// Returns an address in the family of the socket.
    fn mapped(&self, ip: IpAddr) -> IpAddr {
        match ip {
            IpAddr::V4(ip) if self.is_ipv6 => ip.to_ipv6_mapped().into(),
            ip => ip,
        }
    }
}

impl std::os::fd::AsRawFd for Socket {
    fn as_raw_fd(&self) -> std::os::fd::RawFd {
        self.socket.as_raw_fd()
    }
}

// === impl Reader ===

impl Reader {
    pub(crate) fn new() -> Reader {
        Reader {
            buffers: std::array::from_fn(|_| vec![0; READ_BYTES]),
            meta: Default::default(),
        }
    }

    /// Reads the next datagrams.
    pub(crate) fn read(
        &mut self,
        socket: &Socket,
    ) -> io::Result<impl Iterator<Item = (Addresses, &[u8])>> {
        let mut slices = self
            .buffers
            .each_mut()
            .map(|buffer| IoSliceMut::new(buffer));
        let count = socket
            .state
            .recv((&socket.socket).into(), &mut slices, &mut self.meta)?;
        Ok(self
            .buffers
            .iter()
            .zip(&self.meta)
            .take(count)
            .flat_map(|(buffer, meta)| {
                let remote = SocketAddr::new(meta.addr.ip().to_canonical(), meta.addr.port());
                let addresses = Addresses {
                    remote,
                    local: meta.dst_ip.map(|ip| ip.to_canonical()),
                };
                let datagrams = buffer
                    .get(..meta.len)
                    .unwrap_or_default()
                    .chunks(meta.stride.max(1));
                datagrams.map(move |datagram| (addresses, datagram))
            }))
    }
}

// === impl Writer ===

impl Writer {
    /// Adds a datagram. It is sent with the next [`Writer::flush`] at the latest.
    pub(crate) fn push(&mut self, socket: &Socket, to: Addresses, datagram: &[u8]) {
        let fits = self.batch.is_some_and(|(addresses, size)| {
            addresses == to
                && datagram.len() <= size
                && self.bytes.len().is_multiple_of(size)
                && self.bytes.len() / size < socket.state.max_gso_segments()
                && self.bytes.len() + datagram.len() <= MAX_BATCH_BYTES
        });
        if !fits {
            self.flush(socket);
            self.batch = Some((to, datagram.len().max(1)));
        }
        self.bytes.extend_from_slice(datagram);
    }

    pub(crate) fn flush(&mut self, socket: &Socket) {
        let Some((to, size)) = self.batch.take() else {
            return;
        };
        let transmit = Transmit {
            destination: SocketAddr::new(socket.mapped(to.remote.ip()), to.remote.port()),
            ecn: None,
            contents: &self.bytes,
            segment_size: Some(size),
            src_ip: to.local.map(|ip| socket.mapped(ip)),
        };
        // A datagram that is too large, has no route or finds a full buffer is lost, as it could be
        // anywhere else.
        let _ = socket.state.try_send((&socket.socket).into(), &transmit);
        self.bytes.clear();
    }
}
