//! Sends ARP probes and announcements (RFC 5227), and receives the ARP packets of other hosts.

use std::io;
use std::net::Ipv4Addr;
use std::path::Path;

use etherparse::{ArpEthIpv4Packet, ArpOperation};

use crate::links::Mac;
use crate::packet_socket::PacketSocket;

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
    /// Returns `None` unless `bytes` is a complete packet for Ethernet and IPv4.
    fn parse(bytes: &[u8]) -> Option<ArpPacket> {
        // Error ignored: any host on the link can send malformed packets, which are skipped.
        let packet = etherparse::ArpPacket::from_slice(bytes).ok()?;
        let packet = packet.try_eth_ipv4().ok()?;
        Some(ArpPacket {
            sender_mac: packet.sender_mac,
            sender_ip: packet.sender_ipv4_addr(),
            target_ip: packet.target_ipv4_addr(),
        })
    }

    fn encode_request(&self) -> [u8; ArpEthIpv4Packet::LEN] {
        let request = ArpEthIpv4Packet {
            operation: ArpOperation::REQUEST,
            sender_mac: self.sender_mac,
            sender_ipv4: self.sender_ip.octets(),
            target_mac: Mac::default(),
            target_ipv4: self.target_ip.octets(),
        };
        request.to_bytes()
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
