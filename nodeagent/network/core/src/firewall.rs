//! Traffic of pods that the other firewalls of a node must accept.

use std::net::{IpAddr, SocketAddr};

use formats::cidr::{DNS_LISTEN_PORT, IpFamily};
use ipnet::IpNet;

use crate::NetworkConfig;

/// Packets that must be accepted, if they belong to the cluster. The network is a pod CIDR of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PodTraffic {
    /// Packets from pods that the node forwards.
    ForwardedFrom(IpNet),
    /// Packets to pods that the node forwards.
    ForwardedTo(IpNet),
    /// UDP from pods to a server on the node.
    UdpToNode(IpNet, SocketAddr),
    /// TCP from pods to a server on the node.
    TcpToNode(IpNet, SocketAddr),
    /// ICMP from the pod network to the node's own addresses in it: the probes of other nodes, and their answers.
    Probes(IpNet),
    /// Packets to the overlay address of the node, which is the pod IP of its hostNetwork pods.
    ToHostNetwork(IpAddr),
}

/// Returns the traffic that pods need: forwarding, connections to the DNS server and the API servers on their node and to
/// hostNetwork pods, and probes.
pub fn pod_traffic(config: &NetworkConfig) -> Vec<PodTraffic> {
    let mut traffic = Vec::new();
    for &pods in &config.cluster_cidrs {
        let family = IpFamily::of(pods);
        traffic.extend([
            PodTraffic::ForwardedFrom(pods),
            PodTraffic::ForwardedTo(pods),
        ]);
        if let Some(dns) = family
            .first(&config.cluster_dns)
            .map(|ip| SocketAddr::new(ip, DNS_LISTEN_PORT))
        {
            traffic.extend([
                PodTraffic::UdpToNode(pods, dns),
                PodTraffic::TcpToNode(pods, dns),
            ]);
        }
        let own = [
            family.first(&config.node_ips),
            config.overlay.as_ref().map(|overlay| overlay.host_ip),
        ];
        let on_this_node = config
            .api_servers
            .iter()
            .filter(|server| family.has(server.ip()) && own.contains(&Some(server.ip())));
        traffic.extend(on_this_node.map(|server| PodTraffic::TcpToNode(pods, *server)));
        traffic.push(PodTraffic::Probes(pods));
    }

    // Without WireGuard, these are addresses of the host, which its firewall is meant to protect.
    if config.overlay.is_some() {
        traffic.extend(
            config
                .node_ips
                .iter()
                .copied()
                .map(PodTraffic::ToHostNetwork),
        );
    }
    traffic
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::list;

    #[test]
    fn pods_reach_dns_and_the_api_server_of_their_node() {
        let config = NetworkConfig {
            node_ips: list("10.89.0.11 2001:db8::11"),
            cluster_cidrs: list("10.244.0.0/16 fd00::/48"),
            cluster_dns: list("fd01::a 10.96.0.10"),
            api_servers: list("10.89.0.12:6443 10.89.0.11:6443 [2001:db8::11]:6444"),
            ..NetworkConfig::default()
        };
        let expected = [
            ("10.244.0.0/16", "10.96.0.10:10253", "10.89.0.11:6443"),
            ("fd00::/48", "[fd01::a]:10253", "[2001:db8::11]:6444"),
        ];
        let expected = expected.map(|(pods, dns, api_server)| {
            let pods = pods.parse().unwrap();
            let dns = dns.parse().unwrap();
            [
                PodTraffic::ForwardedFrom(pods),
                PodTraffic::ForwardedTo(pods),
                PodTraffic::UdpToNode(pods, dns),
                PodTraffic::TcpToNode(pods, dns),
                PodTraffic::TcpToNode(pods, api_server.parse().unwrap()),
                PodTraffic::Probes(pods),
            ]
        });
        assert_eq!(pod_traffic(&config), expected.concat());
    }

    #[test]
    fn host_network_is_open_only_at_the_overlay_address() {
        let overlay = crate::OverlayConfig {
            cidrs: list("10.245.0.0/16"),
            host_ip: [192, 0, 2, 1].into(),
            trusted_networks: Vec::new(),
        };
        let config = NetworkConfig {
            node_ips: list("10.245.0.1"),
            overlay: Some(overlay),
            ..NetworkConfig::default()
        };
        assert_eq!(
            pod_traffic(&config),
            [PodTraffic::ToHostNetwork([10, 245, 0, 1].into())]
        );
    }
}
