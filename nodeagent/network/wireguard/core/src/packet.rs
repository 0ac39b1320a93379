//! Reads the addresses of IP packets, and lowers the maximum segment size (MSS) of TCP to fit a path.

use std::net::IpAddr;

const TCP: u8 = 6;
const TCP_HEADER: usize = 20;
const TCP_CHECKSUM: usize = 16;
const SYN: u8 = 0x02;
const OPTION_END: u8 = 0;
const OPTION_NOP: u8 = 1;
const OPTION_MSS: u8 = 2;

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

/// Returns the header of an IPv4 or IPv6 packet. `None` if it is neither, or is truncated.
pub fn addresses(packet: &[u8]) -> Option<Header> {
    let number = |at| bytes(packet, at).map(|bytes| usize::from(u16::from_be_bytes(bytes)));
    let (source, destination, length, minimum) = match packet.first()? >> 4 {
        4 => (
            bytes::<4>(packet, 12)?.into(),
            bytes::<4>(packet, 16)?.into(),
            number(2)?,
            20,
        ),
        6 => (
            bytes::<16>(packet, 8)?.into(),
            bytes::<16>(packet, 24)?.into(),
            number(4)? + 40,
            40,
        ),
        _ => return None,
    };
    (minimum..=packet.len())
        .contains(&length)
        .then_some(Header {
            source,
            destination,
            length,
        })
}

/// Lowers the MSS in a SYN segment, so that the segments of its connection fit into `mtu` bytes. Without this, a client
/// outside the cluster would depend on ICMP.
pub fn clamp_mss(packet: &mut [u8], mtu: u16) {
    let Some((start, at)) = find_mss(packet) else {
        return;
    };
    let ip_header = if packet[0] >> 4 == 4 { 20 } else { 40 };
    let limit = mtu.saturating_sub(ip_header + TCP_HEADER as u16);
    let tcp = &mut packet[start..];
    let word = |tcp: &[u8], at: usize| u16::from_be_bytes([tcp[at], tcp[at + 1]]);
    let previous = word(tcp, at);
    if previous <= limit {
        return;
    }
    tcp[at..at + 2].copy_from_slice(&limit.to_be_bytes());
    // RFC 1624. At an odd offset, the two bytes are in different words of the sum.
    let aligned = |value: u16| {
        u32::from(if at.is_multiple_of(2) {
            value
        } else {
            value.swap_bytes()
        })
    };
    let mut sum = u32::from(!word(tcp, TCP_CHECKSUM)) + aligned(!previous) + aligned(limit);
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    tcp[TCP_CHECKSUM..TCP_CHECKSUM + 2].copy_from_slice(&(!(sum as u16)).to_be_bytes());
}

/// Returns the offset of the TCP header of a SYN segment, and that of the MSS in this header.
fn find_mss(packet: &[u8]) -> Option<(usize, usize)> {
    let first = *packet.first()?;
    let start = match first >> 4 {
        4 if *packet.get(9)? == TCP && u16::from_be_bytes(bytes(packet, 6)?) & 0x1fff == 0 => {
            usize::from(first & 0x0f) * 4
        }
        6 if *packet.get(6)? == TCP => 40,
        _ => return None,
    };
    let [offset, flags] = bytes(packet, start + 12)?;
    let header = packet
        .get(start..start + usize::from(offset >> 4) * 4)
        .filter(|_| flags & SYN != 0)?;
    let mut at = TCP_HEADER;
    loop {
        at += match *header.get(at)? {
            OPTION_END => return None,
            OPTION_NOP => 1,
            OPTION_MSS => return (bytes::<4>(header, at)?[1] == 4).then_some((start, at + 2)),
            _ => usize::from(*header.get(at + 1)?).max(2),
        };
    }
}

fn bytes<const N: usize>(packet: &[u8], at: usize) -> Option<[u8; N]> {
    packet.get(at..)?.first_chunk().copied()
}

#[cfg(test)]
mod tests {
    use rand::{Rng, SeedableRng};

    use super::*;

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
