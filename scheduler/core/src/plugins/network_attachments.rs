//! NetworkAttachments: a pod with an interface on the LAN needs its parent, and is the only one with its addresses.
//! Kubernetes has no such plugin.

use api_typed::network_attachment::{ANY_PARENT, INTERFACE_LABEL};

use super::{Candidate, Plugin, SchedulingCycle};
use crate::diagnosis::{ClusterEvents, Reason, Rule};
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

/// The plugin.
pub(crate) struct NetworkAttachments;

impl Plugin for NetworkAttachments {
    type Cached = ();
    /// Address of the pod that another one has. Terminating pods and those of lost nodes count.
    type State<'a> = Option<Reason>;

    fn pre_filter<'a>(cycle: &SchedulingCycle<'a>) -> Self::State<'a> {
        let others = || cycle.cluster.pods.values().filter(|other| other.info.key != cycle.pod.key);
        let mut addresses = cycle.pod.lan_addresses.iter();
        let used = addresses.find(|it| others().any(|other| other.info.lan_addresses.contains(it)))?;
        Some(IN_USE.violated_for(used.as_str()))
    }

    fn filter(
        in_use: &Option<Reason>,
        pod: &PodInfo,
        candidate: &Candidate<'_>,
        reject: &mut impl FnMut(&Reason),
    ) {
        let own = || candidate.node.info.labels.keys().filter_map(|key| key.strip_prefix(INTERFACE_LABEL));
        let is_missing = |parent: &str| !own().any(|name| name == parent || parent == ANY_PARENT);
        if let Some(parent) = pod.lan_parents.iter().find(|parent| is_missing(parent)) {
            reject(&NO_PARENT.violated_for(parent.as_str()));
        } else if let Some(reason) = in_use {
            reject(reason);
        }
    }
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
        cache.check_all_nodes(&pod).unwrap().values().flatten().map(ToString::to_string).collect()
    }

    #[test]
    fn pod_needs_its_parent_and_its_addresses() {
        let mut cache = SchedulerCache::new();
        let metadata = json!({"name": "a", "labels": {"interface.orlop.dev/eth1": "true"}});
        let node = json!({"metadata": metadata, "status": {"allocatable": {"pods": "110"}}});
        cache.set_node(&serde_json::from_value(node).unwrap());
        assert_eq!(reasons(&mut cache, "eth2"), "node(s) didn't have the parent interface eth2");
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
