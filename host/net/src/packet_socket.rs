//! Socket for the packets of one Ethernet protocol on one network device. Firewalls do not see them.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use nix::sys::socket::{
    AddressFamily, LinkAddr, MsgFlags, SockFlag, SockType, SockaddrLike, bind, recv, sendto, socket,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::links::Mac;
use crate::netns;

/// Number of bytes that are read of a packet.
const PACKET_BYTES: usize = 1500;

/// Packet socket. Its packets have no Ethernet header.
pub struct PacketSocket {
    socket: AsyncFd<OwnedFd>,
    index: u32,
    protocol: u16,
}

impl PacketSocket {
    /// Opens a socket on the link `index` of the network namespace at `netns` (`None`: the current one). It receives the
    /// packets that have, for each item of `required`, that byte at that offset.
    pub fn open(
        netns: Option<&Path>,
        index: u32,
        protocol: u16,
        required: &[(u32, u8)],
    ) -> io::Result<Self> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let socket = netns::run_in(netns, || {
            socket(AddressFamily::Packet, SockType::Datagram, flags, None)
        })??;
        if !required.is_empty() {
            attach_filter(&socket, required)?;
        }
        bind(
            socket.as_raw_fd(),
            &link_address(index, protocol, Mac::default())?,
        )?;
        // SAFETY: `OwnedFd` owns a valid file descriptor, which nothing replaces or closes while `AsyncFd` has it.
        let socket = unsafe { AsyncFd::register(socket) }?;
        Ok(Self {
            socket,
            index,
            protocol,
        })
    }

    /// Sends a packet.
    pub fn send(&self, packet: &[u8], to: Mac) -> io::Result<()> {
        let to = link_address(self.index, self.protocol, to)?;
        sendto(self.socket.as_raw_fd(), packet, &to, MsgFlags::empty())?;
        Ok(())
    }

    /// Waits for the next packet of another host that `parse` accepts.
    pub async fn receive<T>(&self, parse: fn(&[u8]) -> Option<T>) -> io::Result<T> {
        let mut buffer = [0; PACKET_BYTES];
        loop {
            let read =
                |socket: &OwnedFd| Ok(recv(socket.as_raw_fd(), &mut buffer, MsgFlags::empty())?);
            let length = self.socket.async_io(Interest::READABLE, read).await?;
            if let Some(packet) = buffer.get(..length).and_then(parse) {
                return Ok(packet);
            }
        }
    }
}

fn link_address(index: u32, protocol: u16, [a, b, c, d, e, f]: Mac) -> io::Result<LinkAddr> {
    let address = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: protocol.to_be(),
        sll_ifindex: index.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 6,
        sll_addr: [a, b, c, d, e, f, 0, 0],
    };
    // SAFETY: the pointer refers to an initialized `sockaddr_ll`.
    let address = unsafe { LinkAddr::from_raw((&raw const address).cast(), None) };
    Ok(address.ok_or(io::ErrorKind::InvalidInput)?)
}

/// Lets the kernel discard other packets, with a classic BPF program.
fn attach_filter(socket: &OwnedFd, required: &[(u32, u8)]) -> io::Result<()> {
    let instruction = |code: u32, jt, k| socket2::SockFilter::new(code as u16, jt, 0, k);
    let mut program = Vec::new();
    for &(offset, byte) in required {
        program.extend([
            instruction(libc::BPF_LD | libc::BPF_B | libc::BPF_ABS, 0, offset),
            instruction(libc::BPF_JMP | libc::BPF_JEQ, 1, byte.into()),
            instruction(libc::BPF_RET, 0, 0),
        ]);
    }
    program.push(instruction(libc::BPF_RET, 0, u32::MAX));
    socket2::SockRef::from(socket).attach_filter(&program)
}
