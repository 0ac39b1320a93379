//! Configures a node's pod network from the Node objects: the node's own pod CIDR, and routes to those of the other
//! nodes. Also keeps the node's rules in place.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use api_typed::object::Object;
use client::SharedInformer;
use hostnet::firewall::AcceptRule;
use hostnet::ruleset_monitor::RulesetMonitor;
use hostnet::{Ipv4Net, ipv4};
use k8s_openapi::api::core::v1::Node;
use runtime::EmbeddedRuntime;
use runtime::pod_network::{PodRoute, firewall_exceptions};
use tracing::warn;

use config::cluster_network::ClusterNetwork;

/// How often the routes are set again: the kernel removes them when a link goes down, and some network managers remove
/// routes that they did not create.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// How often the node's rules are checked. Most changes are reported earlier, but not those of `ip_tables`.
const RULES_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum time between two checks of the rules.
const RULES_CHECK_DELAY: Duration = Duration::from_millis(500);

/// What the pod network of a node needs to know of the cluster.
pub struct NodeNetwork {
    /// Name of the node.
    name: String,
    /// IP address of the node.
    address: Ipv4Addr,
    /// Network namespace of the node. `None`: that of this process.
    netns: Option<PathBuf>,
    /// Pod CIDR of the cluster.
    pods: Ipv4Net,
    /// Service CIDR of the cluster.
    services: Ipv4Net,
    /// Traffic that other firewalls of the node must accept.
    exceptions: Vec<AcceptRule>,
}

impl NodeNetwork {
    /// Derives the settings of the node `name` with the IP address `address`. `servers` are the addresses of the API
    /// servers.
    ///
    /// # Errors
    /// When a CIDR of the cluster is invalid.
    pub fn new(
        name: &str,
        address: Ipv4Addr,
        netns: Option<PathBuf>,
        cluster: &ClusterNetwork,
        servers: &[String],
    ) -> Result<NodeNetwork> {
        let (pods, services) = (cluster.pods()?, cluster.services()?);
        let servers = servers.iter().filter_map(|server| server.parse::<SocketAddrV4>().ok());
        let on_this_node = servers.filter(|server| *server.ip() == address);
        let exceptions = firewall_exceptions(pods, cluster.cluster_dns, on_this_node);
        Ok(NodeNetwork { name: name.to_owned(), address, netns, pods, services, exceptions })
    }
}

/// Watches the Nodes and updates the pod network, until the informer stops.
///
/// # Errors
/// When changes of the node's rules cannot be observed.
pub async fn follow(
    network: NodeNetwork,
    nodes: SharedInformer<Node>,
    runtime: Arc<EmbeddedRuntime>,
) -> Result<()> {
    let monitor = RulesetMonitor::open(network.netns.as_deref()).context("observing the nf_tables rules")?;
    runtime.network().set_firewall_exceptions(network.exceptions.clone()).await;
    tokio::select! {
        () = follow_nodes(&network, nodes, &runtime) => {}
        () = keep_rules(monitor, &runtime) => {}
    }
    Ok(())
}

/// Restores rules that other programs remove, for example when a firewall reloads.
async fn keep_rules(mut monitor: RulesetMonitor, runtime: &EmbeddedRuntime) {
    loop {
        tokio::select! {
            () = tokio::time::sleep(RULES_CHECK_INTERVAL) => {}
            Ok(()) = monitor.changed() => {}
        }
        if let Err(error) = runtime.network().restore().await {
            warn!(%error, "cannot check the pod network, will retry");
        }
        tokio::time::sleep(RULES_CHECK_DELAY).await;
    }
}

async fn follow_nodes(network: &NodeNetwork, nodes: SharedInformer<Node>, runtime: &EmbeddedRuntime) {
    // With an incomplete cache, routes to existing nodes would be removed.
    nodes.synced().await;
    let mut changes = nodes.subscribe();
    let mut check = tokio::time::interval(CHECK_INTERVAL);
    let mut applied = None;
    loop {
        let due = tokio::select! {
            change = changes.next() => match change {
                Some(_) => false,
                None => return,
            },
            _ = check.tick() => true,
        };
        while changes.try_next().is_some() {}
        let desired = pod_network(network, nodes.store().iter().map(AsRef::as_ref));
        if applied.as_ref() == Some(&desired) && !due {
            continue;
        }
        if applied.as_ref().is_none_or(|applied| applied.rejected != desired.rejected) {
            for (node, reason) in &desired.rejected {
                warn!("no route to the pods of node {node}: {reason}");
            }
        }
        if let Some(own_cidr) = desired.own_cidr
            && let Err(error) = runtime.network().set_pod_cidr(own_cidr).await
        {
            warn!(%error, "cannot set up the pod network, will retry");
            continue;
        }
        match runtime.network().set_routes(network.address, &desired.routes).await {
            Ok(()) => applied = Some(desired),
            Err(error) => warn!(%error, "cannot set the routes to the pods of other nodes, will retry"),
        }
    }
}

/// Pod network of a node, as the Node objects describe it.
#[derive(Debug, Default, PartialEq, Eq)]
struct PodNetworkPlan {
    /// Pod CIDR of the node itself.
    own_cidr: Option<Ipv4Net>,
    /// Routes to the pods of the other nodes.
    routes: Vec<PodRoute>,
    /// Nodes without a route, and why.
    rejected: BTreeSet<(String, String)>,
}

/// Plans the pod CIDR of the node `network.name`, and a route to the pod CIDR of each other node.
///
/// Each node can write its own Node object, so a pod CIDR is only a claim: it must not redirect traffic of others.
fn pod_network<'a>(network: &NodeNetwork, nodes: impl Iterator<Item = &'a Node>) -> PodNetworkPlan {
    let mut nodes: Vec<&Node> = nodes.collect();
    let mut plan = PodNetworkPlan::default();
    // The oldest node wins, after this node itself. The API server sets the creation time.
    nodes.sort_by_key(|node| {
        let created = node.metadata.creation_timestamp.as_ref().map(|time| time.0);
        (node.name() != network.name, created, node.name())
    });
    let addresses: Vec<Ipv4Addr> = nodes.iter().filter_map(|node| address(node)).collect();
    let mut used: Vec<Ipv4Net> = Vec::new();
    for node in nodes {
        let cidr = node.spec.as_ref().and_then(|spec| spec.pod_cidr.as_ref());
        let Some(cidr) = cidr.and_then(|text| text.parse::<Ipv4Net>().ok()) else { continue };
        let cidr = cidr.trunc();
        if node.name() == network.name {
            plan.own_cidr = Some(cidr);
        } else {
            let Some(via) = address(node) else { continue };
            let problem = if !network.pods.contains(&cidr) {
                Some(format!("its pod CIDR {cidr} is not in the cluster's {}", network.pods))
            } else if ipv4::overlap(cidr, network.services) {
                Some(format!("its pod CIDR {cidr} overlaps the service CIDR {}", network.services))
            } else if addresses.iter().any(|address| cidr.contains(address)) {
                Some(format!("its pod CIDR {cidr} contains the address of a node"))
            } else if used.iter().any(|used| ipv4::overlap(*used, cidr)) {
                Some(format!("its pod CIDR {cidr} overlaps that of another node"))
            } else {
                None
            };
            if let Some(problem) = problem {
                plan.rejected.insert((node.name().to_owned(), problem));
                continue;
            }
            plan.routes.push(PodRoute { cidr, via });
        }
        used.push(cidr);
    }
    plan
}

fn address(node: &Node) -> Option<Ipv4Addr> {
    let addresses = node.status.as_ref()?.addresses.as_ref()?;
    addresses.iter().find(|address| address.type_ == "InternalIP")?.address.parse().ok()
}

#[cfg(test)]
mod tests {
    use hostnet::firewall::{FilterHook, Match, Transport};

    use super::*;

    fn node(name: &str, cidr: &str, address: &str, created: &str) -> Node {
        let text = format!(
            r#"{{"metadata":{{"name":"{name}","creationTimestamp":"2026-01-01T00:00:{created}Z"}},"spec":{{"podCIDR":"{cidr}"}},"status":{{"addresses":[{{"type":"InternalIP","address":"{address}"}}]}}}}"#
        );
        serde_json::from_str(&text).unwrap()
    }

    fn network() -> NodeNetwork {
        let cluster = ClusterNetwork::default();
        let servers = ["10.244.9.9:6443".to_owned(), "10.89.0.11:6443".to_owned()];
        NodeNetwork::new("a", Ipv4Addr::new(10, 89, 0, 11), None, &cluster, &servers).unwrap()
    }

    #[test]
    fn pods_of_other_nodes_are_routed_through_their_internal_ip() {
        let nodes = [
            node("a", "10.244.0.0/24", "10.89.0.11", "01"),
            node("b", "10.244.1.0/24", "10.89.0.12", "02"),
            Node::default(),
        ];
        let plan = pod_network(&network(), nodes.iter());
        assert_eq!(plan.own_cidr, "10.244.0.0/24".parse().ok());
        let route = PodRoute { cidr: "10.244.1.0/24".parse().unwrap(), via: "10.89.0.12".parse().unwrap() };
        assert_eq!(plan.routes, [route]);
    }

    #[test]
    fn claimed_pod_cidr_cannot_redirect_traffic_of_others() {
        let check = |claimed: &str, expected: Option<&str>| {
            let nodes = [
                node("mallory", claimed, "10.89.0.77", "09"),
                node("a", "10.244.0.0/24", "10.89.0.11", "05"),
                node("b", "10.244.1.0/24", "10.244.200.1", "02"),
            ];
            let plan = pod_network(&network(), nodes.iter());
            assert_eq!(plan.routes.len(), 2 - plan.rejected.len(), "{claimed}");
            let reason = plan.rejected.first().map(|(node, reason)| (node.as_str(), reason.as_str()));
            match expected {
                None => assert_eq!(reason, None, "{claimed}"),
                Some(part) => {
                    assert!(reason.is_some_and(|(node, text)| node == "mallory" && text.contains(part)));
                }
            }
        };
        check("10.244.2.0/24", None);
        check("0.0.0.0/1", Some("not in the cluster's"));
        check("10.96.0.0/24", Some("not in the cluster's"));
        check("10.244.0.0/25", Some("another node"));
        check("10.244.1.0/24", Some("another node"));
        check("10.244.200.0/24", Some("address of a node"));
    }

    #[test]
    fn pods_reach_dns_and_the_api_server_of_their_node() {
        let network = network();
        let input = network.exceptions.iter().filter(|rule| rule.hook == FilterHook::Input);
        let ports: Vec<Option<&Match>> = input.map(|rule| rule.matches.last()).collect();
        let expected = [(Transport::Udp, 53), (Transport::Tcp, 53), (Transport::Tcp, 6443)];
        let expected = expected.map(|(transport, port)| Match::Port(transport, port));
        assert_eq!(ports, expected.iter().map(Some).collect::<Vec<_>>());
    }
}
