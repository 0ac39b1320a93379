//! Selects the pod CIDRs of a node, and the other nodes whose pods it reaches.
//!
//! Each node can write its own Node object, so a pod CIDR is only a claim: it must not redirect
//! traffic of others.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use formats::cidr::{IpFamily, overlap};
use ipnet::IpNet;
use jiff::Timestamp;

use crate::NetworkConfig;

/// What a node says about its network. In both lists, only the first entry of each IP family
/// counts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeClaim {
    /// Name of the node.
    pub name: String,
    /// Creation time, which the API server sets.
    pub created_at: Option<Timestamp>,
    /// Addresses at which other nodes reach it.
    pub ips: Vec<IpAddr>,
    /// Pod CIDRs.
    pub pod_cidrs: Vec<IpNet>,
}

/// Route to the pods of another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PodRoute {
    /// Pod CIDR of the other node.
    pub cidr: IpNet,
    /// IP address of the other node, which is the gateway.
    pub via: IpAddr,
}

/// Pod network of a node, as the claims of all nodes describe it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerPlan {
    /// Pod CIDRs of the node itself, in the order of the cluster's.
    pub own_cidrs: Vec<IpNet>,
    /// Routes to the pods of the other nodes.
    pub routes: Vec<PodRoute>,
    /// First pod CIDR with a route of each other node, by its name.
    pub peer_cidrs: BTreeMap<String, IpNet>,
    /// Names of the nodes with a pod CIDR that gets no route, and why.
    pub rejected: BTreeSet<(String, Rejection)>,
}

/// Reason why a pod CIDR of another node gets no route. The first field is that CIDR.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Rejection {
    /// It is not in the cluster's pod CIDR, which is the second field.
    #[error("its pod CIDR {0} is not in the cluster's {1}")]
    OutsideCluster(IpNet, IpNet),
    /// It overlaps the service CIDR, which is the second field.
    #[error("its pod CIDR {0} overlaps the service CIDR {1}")]
    OverlapsServices(IpNet, IpNet),
    /// It contains the address of a node.
    #[error("its pod CIDR {0} contains the address of a node")]
    ContainsNode(IpNet),
    /// It overlaps the pod CIDR of this node, or of an older one.
    #[error("its pod CIDR {0} overlaps that of another node")]
    OverlapsNode(IpNet),
}

/// Plans the pod CIDRs of the node `config.node_name`, and a route to each pod CIDR of the other
/// nodes.
///
/// Ignores CIDRs of an IP family that the cluster's pods do not have, or of which their node has no
/// address.
pub fn plan_peers(config: &NetworkConfig, nodes: impl IntoIterator<Item = NodeClaim>) -> PeerPlan {
    let mut nodes: Vec<NodeClaim> = nodes.into_iter().collect();
    // The oldest node wins, after this node itself.
    nodes.sort_by_cached_key(|node| {
        (
            node.name != config.node_name,
            node.created_at,
            node.name.clone(),
        )
    });

    let mut plan = PeerPlan::default();
    for cluster_cidr in &config.cluster_cidrs {
        plan.add_family(config, *cluster_cidr, &nodes);
    }
    plan
}

// === impl PeerPlan ===

impl PeerPlan {
    /// Adds the CIDRs that have the family of `cluster_cidr`. Earlier `nodes` win.
    fn add_family(&mut self, config: &NetworkConfig, cluster_cidr: IpNet, nodes: &[NodeClaim]) {
        let family = IpFamily::of(cluster_cidr);
        let node_ips: BTreeSet<IpAddr> = nodes
            .iter()
            .filter_map(|node| family.first(&node.ips))
            .collect();

        // They do not overlap, so only the last one that starts in or before a CIDR can overlap it.
        let mut used: BTreeMap<IpAddr, IpNet> = BTreeMap::new();
        for node in nodes {
            let Some(cidr) = family.first(&node.pod_cidrs).map(|cidr| cidr.trunc()) else {
                continue;
            };
            if node.name == config.node_name {
                self.own_cidrs.push(cidr);
                used.insert(cidr.network(), cidr);
                continue;
            }

            // Reject a CIDR whose route would redirect the traffic of others.
            let Some(via) = family.first(&node.ips) else {
                continue;
            };
            let rejection = if !cluster_cidr.contains(&cidr) {
                Rejection::OutsideCluster(cidr, cluster_cidr)
            } else if let Some(services) = config
                .service_cidrs
                .iter()
                .find(|services| overlap(cidr, **services))
            {
                Rejection::OverlapsServices(cidr, *services)
            } else if node_ips
                .range(cidr.network()..=cidr.broadcast())
                .next()
                .is_some()
            {
                Rejection::ContainsNode(cidr)
            } else if used
                .range(..=cidr.broadcast())
                .next_back()
                .is_some_and(|(_, claimed)| overlap(*claimed, cidr))
            {
                Rejection::OverlapsNode(cidr)
            } else {
                self.routes.push(PodRoute { cidr, via });
                self.peer_cidrs.entry(node.name.clone()).or_insert(cidr);
                used.insert(cidr.network(), cidr);
                continue;
            };
            self.rejected.insert((node.name.clone(), rejection));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::list;

    const DUAL_STACK: &str = "10.244.0.0/16 fd00::/48";

    fn node(name: &str, pod_cidrs: &str, ips: &str, created: i64) -> NodeClaim {
        let created_at = Timestamp::from_second(created).ok();
        NodeClaim {
            name: name.to_owned(),
            created_at,
            ips: list(ips),
            pod_cidrs: list(pod_cidrs),
        }
    }

    /// Returns the plan of the node `a`.
    fn plan(cluster_cidrs: &str, nodes: &[NodeClaim]) -> PeerPlan {
        let config = NetworkConfig {
            node_name: "a".to_owned(),
            cluster_cidrs: list(cluster_cidrs),
            service_cidrs: list("10.244.255.0/24 fd00:0:0:ffff::/108"),
            ..NetworkConfig::default()
        };
        plan_peers(&config, nodes.to_vec())
    }

    fn routes(plan: &PeerPlan) -> Vec<String> {
        plan.routes
            .iter()
            .map(|route| format!("{} via {}", route.cidr, route.via))
            .collect()
    }

    #[test]
    fn pods_are_routed_through_the_node_address_of_their_family() {
        let nodes = [
            node("a", "fd00::/64 10.244.0.7/24", "10.89.0.11 2001:db8::11", 1),
            node(
                "b",
                "10.244.1.0/24 fd00:0:0:1::/64",
                "2001:db8::12 10.89.0.12",
                2,
            ),
            node("c", "10.244.2.0/24 fd00:0:0:2::/64", "10.89.0.13", 3),
            NodeClaim::default(),
        ];
        let ipv4 = [
            "10.244.1.0/24 via 10.89.0.12",
            "10.244.2.0/24 via 10.89.0.13",
        ];
        let ipv6 = ["fd00:0:0:1::/64 via 2001:db8::12"];
        for (cluster_cidrs, own_cidrs, expected) in [
            ("10.244.0.0/16", "10.244.0.0/24", ipv4.to_vec()),
            ("fd00::/48", "fd00::/64", ipv6.to_vec()),
            (
                DUAL_STACK,
                "10.244.0.0/24 fd00::/64",
                [&ipv4[..], &ipv6].concat(),
            ),
        ] {
            let plan = plan(cluster_cidrs, &nodes);
            assert_eq!(routes(&plan), expected);
            assert_eq!(
                (plan.own_cidrs, plan.rejected),
                (list(own_cidrs), BTreeSet::new())
            );
        }
    }

    #[test]
    fn claimed_pod_cidr_cannot_redirect_traffic_of_others() {
        for (claimed, expected) in [
            ("10.244.2.0/24", None),
            ("0.0.0.0/1", Some("is not in the cluster's 10.244.0.0/16")),
            (
                "10.244.255.0/25",
                Some("overlaps the service CIDR 10.244.255.0/24"),
            ),
            ("10.244.0.0/25", Some("overlaps that of another node")),
            ("10.244.1.0/24", Some("overlaps that of another node")),
            ("10.244.1.128/25", Some("overlaps that of another node")),
            ("10.244.0.0/22", Some("overlaps that of another node")),
            ("10.244.200.0/24", Some("contains the address of a node")),
            ("fd00:0:0:2::/64", None),
            ("::/0", Some("is not in the cluster's fd00::/48")),
            (
                "fd00:0:0:ffff::/64",
                Some("overlaps the service CIDR fd00:0:0:ffff::/108"),
            ),
            ("fd00:0:0:1::/80", Some("overlaps that of another node")),
            ("fd00:0:0:200::/64", Some("contains the address of a node")),
        ] {
            // The node `a` wins although it is the youngest, and `z` although its name is the last.
            let nodes = [
                node("mallory", claimed, "10.89.0.77 2001:db8::77", 5),
                node("a", "10.244.0.0/24 fd00::/64", "10.89.0.11", 9),
                node(
                    "z",
                    "10.244.1.0/24 fd00:0:0:1::/64",
                    "10.244.200.1 fd00:0:0:200::1",
                    2,
                ),
            ];
            let plan = plan(DUAL_STACK, &nodes);
            let rejected = plan
                .rejected
                .iter()
                .map(|(node, reason)| format!("{node}: {reason}"));
            let expected =
                expected.map(|reason| format!("mallory: its pod CIDR {claimed} {reason}"));
            assert_eq!(rejected.collect::<Vec<_>>(), Vec::from_iter(expected));
            assert_eq!(plan.routes.len(), 3 - plan.rejected.len(), "{claimed}");
        }
    }

    #[test]
    fn further_claims_of_a_family_are_ignored() {
        let nodes = [
            node(
                "mallory",
                "10.244.2.0/24 10.244.1.0/24",
                "10.89.0.77 10.244.1.1",
                1,
            ),
            node("b", "10.244.1.0/24", "10.89.0.12", 2),
        ];
        let expected = [
            "10.244.2.0/24 via 10.89.0.77",
            "10.244.1.0/24 via 10.89.0.12",
        ];
        assert_eq!(routes(&plan(DUAL_STACK, &nodes)), expected);
    }
}
