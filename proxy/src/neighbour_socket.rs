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
    /// Opens a socket on the link `index` of the network namespace at `netns` (`None`: the current one).
    pub fn open(netns: Option<&Path>, index: u32, family: IpFamily) -> io::Result<Self> {
        match family {
            IpFamily::V4 => ArpSocket::open(netns, index).map(Self::Arp),
            IpFamily::V6 => NdpSocket::open(netns, index).map(Self::Ndp),
        }
    }

    /// Asks whether another host has an address. `own` is the MAC address of the device.
    pub fn probe(&self, own: Mac, address: IpAddr) -> io::Result<()> {
        match (self, address) {
            (Self::Arp(socket), IpAddr::V4(target_ip)) => socket.broadcast(&ArpPacket {
                sender_mac: own,
                sender_ip: Ipv4Addr::UNSPECIFIED,
                target_ip,
            }),
            (Self::Ndp(socket), IpAddr::V6(target)) => socket.solicit(own, target),
            _ => Err(io::ErrorKind::InvalidInput.into()),
        }
    }

    /// Tells all hosts that an address is at `own`.
    pub fn announce(&self, own: Mac, address: IpAddr) -> io::Result<()> {
        match (self, address) {
            (Self::Arp(socket), IpAddr::V4(ip)) => socket.broadcast(&ArpPacket {
                sender_mac: own,
                sender_ip: ip,
                target_ip: ip,
            }),
            (Self::Ndp(socket), IpAddr::V6(target)) => socket.advertise(own, target),
            _ => Err(io::ErrorKind::InvalidInput.into()),
        }
    }

    /// Waits for the next packet in which another host says that it has an address.
    pub async fn receive(&self) -> io::Result<Claim> {
        Ok(match self {
            Self::Arp(socket) => {
                let ArpPacket {
                    sender_mac: sender,
                    sender_ip,
                    target_ip,
                } = socket.receive().await?;
                Claim {
                    address: sender_ip.into(),
                    sender,
                    is_announcement: target_ip == sender_ip,
                }
            }
            Self::Ndp(socket) => {
                let it = socket.receive().await?;
                Claim {
                    address: it.target.into(),
                    sender: it.mac,
                    is_announcement: !it.is_solicited,
                }
            }
        })
    }
}
