//! Decisions of the WireGuard process of a node (ADR 048). The crate `wireguard` executes them.
//!
//! - [`paths`]: which path to a peer carries packets, and which probes are sent to find out.
//! - [`probe`]: the messages that two hosts exchange for this, inside their WireGuard session.
//! - [`endpoints`]: the addresses at which this host may be reachable, and the addresses of a peer
//!   that are worth a probe.
//! - [`servers`]: the addresses at which a server may be reachable.
//! - [`ordering`]: which of the messages to and from different servers is the later one.
//! - [`rotation`]: when a key is added, and when the previous one is removed.
//! - [`packet`]: what is read from IP packets, and changed in them.
//! - [`routes`]: which peer a packet goes to, and the routes in the kernel.
//!
//! Times are durations since any fixed moment, on the monotonic clock.

pub mod endpoints;
pub mod ordering;
pub mod packet;
pub mod paths;
pub mod probe;
pub mod rotation;
pub mod routes;
pub mod servers;

#[cfg(test)]
mod simulation;

/// MTU in bytes that every path must have: the minimum of IPv6.
pub const MIN_MTU: u16 = 1280;
/// Largest MTU in bytes: the MTU of Ethernet, without the headers of IPv6 (40), UDP (8) and
/// WireGuard (32).
pub const MAX_MTU: u16 = 1420;

/// Parses a list of addresses or networks that are separated by spaces.
#[cfg(test)]
fn list<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> Vec<T> {
    text.split_whitespace()
        .map(|word| word.parse().unwrap())
        .collect()
}
