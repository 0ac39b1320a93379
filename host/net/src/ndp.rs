//! Sends neighbour solicitations and advertisements (RFC 4861), and receives the advertisements of other hosts.

use std::io;
use std::net::Ipv6Addr;
use std::path::Path;

use etherparse::icmpv6::{self, NeighborAdvertisementHeader};
use etherparse::{Icmpv6Header, Icmpv6Type, IpNumber, Ipv6Header};

use crate::links::Mac;
use crate::packet_socket::PacketSocket;

/// Protocol number of ICMPv6.
pub const ICMPV6: u8 = IpNumber::IPV6_ICMP.0;
/// ICMPv6 type of a neighbour solicitation.
pub const SOLICITATION: u8 = icmpv6::TYPE_NEIGHBOR_SOLICITATION;
/// ICMPv6 type of a neighbour advertisement.
pub const ADVERTISEMENT: u8 = icmpv6::TYPE_NEIGHBOR_ADVERTISEMENT;
/// Hop limit of all packets. It proves that no router has forwarded them.
const HOP_LIMIT: u8 = 255;
/// Bytes that an advertisement has at these offsets: next header, hop limit, type and code.
const ADVERTISEMENT_BYTES: [(u32, u8); 4] =
    [(6, ICMPV6), (7, HOP_LIMIT), (40, ADVERTISEMENT), (41, 0)];
const OPTION_SOURCE_MAC: u8 = 1;
const OPTION_TARGET_MAC: u8 = 2;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const SOLICITED_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0);

/// Statement of a host that it has an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Advertisement {
    /// The address.
    pub target: Ipv6Addr,
    /// MAC address of the host.
    pub mac: Mac,
    /// Whether it answers a solicitation.
    pub is_solicited: bool,
}

/// Packet socket for neighbour discovery on one network device.
pub struct NdpSocket(PacketSocket);

// === impl Advertisement ===

impl Advertisement {
    /// Returns `None` also for an advertisement without a MAC address.
    fn parse(bytes: &[u8]) -> Option<Advertisement> {
        if !ADVERTISEMENT_BYTES
            .iter()
            .all(|(offset, byte)| bytes.get(*offset as usize) == Some(byte))
        {
            return None;
        }

        // Error ignored: any host on the link can send truncated packets, which are skipped.
        let (header, body) = Icmpv6Header::from_slice(bytes.get(Ipv6Header::LEN..)?).ok()?;
        let Icmpv6Type::NeighborAdvertisement(flags) = header.icmp_type else {
            return None;
        };

        let (target, mut options) = body.split_first_chunk::<16>()?;
        loop {
            // The length is in units of 8 bytes.
            match *options.first_chunk::<8>()? {
                [OPTION_TARGET_MAC, 1, mac @ ..] => {
                    return Some(Advertisement {
                        target: (*target).into(),
                        mac,
                        is_solicited: flags.solicited,
                    });
                }
                [_, 0, ..] => return None,
                [_, length, ..] => options = options.get(usize::from(length) * 8..)?,
            }
        }
    }
}

// === impl NdpSocket ===

impl NdpSocket {
    /// Opens a socket on the link `index` of the network namespace at `netns` (`None`: the current one).
    pub fn open(netns: Option<&Path>, index: u32) -> io::Result<NdpSocket> {
        PacketSocket::open(netns, index, libc::ETH_P_IPV6 as u16, &ADVERTISEMENT_BYTES)
            .map(NdpSocket)
    }

    /// Asks which host has `target`. The answer goes to `own`.
    ///
    /// The source is a link-local address. The unspecified one would mean duplicate address detection: the answer would
    /// look like an announcement, and a host that is just configuring the address would give it up.
    pub fn solicit(&self, own: Mac, target: Ipv6Addr) -> io::Result<()> {
        let [a, b, c, d, e, f] = own;
        let source = Ipv6Addr::from([
            0xfe,
            0x80,
            0,
            0,
            0,
            0,
            0,
            0,
            a ^ 2,
            b,
            c,
            0xff,
            0xfe,
            d,
            e,
            f,
        ]);
        let group = Ipv6Addr::from_bits(SOLICITED_NODES.to_bits() | (target.to_bits() & 0xff_ffff));

        let body = encode_body(target, OPTION_SOURCE_MAC, own);
        let packet = encode_packet(source, group, Icmpv6Type::NeighborSolicitation, &body)?;
        self.0.send(&packet, multicast_mac(group))
    }

    /// Tells all hosts that know `target` that it is now at `own`.
    pub fn advertise(&self, own: Mac, target: Ipv6Addr) -> io::Result<()> {
        self.0.send(
            &unsolicited_advertisement(own, target)?,
            multicast_mac(ALL_NODES),
        )
    }

    /// Waits for the next advertisement of another host.
    pub async fn receive(&self) -> io::Result<Advertisement> {
        self.0.receive(Advertisement::parse).await
    }
}

fn unsolicited_advertisement(mac: Mac, target: Ipv6Addr) -> io::Result<Vec<u8>> {
    let message_type = Icmpv6Type::NeighborAdvertisement(NeighborAdvertisementHeader {
        router: false,
        solicited: false,
        r#override: true,
    });
    let body = encode_body(target, OPTION_TARGET_MAC, mac);
    encode_packet(target, ALL_NODES, message_type, &body)
}

/// Encodes what follows the ICMPv6 header: the target, and one option with a MAC address.
fn encode_body(target: Ipv6Addr, option: u8, mac: Mac) -> Vec<u8> {
    // The length of an option is in units of 8 bytes.
    [target.octets().as_slice(), &[option, 1], &mac].concat()
}

/// Prepends the IPv6 and ICMPv6 headers to `body`. Fails only if `body` is too long for a packet.
fn encode_packet(
    source: Ipv6Addr,
    destination: Ipv6Addr,
    message_type: Icmpv6Type,
    body: &[u8],
) -> io::Result<Vec<u8>> {
    let mut ip = Ipv6Header {
        next_header: IpNumber::IPV6_ICMP,
        hop_limit: HOP_LIMIT,
        source: source.octets(),
        destination: destination.octets(),
        ..Ipv6Header::default()
    };
    let icmp = Icmpv6Header::with_checksum(message_type, ip.source, ip.destination, body)
        .map_err(io::Error::other)?;
    ip.set_payload_length(icmp.header_len() + body.len())
        .map_err(io::Error::other)?;

    Ok([ip.to_bytes().as_slice(), &icmp.to_bytes(), body].concat())
}

fn multicast_mac(group: Ipv6Addr) -> Mac {
    let [.., a, b, c, d] = group.octets();
    [0x33, 0x33, a, b, c, d]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_advertisements_from_the_link_are_parsed() {
        let mac = [2, 3, 4, 5, 6, 7];
        let target = "2001:db8::7".parse().unwrap();
        let bytes = unsolicited_advertisement(mac, target).unwrap();
        assert_eq!(
            Advertisement::parse(&bytes),
            Some(Advertisement {
                target,
                mac,
                is_solicited: false
            })
        );
        assert_eq!(Advertisement::parse(&bytes[..bytes.len() - 1]), None);
        // Hop limit, type of the message, type and length of the option.
        for (offset, byte) in [
            (7, 254),
            (40, SOLICITATION),
            (64, OPTION_SOURCE_MAC),
            (65, 0),
        ] {
            let mut changed = bytes.clone();
            changed[offset] = byte;
            assert_eq!(Advertisement::parse(&changed), None, "{offset}");
        }
    }
}
