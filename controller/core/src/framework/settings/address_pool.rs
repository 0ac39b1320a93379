//! Addresses that load balancers can get.

use std::net::IpAddr;
use std::str::FromStr;

use formats::cidr::{IpFamily, IpNet};
use ipnet::{Ipv4Subnets, Ipv6Subnets};

/// Consecutive addresses of one family, written as `FIRST-LAST`, as a CIDR, or as one address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{first}-{last}")]
pub struct AddressRange {
    first: IpAddr,
    last: IpAddr,
}

/// Text that is not an [`AddressRange`].
#[derive(Debug, thiserror::Error)]
#[error(
    "expected addresses such as 192.168.1.200-192.168.1.220, 192.168.1.224/28 or 2001:db8::100/120"
)]
pub struct InvalidAddressRange;

impl AddressRange {
    /// Returns the smallest list of networks that covers exactly this range.
    pub fn networks(self) -> Vec<IpNet> {
        match (self.first, self.last) {
            (IpAddr::V4(first), IpAddr::V4(last)) => {
                Ipv4Subnets::new(first, last, 0).map(IpNet::V4).collect()
            }
            (IpAddr::V6(first), IpAddr::V6(last)) => {
                Ipv6Subnets::new(first, last, 0).map(IpNet::V6).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Returns the IP family.
    pub fn family(self) -> IpFamily {
        IpFamily::of(self.first)
    }

    /// Returns the addresses that can be allocated, in ascending order.
    pub(crate) fn addresses(self) -> impl Iterator<Item = IpAddr> {
        let network_addresses =
            |network| (0..=u128::MAX).map_while(move |offset| formats::cidr::nth(network, offset));
        self.networks()
            .into_iter()
            .flat_map(network_addresses)
            .filter(move |address| self.contains(*address))
    }

    /// Returns whether an address can be allocated. IPv4 addresses that end with 0 or 255 cannot:
    /// they are the network and broadcast addresses of most networks. The first address of an IPv6
    /// /64 belongs to its routers (RFC 4291).
    pub(crate) fn contains(self, address: IpAddr) -> bool {
        let is_special = match address {
            IpAddr::V4(address) => matches!(address.octets()[3], 0 | 255),
            IpAddr::V6(address) => address.to_bits().trailing_zeros() >= 64,
        };
        (self.first..=self.last).contains(&address) && !is_special
    }
}

impl FromStr for AddressRange {
    type Err = InvalidAddressRange;

    fn from_str(text: &str) -> Result<Self, InvalidAddressRange> {
        if let Ok(network) = text.parse::<IpNet>() {
            return Ok(AddressRange {
                first: network.network(),
                last: network.broadcast(),
            });
        }

        let (first, last) = text.split_once('-').unwrap_or((text, text));
        match (first.parse::<IpAddr>(), last.parse::<IpAddr>()) {
            (Ok(first), Ok(last)) if first <= last && first.is_ipv4() == last.is_ipv4() => {
                Ok(AddressRange { first, last })
            }
            _ => Err(InvalidAddressRange),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_ranges_networks_and_addresses() {
        let check = |text: &str, expected: Option<&str>| {
            let addresses = text.parse::<AddressRange>().ok().map(|range| {
                range
                    .addresses()
                    .take(3)
                    .map(|address| address.to_string())
                    .collect::<Vec<_>>()
                    .join(" ")
            });
            assert_eq!(addresses.as_deref(), expected, "{text}");
        };
        check("10.0.0.254-10.0.1.1", Some("10.0.0.254 10.0.1.1"));
        check("10.0.0.8/31", Some("10.0.0.8 10.0.0.9"));
        check("10.0.0.7", Some("10.0.0.7"));
        check("10.0.0.9-10.0.0.8", None);
        check("fd00::/64", Some("fd00::1 fd00::2 fd00::3"));
        check("fd00::ff-fd00::100", Some("fd00::ff fd00::100"));
        check("10.0.0.9-fd00::1", None);
    }
}
