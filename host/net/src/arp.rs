//! Sends ARP probes and announcements (RFC 5227), and receives the ARP packets of other hosts.

use std::io;
use std::net::Ipv4Addr;
use std::path::Path;

use crate::links::Mac;
use crate::packet_socket::PacketSocket;

/// Hardware type (Ethernet), protocol type (IPv4), and the lengths of their addresses.
const HEADER: [u8; 6] = [0, 1, 8, 0, 6, 4];
const REQUEST: [u8; 2] = [0, 1];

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
pub struct ArpSocket(PacketSocket);

// === impl ArpPacket ===

impl ArpPacket {
    fn parse(bytes: &[u8]) -> Option<ArpPacket> {
        let ip = |offset: usize| {
            bytes
                .get(offset..)?
                .first_chunk::<4>()
                .copied()
                .map(Ipv4Addr::from)
        };
        let packet = ArpPacket {
            sender_mac: *bytes.get(8..)?.first_chunk()?,
            sender_ip: ip(14)?,
            target_ip: ip(24)?,
        };
        bytes.starts_with(&HEADER).then_some(packet)
    }

    fn encode_request(&self) -> Vec<u8> {
        let sender = self.sender_ip.octets();
        let target = self.target_ip.octets();
        [
            &HEADER[..],
            &REQUEST,
            &self.sender_mac,
            &sender,
            &Mac::default(),
            &target,
        ]
        .concat()
    }
}

// === impl ArpSocket ===

impl ArpSocket {
    /// Opens a socket on the link `index` of the network namespace at `netns` (`None`: the current one).
    pub fn open(netns: Option<&Path>, index: u32) -> io::Result<ArpSocket> {
        PacketSocket::open(netns, index, libc::ETH_P_ARP as u16, &[]).map(ArpSocket)
    }

    /// Sends a request to all hosts of the network.
    pub fn broadcast(&self, request: &ArpPacket) -> io::Result<()> {
        self.0.send(&request.encode_request(), [0xff; 6])
    }

    /// Waits for the next request or reply of another host.
    pub async fn receive(&self) -> io::Result<ArpPacket> {
        self.0.receive(ArpPacket::parse).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_packets_for_ipv4_are_parsed() {
        let sender_ip = Ipv4Addr::new(192, 0, 2, 1);
        let target_ip = Ipv4Addr::new(192, 0, 2, 2);
        let packet = ArpPacket {
            sender_mac: [2, 3, 4, 5, 6, 7],
            sender_ip,
            target_ip,
        };
        let mut bytes = packet.encode_request();
        assert_eq!(ArpPacket::parse(&bytes), Some(packet));
        assert_eq!(ArpPacket::parse(&bytes[..bytes.len() - 1]), None);
        bytes[2] = 0x86;
        assert_eq!(ArpPacket::parse(&bytes), None);
    }
}
