//! Functions for IPv4 networks that [`Ipv4Net`] lacks.

use std::net::Ipv4Addr;

use crate::Ipv4Net;

/// Loopback addresses.
pub const LOOPBACK: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8);

/// Returns the number of addresses, at most `u32::MAX`.
pub fn size(network: Ipv4Net) -> u32 {
    u32::try_from(1u64 << (32 - network.prefix_len())).unwrap_or(u32::MAX)
}

/// Returns the address at an offset from the network address.
pub fn nth(network: Ipv4Net, offset: u32) -> Option<Ipv4Addr> {
    (offset < size(network)).then(|| Ipv4Addr::from(u32::from(network.network()) + offset))
}

/// Returns an address's offset from the network address. `None` if it is not in the network.
pub fn offset(network: Ipv4Net, ip: Ipv4Addr) -> Option<u32> {
    network.contains(&ip).then(|| u32::from(ip) - u32::from(network.network()))
}

/// Returns whether two networks have common addresses.
pub fn overlap(one: Ipv4Net, other: Ipv4Net) -> bool {
    one.contains(&other) || other.contains(&one)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_and_overlaps() {
        let net = |text: &str| text.parse::<Ipv4Net>().unwrap();
        let node = net("10.244.1.0/24");
        assert_eq!((nth(node, 1), nth(node, 256)), (Some(Ipv4Addr::new(10, 244, 1, 1)), None));
        assert_eq!(offset(node, Ipv4Addr::new(10, 244, 1, 7)), Some(7));
        assert_eq!(offset(node, Ipv4Addr::new(10, 244, 2, 7)), None);
        for other in ["10.244.0.0/16", "10.244.1.128/25", "0.0.0.0/0"] {
            assert!(overlap(node, net(other)), "{other}");
        }
        assert!(!overlap(node, net("10.244.2.0/24")));
    }
}
