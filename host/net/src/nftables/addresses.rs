//! IPv4 and IPv6 addresses in rules and sets.

use std::net::IpAddr;

use super::{FAMILY_IPV4, FAMILY_IPV6, NftExpr};
use crate::{IpFamily, IpNet};

/// Address in the IP header of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeaderAddress {
    /// Source address.
    Source,
    /// Destination address.
    Destination,
}

/// Returns the family of the tables that see only packets of one IP family (`NFPROTO_*`).
pub fn table_family(family: IpFamily) -> u8 {
    match family {
        IpFamily::V4 => FAMILY_IPV4,
        IpFamily::V6 => FAMILY_IPV6,
    }
}

/// Returns an address in network byte order.
pub fn address_bytes(ip: impl Into<IpAddr>) -> Vec<u8> {
    match ip.into() {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

/// Returns the number of consecutive registers that an address fills.
pub fn address_registers(family: IpFamily) -> u32 {
    match family {
        IpFamily::V4 => 1,
        IpFamily::V6 => 4,
    }
}

/// Returns the expression that loads an address of the packet, which must be of `family`.
pub fn load_address(family: IpFamily, register: u32, address: HeaderAddress) -> NftExpr {
    let offset = match (family, address) {
        (IpFamily::V4, HeaderAddress::Source) => 12,
        (IpFamily::V4, HeaderAddress::Destination) => 16,
        (IpFamily::V6, HeaderAddress::Source) => 8,
        (IpFamily::V6, HeaderAddress::Destination) => 24,
    };
    NftExpr::NetworkHeader {
        register,
        offset,
        length: 4 * address_registers(family),
    }
}

/// Returns expressions that continue only for packets of `family`, in a table of the family inet.
pub fn match_family(family: IpFamily, register: u32) -> [NftExpr; 2] {
    [
        NftExpr::Family { register },
        NftExpr::Equal {
            register,
            value: vec![table_family(family)],
        },
    ]
}

/// Returns expressions that continue only if an address of the packet is inside (or outside) a network. The packet must
/// be of the network's family.
pub fn match_network(
    network: impl Into<IpNet>,
    register: u32,
    address: HeaderAddress,
    inside: bool,
) -> [NftExpr; 3] {
    let network = network.into();
    let value = address_bytes(network.network());
    let compare = if inside {
        NftExpr::Equal { register, value }
    } else {
        NftExpr::NotEqual { register, value }
    };
    [
        load_address(IpFamily::of(network), register, address),
        NftExpr::Mask {
            register,
            mask: address_bytes(network.netmask()),
        },
        compare,
    ]
}
