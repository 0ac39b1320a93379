//! NetworkAttachments: a pod with an interface on the LAN needs a node with the parent interface,
//! and no other pod may use its LAN addresses. Kubernetes has no such plugin.

use api_typed::network_attachment::{ANY_PARENT, INTERFACE_LABEL};

use super::{Candidate, Plugin, SchedulingCycle};
use crate::diagnosis::{ClusterEvents, Reason, Rule};
use crate::node::NodeInfo;
use crate::pod::PodInfo;

static NO_PARENT: Rule = Rule::new(
    "NetworkAttachments",
    "node(s) didn't have the parent interface {}",
    ClusterEvents::NODE_LABELS,
);

static IN_USE: Rule = Rule::new(
    "NetworkAttachments",
    "node(s) unavailable while the LAN address {} is in use by another pod",
    ClusterEvents::POD_REMOVED.with(ClusterEvents::NODE_REMOVED),
);

/// Filter for pods with interfaces on the LAN.
pub(crate) struct NetworkAttachments;

impl Plugin for NetworkAttachments {
    type Cached = ();
    /// Reason to reject all nodes, if another pod uses an address of this pod. Terminating pods and
    /// pods on lost nodes count too.
    type State<'a> = Option<Reason>;

    fn pre_filter<'a>(cycle: &SchedulingCycle<'a>) -> Self::State<'a> {
        for address in &cycle.pod.lan_addresses {
            let is_in_use = cycle.cluster.pods.values().any(|placed| {
                placed.info.key != cycle.pod.key && placed.info.lan_addresses.contains(address)
            });
            if is_in_use {
                return Some(IN_USE.violated_for(address.as_str()));
            }
        }
        None
    }

    fn filter(
        in_use: &Option<Reason>,
        pod: &PodInfo,
        candidate: &Candidate<'_>,
        reject: &mut impl FnMut(&Reason),
    ) {
        let node = &candidate.node.info;
        let missing_parent = pod
            .lan_parents
            .iter()
            .find(|parent| !has_parent(node, parent));
        if let Some(parent) = missing_parent {
            reject(&NO_PARENT.violated_for(parent.as_str()));
        } else if let Some(reason) = in_use {
            reject(reason);
        }
    }
}

/// Returns whether the labels of a node announce a matching parent interface.
fn has_parent(node: &NodeInfo, parent: &str) -> bool {
    node.labels
        .keys()
        .filter_map(|key| key.strip_prefix(INTERFACE_LABEL))
        .any(|interface| interface == parent || parent == ANY_PARENT)
}

#[cfg(test)]
mod tests {
    use api_typed::network_attachment::{ADDRESSES, NETWORKS, PARENTS};
    use api_typed::object::ObjectKey;
    use serde_json::json;

    use crate::SchedulerCache;

    /// Returns why a pod with this parent and the address `y` does not fit on the only node.
    fn reasons(cache: &mut SchedulerCache, parent: &str) -> String {
        let pod = json!({"metadata": {"name": "new", "annotations": {NETWORKS: "lan", PARENTS: parent, ADDRESSES: "y"}}});
        let pod = cache.pod_info(&serde_json::from_value(pod).unwrap());
        cache
            .check_all_nodes(&pod)
            .unwrap()
            .values()
            .flatten()
            .map(ToString::to_string)
            .collect()
    }

    #[test]
    fn pod_needs_its_parent_and_its_addresses() {
        let mut cache = SchedulerCache::new();
        let metadata = json!({"name": "a", "labels": {"interface.orlop.dev/eth1": "true"}});
        let node = json!({"metadata": metadata, "status": {"allocatable": {"pods": "110"}}});
        cache.set_node(&serde_json::from_value(node).unwrap());
        assert_eq!(
            reasons(&mut cache, "eth2"),
            "node(s) didn't have the parent interface eth2"
        );
        assert_eq!(reasons(&mut cache, "*"), "");

        let metadata = json!({"namespace": "other", "name": "old", "annotations": {NETWORKS: "lan", ADDRESSES: "x,y"},
            "deletionTimestamp": "2026-01-01T00:00:00Z"});
        let old = json!({"metadata": metadata, "spec": {"containers": [], "nodeName": "lost"}});
        let old = cache.pod_info(&serde_json::from_value(old).unwrap());
        cache.set_pod(old);
        assert!(reasons(&mut cache, "eth1").contains("address y is in use"));

        cache.remove_pod(&ObjectKey::new("other", "old"));
        assert_eq!(reasons(&mut cache, "eth1"), "");
    }
}
