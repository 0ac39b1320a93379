//! Types of the overlay network, which connects the nodes of a cluster through WireGuard (ADR 048).
//!
//! All of them are sent as JSON, and ignore unknown fields, so that neighbouring versions understand each other.

pub mod peers;
pub mod protocol;
pub mod status;

/// Name of the network device with a node's overlay addresses. Packets that are routed to it are encrypted.
pub const DEVICE: &str = "orlop-wg";

/// Default UDP port of WireGuard. It differs from the usual 51820, which a VPN of the host may have.
pub const DEFAULT_PORT: u16 = 51843;

/// Returns whether an address can be reached from the internet, unless a firewall prevents it.
pub fn is_public(address: std::net::IpAddr) -> bool {
    match address {
        std::net::IpAddr::V4(ip) => {
            // 100.64.0.0/10, for the NAT of carriers (RFC 6598).
            let is_shared = ip.to_bits() >> 22 == 0x191;
            !(is_shared
                || ip.is_private()
                || ip.is_loopback()
                || ip.is_link_local()
                || ip.is_unspecified())
        }
        // 2000::/3
        std::net::IpAddr::V6(ip) => ip.segments()[0] >> 13 == 1,
    }
}
