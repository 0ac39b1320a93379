//! Well-known IPv4 networks, and the bits of the packet mark that Orlop uses.

use std::net::Ipv4Addr;

use crate::Ipv4Net;

/// Loopback addresses.
pub const LOOPBACK: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8);

/// Packet mark of connections to masquerade, unless their backend is on this node.
pub const MASQUERADE_MARK: u32 = 0x4000;
/// Packet mark of the cluster's traffic, while it passes the firewalls of a node.
pub const CLUSTER_MARK: u32 = 0x1000;
