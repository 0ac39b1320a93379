//! Addresses that load balancers can get.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use ipnet::{Ipv4AddrRange, Ipv4Net, Ipv4Subnets};

/// Consecutive addresses, written as `FIRST-LAST`, as a CIDR, or as one address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddressRange {
    first: Ipv4Addr,
    last: Ipv4Addr,
}

/// Text that is not an [`AddressRange`].
#[derive(Debug, thiserror::Error)]
#[error("expected IPv4 addresses such as 192.168.1.200-192.168.1.220 or 192.168.1.224/28")]
pub struct InvalidAddressRange;

impl AddressRange {
    /// Returns the smallest list of networks that covers exactly this range.
    pub fn networks(self) -> impl Iterator<Item = Ipv4Net> {
        Ipv4Subnets::new(self.first, self.last, 0)
    }

    /// Returns the addresses that can be allocated, in ascending order.
    pub(crate) fn addresses(self) -> impl Iterator<Item = Ipv4Addr> {
        Ipv4AddrRange::new(self.first, self.last).filter(move |address| self.contains(*address))
    }

    /// Returns whether an address can be allocated. Those that end with 0 or 255 cannot: they are the network and
    /// broadcast addresses of most networks.
    pub(crate) fn contains(self, address: Ipv4Addr) -> bool {
        (self.first..=self.last).contains(&address) && !matches!(address.octets()[3], 0 | 255)
    }
}

impl FromStr for AddressRange {
    type Err = InvalidAddressRange;

    fn from_str(text: &str) -> Result<Self, InvalidAddressRange> {
        if let Ok(network) = text.parse::<Ipv4Net>() {
            return Ok(AddressRange { first: network.network(), last: network.broadcast() });
        }
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        match (first.parse(), last.parse()) {
            (Ok(first), Ok(last)) if first <= last => Ok(AddressRange { first, last }),
            _ => Err(InvalidAddressRange),
        }
    }
}

impl fmt::Display for AddressRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.first, self.last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_ranges_networks_and_addresses() {
        let check = |text: &str, expected: Option<&str>| {
            let addresses = text.parse::<AddressRange>().ok().map(|range| {
                range.addresses().map(|address| address.to_string()).collect::<Vec<_>>().join(" ")
            });
            assert_eq!(addresses.as_deref(), expected, "{text}");
        };
        check("10.0.0.254-10.0.1.1", Some("10.0.0.254 10.0.1.1"));
        check("10.0.0.8/31", Some("10.0.0.8 10.0.0.9"));
        check("10.0.0.7", Some("10.0.0.7"));
        check("10.0.0.9-10.0.0.8", None);
        check("fd00::/64", None);
    }
}
