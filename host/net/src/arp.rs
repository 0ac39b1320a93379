//! Sends ARP probes and announcements (RFC 5227), and receives the ARP packets of other hosts.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use nix::sys::socket::{
    AddressFamily, LinkAddr, MsgFlags, SockFlag, SockType, SockaddrLike, bind, recv, sendto, socket,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::links::Mac;
use crate::netns;

/// Hardware type (Ethernet), protocol type (IPv4), and the lengths of their addresses.
const HEADER: [u8; 6] = [0, 1, 8, 0, 6, 4];
const REQUEST: [u8; 2] = [0, 1];
const PACKET_BYTES: usize = 28;

/// Addresses of an ARP request or reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ArpPacket {
    /// MAC address of the sender.
    pub sender_mac: Mac,
    /// Address that the sender has. It is 0.0.0.0 in a probe.
    pub sender_ip: Ipv4Addr,
    /// Address that a request asks for. It equals `sender_ip` in an announcement.
    pub target_ip: Ipv4Addr,
}

/// Packet socket for ARP on one network device.
pub struct ArpSocket {
    socket: AsyncFd<OwnedFd>,
    broadcast: LinkAddr,
}

// === impl ArpPacket ===

impl ArpPacket {
    fn parse(bytes: &[u8]) -> Option<ArpPacket> {
        let ip = |offset: usize| bytes.get(offset..)?.first_chunk::<4>().copied().map(Ipv4Addr::from);
        let packet =
            ArpPacket { sender_mac: *bytes.get(8..)?.first_chunk()?, sender_ip: ip(14)?, target_ip: ip(24)? };
        bytes.starts_with(&HEADER).then_some(packet)
    }

    fn encode_request(&self) -> Vec<u8> {
        let (sender, target) = (self.sender_ip.octets(), self.target_ip.octets());
        [&HEADER[..], &REQUEST, &self.sender_mac, &sender, &Mac::default(), &target].concat()
    }
}

// === impl ArpSocket ===

impl ArpSocket {
    /// Opens a socket on the link `index` of the network namespace at `netns` (`None`: the current one).
    pub fn open(netns: Option<&Path>, index: u32) -> io::Result<ArpSocket> {
        let address = libc::sockaddr_ll {
            sll_family: libc::AF_PACKET as u16,
            sll_protocol: (libc::ETH_P_ARP as u16).to_be(),
            sll_ifindex: index.cast_signed(),
            sll_hatype: 0,
            sll_pkttype: 0,
            sll_halen: 6,
            sll_addr: [0xff; 8],
        };
        // SAFETY: the pointer refers to an initialized `sockaddr_ll`.
        let broadcast = unsafe { LinkAddr::from_raw((&raw const address).cast(), None) };
        let broadcast = broadcast.ok_or(io::ErrorKind::InvalidInput)?;
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let socket =
            netns::run_in(netns, || socket(AddressFamily::Packet, SockType::Datagram, flags, None))??;
        bind(socket.as_raw_fd(), &broadcast)?;
        // SAFETY: `OwnedFd` owns a valid file descriptor, which nothing replaces or closes while `AsyncFd` has it.
        let socket = unsafe { AsyncFd::register(socket) }?;
        Ok(ArpSocket { socket, broadcast })
    }

    /// Sends a request to all hosts of the network.
    pub fn broadcast(&self, request: &ArpPacket) -> io::Result<()> {
        sendto(self.socket.as_raw_fd(), &request.encode_request(), &self.broadcast, MsgFlags::empty())?;
        Ok(())
    }

    /// Waits for the next request or reply of another host.
    pub async fn receive(&self) -> io::Result<ArpPacket> {
        let mut buffer = [0; PACKET_BYTES];
        loop {
            let read = |socket: &OwnedFd| Ok(recv(socket.as_raw_fd(), &mut buffer, MsgFlags::empty())?);
            let length = self.socket.async_io(Interest::READABLE, read).await?;
            if let Some(packet) = buffer.get(..length).and_then(ArpPacket::parse) {
                return Ok(packet);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_packets_for_ipv4_are_parsed() {
        let (sender_ip, target_ip) = (Ipv4Addr::new(192, 0, 2, 1), Ipv4Addr::new(192, 0, 2, 2));
        let packet = ArpPacket { sender_mac: [2, 3, 4, 5, 6, 7], sender_ip, target_ip };
        let mut bytes = packet.encode_request();
        assert_eq!(ArpPacket::parse(&bytes), Some(packet));
        assert_eq!(ArpPacket::parse(&bytes[..PACKET_BYTES - 1]), None);
        bytes[2] = 0x86;
        assert_eq!(ArpPacket::parse(&bytes), None);
    }
}
