//! Probes and announcements in the protocol of their family: ARP for IPv4, and NDP for IPv6.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use formats::cidr::IpFamily;
use hostnet::arp::{ArpPacket, ArpSocket};
use hostnet::ndp::NdpSocket;
use proxy_core::announcer::{Claim, Mac};

/// Socket on one network device, for the addresses of one family.
pub enum NeighbourSocket {
    /// IPv4.
    Arp(ArpSocket),
    /// IPv6.
    Ndp(NdpSocket),
}

impl NeighbourSocket {
    /// Opens a socket on the link `index` of the network namespace at `netns` (`None`: the current
    /// one).
    ///
    /// # Errors
    /// If the namespace cannot be entered, or the packet socket cannot be opened.
    pub fn open(netns: Option<&Path>, index: u32, family: IpFamily) -> io::Result<Self> {
        match family {
            IpFamily::V4 => ArpSocket::open(netns, index).map(Self::Arp),
            IpFamily::V6 => NdpSocket::open(netns, index).map(Self::Ndp),
        }
    }

    /// Asks whether another host has an address. `local_mac` is the MAC address of the device.
    ///
    /// # Errors
    /// If the address is of the other family, or the packet cannot be sent.
    pub fn probe(&self, local_mac: Mac, address: IpAddr) -> io::Result<()> {
        match (self, address) {
            (Self::Arp(socket), IpAddr::V4(target_ip)) => socket.broadcast(&ArpPacket {
                sender_mac: local_mac,
                sender_ip: Ipv4Addr::UNSPECIFIED,
                target_ip,
            }),
            (Self::Ndp(socket), IpAddr::V6(target)) => socket.solicit(local_mac, target),
            _ => Err(io::ErrorKind::InvalidInput.into()),
        }
    }

    /// Tells all hosts that an address is at `local_mac`.
    ///
    /// # Errors
    /// If the address is of the other family, or the packet cannot be sent.
    pub fn announce(&self, local_mac: Mac, address: IpAddr) -> io::Result<()> {
        match (self, address) {
            (Self::Arp(socket), IpAddr::V4(ip)) => socket.broadcast(&ArpPacket {
                sender_mac: local_mac,
                sender_ip: ip,
                target_ip: ip,
            }),
            (Self::Ndp(socket), IpAddr::V6(target)) => socket.advertise(local_mac, target),
            _ => Err(io::ErrorKind::InvalidInput.into()),
        }
    }

    /// Waits for the next packet in which another host says that it has an address.
    ///
    /// # Errors
    /// If the socket cannot be read.
    pub async fn receive(&self) -> io::Result<Claim> {
        match self {
            Self::Arp(socket) => {
                let packet = socket.receive().await?;
                Ok(Claim {
                    address: packet.sender_ip.into(),
                    sender: packet.sender_mac,
                    is_announcement: packet.target_ip == packet.sender_ip,
                })
            }
            Self::Ndp(socket) => {
                let advertisement = socket.receive().await?;
                Ok(Claim {
                    address: advertisement.target.into(),
                    sender: advertisement.mac,
                    is_announcement: !advertisement.is_solicited,
                })
            }
        }
    }
}
