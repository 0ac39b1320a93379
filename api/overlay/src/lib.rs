//! Types of the overlay network, which connects the nodes of a cluster through WireGuard.
//!
//! All of them are sent as JSON, and ignore unknown fields, so that neighbouring versions understand each other.

pub mod status;

/// Name of the network device with a node's overlay addresses. Packets that are routed to it are encrypted.
pub const DEVICE: &str = "orlop-wg";

/// Default UDP port of WireGuard. It differs from the usual 51820, which a VPN of the host may have.
pub const DEFAULT_PORT: u16 = 51843;
