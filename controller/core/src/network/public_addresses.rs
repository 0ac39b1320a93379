//! Selects the addresses of the nodes that Ingresses, Gateways and load balancers report in their status.

use std::net::IpAddr;

use api_typed::load_balancer::{is_excluded, overlay_address};
use api_typed::node::is_node_ready;
use formats::cidr::IpFamily;
use k8s_openapi::api::core::v1::Node;

/// Returns the type and value of each IP address of a node outside the overlay network. Empty unless the node is ready and
/// serves load balancers.
pub fn offered(node: &Node) -> Vec<(&str, IpAddr)> {
    let status = node
        .status
        .as_ref()
        .filter(|_| is_node_ready(node) && !is_excluded(node));
    let addresses = status
        .into_iter()
        .flat_map(|status| status.addresses.iter().flatten());
    let all = addresses.filter_map(|it| Some((it.type_.as_str(), it.address.parse().ok()?)));
    let overlay = IpFamily::ALL.map(|family| overlay_address(node, family));
    all.filter(|(_, ip)| !overlay.contains(&Some(*ip)))
        .collect()
}

/// Returns the addresses that clients should use, IPv4 first. If a node has an `ExternalIP` of a family, no `InternalIP`
/// of that family is listed: a DNS record with both would send clients to addresses that they cannot reach.
pub fn select<'a>(nodes: impl Iterator<Item = &'a Node>) -> Vec<IpAddr> {
    let all: Vec<_> = nodes.flat_map(offered).collect();
    let mut selected = Vec::new();
    for is_ipv4 in [true, false] {
        let family = || all.iter().filter(|(_, ip)| ip.is_ipv4() == is_ipv4);
        let wanted = if family().any(|(kind, _)| *kind == "ExternalIP") {
            "ExternalIP"
        } else {
            "InternalIP"
        };
        // Nodes behind one NAT have the same address.
        let mut seen = std::collections::BTreeSet::new();
        selected.extend(
            family()
                .filter(|(kind, ip)| *kind == wanted && seen.insert(*ip))
                .map(|(_, ip)| *ip),
        );
    }
    selected
}
