//! Reads the addresses of IP packets, and lowers the maximum segment size (MSS) of TCP to fit a path.

use std::net::IpAddr;

use etherparse::checksum::Sum16BitWords;
use etherparse::tcp_option::{KIND_END, KIND_MAXIMUM_SEGMENT_SIZE, KIND_NOOP};
use etherparse::{IpNumber, Ipv4Header, Ipv6Header, TcpHeader, TcpHeaderSlice};

/// Length of a TCP header without options.
const TCP_HEADER: usize = TcpHeader::MIN_LEN;
/// Offset of the checksum in a TCP header.
const TCP_CHECKSUM: usize = 16;
/// First byte of an IPv4 header without options: version 4, and a length of 5 words.
const IPV4_WITHOUT_OPTIONS: u8 = 0x45;

/// Addresses and length of an IP packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// Source address.
    pub source: IpAddr,
    /// Destination address.
    pub destination: IpAddr,
    /// Length in bytes, without the padding of WireGuard.
    pub length: usize,
}

/// IP header without options and extensions. The kernel validates those, so the tunnel does not.
enum FixedHeader {
    V4(Ipv4Header),
    V6(Ipv6Header),
}

impl FixedHeader {
    fn parse(packet: &[u8]) -> Option<Self> {
        if is_ipv4(packet) {
            let mut fixed = bytes::<{ Ipv4Header::MIN_LEN }>(packet, 0)?;
            fixed[0] = IPV4_WITHOUT_OPTIONS;
            // Error ignored: version and length are valid, and nothing else is checked.
            let (header, _) = Ipv4Header::from_slice(&fixed).ok()?;
            Some(Self::V4(header))
        } else {
            // Error ignored: `None` stands for a packet that is truncated or not IP.
            let (header, _) = Ipv6Header::from_slice(packet).ok()?;
            Some(Self::V6(header))
        }
    }
}

/// Returns the header of an IPv4 or IPv6 packet. `None` if it is neither, or is truncated.
pub fn addresses(packet: &[u8]) -> Option<Header> {
    let header = match FixedHeader::parse(packet)? {
        FixedHeader::V4(ip) => Header {
            source: ip.source.into(),
            destination: ip.destination.into(),
            length: ip.total_len.into(),
        },
        FixedHeader::V6(ip) => Header {
            source: ip.source.into(),
            destination: ip.destination.into(),
            length: Ipv6Header::LEN + usize::from(ip.payload_length),
        },
    };
    if header.length < Ipv4Header::MIN_LEN || header.length > packet.len() {
        return None;
    }
    Some(header)
}

/// Lowers the MSS in a SYN segment, so that the segments of its connection fit into `mtu` bytes.
/// Without this, a client outside the cluster would depend on ICMP.
pub fn clamp_mss(packet: &mut [u8], mtu: u16) {
    let Some((tcp_offset, mss_offset)) = find_mss(packet) else {
        return;
    };
    let ip_header = if is_ipv4(packet) {
        Ipv4Header::MIN_LEN
    } else {
        Ipv6Header::LEN
    };
    let limit = mtu.saturating_sub((ip_header + TCP_HEADER) as u16);

    let tcp = &mut packet[tcp_offset..];
    let previous = u16::from_be_bytes([tcp[mss_offset], tcp[mss_offset + 1]]);
    if previous <= limit {
        return;
    }
    tcp[mss_offset..mss_offset + 2].copy_from_slice(&limit.to_be_bytes());

    // Update the checksum incrementally (RFC 1624). At an odd offset, the two bytes of the MSS are
    // in different words of the sum, so they count in reverse order.
    let to_bytes = if mss_offset.is_multiple_of(2) {
        u16::to_be_bytes
    } else {
        u16::to_le_bytes
    };
    let checksum = Sum16BitWords::new()
        .add_2bytes([!tcp[TCP_CHECKSUM], !tcp[TCP_CHECKSUM + 1]])
        .add_2bytes(to_bytes(!previous))
        .add_2bytes(to_bytes(limit))
        .ones_complement();
    // The sum is in network byte order already.
    tcp[TCP_CHECKSUM..TCP_CHECKSUM + 2].copy_from_slice(&checksum.to_ne_bytes());
}

/// Returns the offset of the TCP header in a SYN segment, and the offset of the MSS in that header.
fn find_mss(packet: &[u8]) -> Option<(usize, usize)> {
    let tcp_offset = match FixedHeader::parse(packet)? {
        FixedHeader::V4(ip) if ip.protocol == IpNumber::TCP && ip.fragment_offset.value() == 0 => {
            let words_with_options = packet[0] & 0x0f;
            usize::from(words_with_options) * 4
        }
        FixedHeader::V6(ip) if ip.next_header == IpNumber::TCP => Ipv6Header::LEN,
        _ => return None,
    };
    // Error ignored: a malformed segment is forwarded unchanged.
    let tcp = TcpHeaderSlice::from_slice(packet.get(tcp_offset..)?).ok()?;
    if !tcp.syn() {
        return None;
    }

    // The option iterator of etherparse stops at unknown options, which can precede the MSS.
    let header = tcp.slice();
    let mut offset = TCP_HEADER;
    loop {
        match *header.get(offset)? {
            KIND_END => return None,
            KIND_NOOP => offset += 1,
            KIND_MAXIMUM_SEGMENT_SIZE => {
                let [_kind, length, _, _] = bytes(header, offset)?;
                if length != 4 {
                    return None;
                }
                return Some((tcp_offset, offset + 2));
            }
            _ => offset += usize::from(*header.get(offset + 1)?).max(2),
        }
    }
}

fn is_ipv4(packet: &[u8]) -> bool {
    packet.first().is_some_and(|byte| byte >> 4 == 4)
}

fn bytes<const N: usize>(packet: &[u8], at: usize) -> Option<[u8; N]> {
    packet.get(at..)?.first_chunk().copied()
}

#[cfg(test)]
mod tests {
    use rand::{Rng, SeedableRng};

    use super::*;

    const TCP: u8 = 6;
    const SYN: u8 = 0x02;

    /// Returns a segment with these flags and 8 bytes of options.
    fn segment(ip_header: usize, flags: u8, options: [u8; 8]) -> Vec<u8> {
        let mut packet = vec![0; ip_header + TCP_HEADER];
        if ip_header == 20 {
            (packet[0], packet[3], packet[9]) = (0x45, 48, TCP);
        } else {
            (packet[0], packet[5], packet[6]) = (0x60, 28, TCP);
        }
        (
            packet[ip_header + 12],
            packet[ip_header + 13],
            packet[ip_header + TCP_CHECKSUM],
        ) = (7 << 4, flags, 0xab);
        [&packet[..], &options].concat()
    }

    fn sum(packet: &[u8]) -> u32 {
        packet
            .chunks(2)
            .map(|word| u32::from(u16::from_be_bytes([word[0], word[1]])))
            .sum::<u32>()
            % 0xffff
    }

    #[test]
    fn mss_of_syn_segments_is_lowered_and_the_checksum_stays_valid() {
        for (ip_header, flags, options, expected) in [
            (20, SYN, [2, 4, 0x05, 0xb4, 1, 1, 1, 0], Some(1240)),
            (40, SYN | 0x10, [1, 2, 4, 0x05, 0xa0, 1, 1, 0], Some(1220)),
            (20, SYN, [4, 2, 1, 1, 2, 4, 0x02, 0x18], Some(536)),
            (20, 0x10, [2, 4, 0x05, 0xb4, 1, 1, 1, 0], None),
        ] {
            let before = segment(ip_header, flags, options);
            let mut packet = before.clone();
            clamp_mss(&mut packet, 1280);
            let mss = find_mss(&packet).and_then(|(start, at)| bytes(&packet, start + at));
            assert_eq!(
                (mss.map(u16::from_be_bytes), sum(&packet)),
                (expected, sum(&before))
            );
            assert!(expected.is_some() || packet == before);
        }
    }

    #[test]
    fn damaged_packets_cause_no_panic() {
        let mut rng = rand_chacha::ChaCha8Rng::seed_from_u64(1);
        for _ in 0..20_000 {
            let mut packet = segment(
                if rng.random() { 20 } else { 40 },
                SYN,
                [2, 4, 0x05, 0xb4, 1, 1, 1, 0],
            );
            for _ in 0..3 {
                let at = rng.random_range(0..packet.len());
                packet[at] = rng.random();
            }
            packet.truncate(rng.random_range(0..100));
            clamp_mss(&mut packet, 1280);
            assert!(addresses(&packet).is_none_or(|header| header.length <= packet.len()));
        }
    }
}
