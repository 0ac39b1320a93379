//! IP families, and functions for networks that [`IpNet`] lacks.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

pub use ipnet::IpNet;

/// Port on which a node listens for the queries to port 53 of the cluster DNS. A socket on port 53 would conflict with
/// a DNS server of the host that listens on all addresses.
pub const DNS_LISTEN_PORT: u16 = 10253;
/// TCP port at which a node receives the blocks of its replicas.
pub const REPLICATION_PORT: u16 = 10251;

/// Version of the Internet Protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, derive_more::Display)]
#[display("{}", self.name())]
pub enum IpFamily {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl IpFamily {
    /// Both families.
    pub const ALL: [IpFamily; 2] = [IpFamily::V4, IpFamily::V6];

    /// Returns the name in the Kubernetes API: `IPv4` or `IPv6`.
    pub fn name(self) -> &'static str {
        match self {
            IpFamily::V4 => "IPv4",
            IpFamily::V6 => "IPv6",
        }
    }

    /// Returns the family with this [name](Self::name).
    pub fn from_name(name: &str) -> Option<IpFamily> {
        IpFamily::ALL
            .into_iter()
            .find(|family| family.name() == name)
    }

    /// Returns the other family.
    pub fn other(self) -> IpFamily {
        match self {
            IpFamily::V4 => IpFamily::V6,
            IpFamily::V6 => IpFamily::V4,
        }
    }

    /// Returns the unspecified address: `0.0.0.0` or `::`.
    pub fn unspecified(self) -> IpAddr {
        match self {
            IpFamily::V4 => Ipv4Addr::UNSPECIFIED.into(),
            IpFamily::V6 => Ipv6Addr::UNSPECIFIED.into(),
        }
    }

    /// Returns whether an address or a network is of this family.
    pub fn has(self, network: impl Into<IpNet>) -> bool {
        IpFamily::of(network) == self
    }

    /// Returns the family of an address or a network.
    pub fn of(network: impl Into<IpNet>) -> IpFamily {
        match network.into() {
            IpNet::V4(_) => IpFamily::V4,
            IpNet::V6(_) => IpFamily::V6,
        }
    }

    /// Returns the first address or network of this family.
    pub fn first<T: Into<IpNet> + Copy>(self, list: &[T]) -> Option<T> {
        list.iter().copied().find(|item| self.has(*item))
    }
}

/// Returns whether an address is valid only on one link: 169.254.0.0/16 or fe80::/10.
pub fn is_link_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}

/// Returns whether a cloud's metadata service, which hands out the credentials of a host, can have this address. In IPv6,
/// the addresses of AWS and Google Cloud are not link-local, nor is the address of Alibaba Cloud in
/// IPv4.
pub fn may_be_cloud_metadata(ip: IpAddr) -> bool {
    let is_known = |first, second| ip == Ipv6Addr::new(first, second, 0, 0, 0, 0, 0, 0x254);
    let is_alibaba = ip.to_canonical() == IpAddr::from([100, 100, 100, 200]);
    is_link_local(ip.to_canonical())
        || is_alibaba
        || is_known(0xfd00, 0xec2)
        || is_known(0xfd20, 0xce)
}

/// Returns whether two networks have common addresses.
pub fn overlap(one: impl Into<IpNet>, other: impl Into<IpNet>) -> bool {
    let one = one.into();
    let other = other.into();
    one.contains(&other) || other.contains(&one)
}

/// Returns the address at an offset from the network address. `None` if the network is smaller.
pub fn nth(network: IpNet, offset: u128) -> Option<IpAddr> {
    let number = number(network.network()).checked_add(offset)?;
    let ip = match network {
        IpNet::V4(_) => IpAddr::V4(Ipv4Addr::from_bits(number.try_into().ok()?)),
        IpNet::V6(_) => IpAddr::V6(Ipv6Addr::from_bits(number)),
    };
    network.contains(&ip).then_some(ip)
}

/// Returns an address's offset from the network address. `None` if it is not in the network.
pub fn offset(network: IpNet, ip: IpAddr) -> Option<u128> {
    network
        .contains(&ip)
        .then(|| number(ip) - number(network.network()))
}

/// Returns the offset of a network's last address.
pub fn last_offset(network: IpNet) -> u128 {
    number(network.hostmask())
}

fn number(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => ip.to_bits().into(),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn net(text: &str) -> IpNet {
        text.parse().unwrap()
    }

    #[test]
    fn offsets_end_with_the_network() {
        for (network, last, last_ip) in [
            ("10.244.1.0/24", 255, "10.244.1.255"),
            ("0.0.0.0/0", u32::MAX.into(), "255.255.255.255"),
            (
                "fd00:1::/64",
                u64::MAX.into(),
                "fd00:1::ffff:ffff:ffff:ffff",
            ),
        ] {
            let network = net(network);
            let last_ip = last_ip.parse().unwrap();
            assert_eq!(
                (last_offset(network), offset(network, last_ip)),
                (last, Some(last))
            );
            assert_eq!(
                (nth(network, last), nth(network, last + 1)),
                (Some(last_ip), None)
            );
            assert_eq!(nth(network, u128::MAX), None);
        }
        assert_eq!(
            offset(net("10.244.1.0/24"), "10.244.0.7".parse().unwrap()),
            None
        );
    }

    #[test]
    fn metadata_services_are_recognised_in_both_families() {
        for ip in [
            "169.254.169.254",
            "::ffff:169.254.169.254",
            "fe80::a9fe:a9fe",
            "fd00:ec2::254",
            "fd20:ce::254",
        ] {
            assert!(may_be_cloud_metadata(ip.parse().unwrap()), "{ip}");
        }
        assert!(!may_be_cloud_metadata("fd00:10:244::254".parse().unwrap()));
    }

    #[test]
    fn networks_overlap_only_within_a_family() {
        for other in ["10.244.0.0/16", "10.244.1.128/25", "0.0.0.0/0"] {
            assert!(overlap(net("10.244.1.0/24"), net(other)), "{other}");
        }
        for other in ["10.244.2.0/24", "::/0"] {
            assert!(!overlap(net("10.244.1.0/24"), net(other)), "{other}");
        }
        assert!(overlap(net("fd00::/48"), net("fd00:0:0:1::/64")));
    }
}
