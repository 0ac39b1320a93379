//! Well-known IPv4 networks.

use std::net::Ipv4Addr;

use crate::Ipv4Net;

/// Loopback addresses.
pub const LOOPBACK: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8);
