//! Selects the addresses of the nodes that Ingresses, Gateways and load balancers report in their
//! status.

use std::net::IpAddr;

use api_typed::load_balancer::{is_excluded, overlay_address};
use api_typed::node::is_node_ready;
use formats::cidr::IpFamily;
use k8s_openapi::api::core::v1::Node;

/// Returns the type and value of each IP address of a node outside the overlay network. Empty
/// unless the node is ready and serves load balancers.
pub fn offered(node: &Node) -> Vec<(&str, IpAddr)> {
    if !is_node_ready(node) || is_excluded(node) {
        return Vec::new();
    }
    let Some(status) = &node.status else {
        return Vec::new();
    };

    let overlay = IpFamily::ALL.map(|family| overlay_address(node, family));
    let mut addresses = Vec::new();
    for entry in status.addresses.iter().flatten() {
        if let Ok(ip) = entry.address.parse::<IpAddr>()
            && !overlay.contains(&Some(ip))
        {
            addresses.push((entry.type_.as_str(), ip));
        }
    }
    addresses
}

/// Returns the addresses that clients should use, IPv4 first. If a node has an `ExternalIP` of a
/// family, no `InternalIP` of that family is listed: a DNS record with both would send clients to
/// addresses that they cannot reach.
pub fn select<'a>(nodes: impl Iterator<Item = &'a Node>) -> Vec<IpAddr> {
    let addresses: Vec<_> = nodes.flat_map(offered).collect();
    let mut selected = Vec::new();
    for is_ipv4 in [true, false] {
        let family = || addresses.iter().filter(|(_, ip)| ip.is_ipv4() == is_ipv4);
        let wanted = if family().any(|(kind, _)| *kind == "ExternalIP") {
            "ExternalIP"
        } else {
            "InternalIP"
        };

        // Nodes behind one NAT have the same address.
        let mut seen = std::collections::BTreeSet::new();
        for &(kind, ip) in family() {
            if kind == wanted && seen.insert(ip) {
                selected.push(ip);
            }
        }
    }
    selected
}
