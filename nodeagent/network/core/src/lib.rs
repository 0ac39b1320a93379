//! Decisions of a node's pod network, for IPv4 and IPv6. The crate `network` executes them.
//!
//! - [`peers`]: from the nodes of the cluster to the node's own pod CIDRs, and a route to the pods of each peer.
//! - [`routes`]: which of these routes may be plain ones, outside WireGuard.
//! - [`ipam`]: the addresses of pods.
//! - [`dhcp`]: the leases of their interfaces on the LAN.
//! - [`probes`]: from the answers of other nodes to those that are unreachable.
//! - [`firewall`]: the traffic that other firewalls of the host must accept.
//! - [`host_networks`]: overlaps between the CIDRs of the cluster and the host's own networks.
//!
//! It knows no objects of the Kubernetes API, because the container runtime depends on it.

pub mod dhcp;
pub mod firewall;
pub mod host_networks;
pub mod ipam;
pub mod peers;
pub mod probes;
pub mod routes;

use std::net::{IpAddr, SocketAddr};

pub use ipnet::IpNet;

/// What the pod network knows of its node and of the cluster. Lists have at most one entry for each IP family, unless
/// they say otherwise.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkConfig {
    /// Name of the node.
    pub node_name: String,
    /// IP addresses of the node.
    pub node_ips: Vec<IpAddr>,
    /// Pod CIDRs of the cluster. Pods have addresses of these families.
    pub cluster_cidrs: Vec<IpNet>,
    /// Service CIDRs of the cluster: any number for each IP family.
    pub service_cidrs: Vec<IpNet>,
    /// Service IPs of the cluster DNS, which each node serves itself.
    pub cluster_dns: Vec<IpAddr>,
    /// Addresses of all API servers.
    pub api_servers: Vec<SocketAddr>,
    /// Settings of a node with WireGuard, whose `node_ips` are overlay addresses. `None` in a local cluster.
    pub overlay: Option<OverlayConfig>,
    /// Whether pods can only connect to pods, nodes and servers of the cluster.
    pub denies_egress: bool,
}

/// Settings of a node whose traffic to other nodes is encrypted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OverlayConfig {
    /// CIDRs of the overlay addresses.
    pub cidrs: Vec<IpNet>,
    /// Address of the node in the network of its host.
    pub host_ip: IpAddr,
    /// Networks in which traffic need not be encrypted: any number for each IP family.
    pub trusted_networks: Vec<IpNet>,
}

/// Parses a list of addresses or networks that are separated by spaces.
#[cfg(test)]
fn list<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> Vec<T> {
    text.split_whitespace()
        .map(|word| word.parse().unwrap())
        .collect()
}
