//! Connects the probes between nodes with API objects: whom to probe, when to answer, and the
//! Node's condition.

use std::collections::{BTreeMap, BTreeSet};

use api_typed::condition::HasConditions as _;
use api_typed::node::is_node_ready;
use api_typed::object::Object;
use api_typed::pod;
use cri::{ContainerState, ContainerStatus};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod};
use pod_network_core::peers::PeerPlan;
use pod_network_core::probes::{NetworkHealth, Peer, probe_address, select_peers};
use serde_json::Value;

use crate::node_status;

/// Type of the condition.
const CONDITION: &str = "PodNetworkUnreachable";
/// Reason of the condition on a node that does not answer its own probes.
const PROBES_BLOCKED: &str = "ProbesBlocked";
/// Maximum number of peers that the message names.
const MAX_NAMES: usize = 10;

/// Returns the peers that the node `own_name` probes. Only nodes with the condition answer probes:
/// hollow nodes do not have it.
pub fn peers<'a>(
    own_name: &str,
    plan: &PeerPlan,
    nodes: impl Iterator<Item = &'a Node>,
) -> BTreeMap<String, Peer> {
    let mut candidates = BTreeMap::new();
    for node in nodes {
        let answers_probes = node
            .condition(CONDITION)
            .is_some_and(|condition| condition.reason.as_deref() != Some(PROBES_BLOCKED));
        if answers_probes && let Some(cidr) = plan.peer_cidrs.get(node.name()) {
            let peer = Peer {
                address: probe_address(*cidr),
                is_ready: is_node_ready(node),
            };
            candidates.insert(node.name().to_owned(), peer);
        }
    }
    select_peers(own_name, candidates)
}

/// Returns whether a node may begin to answer probes.
///
/// After a reboot, the API still shows `pods` as ready whose containers no longer run. The node
/// must not answer until that is corrected, or other nodes would send traffic to these pods again.
/// The containers of an external kubelet are not known, and do not count.
pub fn may_answer<'a>(pods: impl Iterator<Item = &'a Pod>, containers: &[ContainerStatus]) -> bool {
    let running = containers
        .iter()
        .filter(|container| matches!(container.state, ContainerState::Running { .. }));
    let running: BTreeSet<&str> = running.map(|container| container.id.0.as_str()).collect();

    pods.filter(|pod| pod::is_ready(pod))
        .flat_map(pod::container_statuses)
        .filter(|status| {
            status
                .state
                .as_ref()
                .is_some_and(|state| state.running.is_some())
        })
        .filter_map(|status| status.container_id.as_deref()?.strip_prefix("orlop://"))
        .all(|id| running.contains(id))
}

/// Returns a strategic merge patch for the status of `node`, or `None` if its condition needs no
/// change.
pub fn condition_patch(node: &Node, health: &NetworkHealth, now: Timestamp) -> Option<Value> {
    let (status, reason, message) = match health {
        NetworkHealth::Pending => return None,
        NetworkHealth::Healthy => (
            "False",
            "PeersReachable",
            "all probed nodes answer over the pod network".to_owned(),
        ),
        NetworkHealth::Broken(peers) => ("True", "PeersUnreachable", unreachable_message(peers)),
        NetworkHealth::ProbesBlocked => {
            let message = "the pod network is not probed, because this host does not answer ICMP \
                 echo requests; check its firewall and the sysctl net.ipv4.icmp_echo_ignore_all";
            ("Unknown", PROBES_BLOCKED, message.to_owned())
        }
    };
    let condition = node_status::new_condition(CONDITION, status, reason, &message, now);
    node_status::condition_patch(node, condition, now)
}

fn unreachable_message(peers: &BTreeSet<String>) -> String {
    let mut names = peers
        .iter()
        .take(MAX_NAMES)
        .cloned()
        .collect::<Vec<_>>()
        .join(", ");
    if peers.len() > MAX_NAMES {
        names = format!("{names} and {} more", peers.len() - MAX_NAMES);
    }
    format!(
        "no answer over the pod network from {names}; `orlop status` shows the paths between the \
         nodes, and their firewalls must allow packets with pod addresses, including ICMP"
    )
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    /// Returns a node that has reported `health`.
    fn node(name: &str, health: &NetworkHealth) -> Node {
        let patch = condition_patch(&Node::default(), health, Timestamp::UNIX_EPOCH);
        let mut node = patch.unwrap_or_else(|| json!({}));
        node["metadata"] = json!({"name": name});
        from_value(node).unwrap()
    }

    fn broken(count: usize) -> NetworkHealth {
        NetworkHealth::Broken((0..count).map(|number| format!("node-{number}")).collect())
    }

    #[test]
    fn only_nodes_that_answer_and_have_a_route_are_probed() {
        let nodes = [
            node("healthy", &NetworkHealth::Healthy),
            node("broken", &broken(1)),
            node("blocked", &NetworkHealth::ProbesBlocked),
            node("hollow", &NetworkHealth::Pending),
            node("without-route", &NetworkHealth::Healthy),
        ];
        let cidr = |node: &Node| (node.name().to_owned(), "10.244.1.0/24".parse().unwrap());
        let plan = PeerPlan {
            peer_cidrs: nodes[..4].iter().map(cidr).collect(),
            ..PeerPlan::default()
        };
        assert_eq!(
            peers("a", &plan, nodes.iter())
                .into_keys()
                .collect::<Vec<_>>(),
            ["broken", "healthy"]
        );
    }

    #[test]
    fn condition_is_written_only_when_it_changes() {
        let all = [
            NetworkHealth::Healthy,
            NetworkHealth::ProbesBlocked,
            broken(1),
            broken(12),
        ];
        let patch = |old, new| condition_patch(&node("a", old), new, Timestamp::UNIX_EPOCH);
        for old in &all {
            assert_eq!(patch(old, &NetworkHealth::Pending), None);
            all.iter()
                .for_each(|new| assert_eq!(patch(old, new).is_some(), old != new));
        }
        assert!(
            patch(&all[0], &all[3])
                .unwrap()
                .to_string()
                .contains("node-7 and 2 more; ")
        );
    }

    #[test]
    fn node_does_not_answer_while_the_api_shows_a_lost_pod_as_ready() {
        let pod = |ready: &str| -> Pod {
            let container =
                json!({"name": "web", "containerID": "orlop://1", "state": {"running": {}}});
            let conditions = json!([{"type": "Ready", "status": ready}]);
            from_value(
                json!({"status": {"conditions": conditions, "containerStatuses": [container]}}),
            )
            .unwrap()
        };
        let running = |id: &str| ContainerStatus {
            id: cri::ContainerId(id.to_owned()),
            sandbox: cri::SandboxId(String::new()),
            name: "web".to_owned(),
            attempt: 0,
            image: String::new(),
            image_id: String::new(),
            state: ContainerState::Running {
                started_at: Timestamp::UNIX_EPOCH,
            },
            log_path: Default::default(),
            labels: BTreeMap::new(),
        };
        assert!(!may_answer([pod("True")].iter(), &[running("2")]));
        assert!(may_answer([pod("True")].iter(), &[running("1")]));
        assert!(may_answer([pod("False")].iter(), &[]));

        let external = json!(pod("True"))
            .to_string()
            .replace("orlop://", "containerd://");
        assert!(may_answer(
            [serde_json::from_str::<Pod>(&external).unwrap()].iter(),
            &[]
        ));
    }
}
