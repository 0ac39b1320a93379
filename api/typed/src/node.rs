//! Accessors for nodes.

use api::component::taints::NO_SCHEDULE;
use k8s_openapi::api::core::v1::{Node, Taint};

use crate::condition::HasConditions as _;
use crate::object::Object as _;

/// Condition of a Node whose agent runs, but whose disk hangs or whose proxy lags (ADR 095).
pub const STALLED_CONDITION: &str = "Stalled";
/// Reason of [`STALLED_CONDITION`] if the disk does not answer.
pub const DISK_HANGS: &str = "DiskHangs";
/// Reason of [`STALLED_CONDITION`] if the proxy or the gateway does not apply changes.
pub const PROXY_LAGS: &str = "ProxyLags";
/// Key of the taint that keeps new pods away from a node with [`STALLED_CONDITION`].
pub const STALLED_TAINT: &str = "orlop.dev/stalled";
/// Annotation of a node's Lease: highest resource version of EndpointSlices that its proxy has
/// programmed. Only a proxy that cannot report in the node's heartbeats writes it.
pub const SYNCED_REVISION_ANNOTATION: &str = "orlop.dev/proxy-synced-revision";
/// Label of the node that a server runs. A node cannot set it on itself.
pub const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";
/// Annotation of a Node whose host becomes a server: the server with its name may take it over. The value is `cordoned`
/// if the node was cordoned before.
pub const PROMOTION_ANNOTATION: &str = "orlop.dev/promote-to-server";
/// `status.nodeInfo.containerRuntimeVersion` of a hollow node, which reports its pods as running but starts no containers.
pub const HOLLOW_RUNTIME: &str = "hollow://1";

/// Returns whether a node is ready.
pub fn is_node_ready(node: &Node) -> bool {
    node.true_condition("Ready").is_some()
}

/// Returns whether a taint follows from a condition of its node, and ends with that condition.
pub fn is_condition_taint(key: &str) -> bool {
    key.starts_with("node.kubernetes.io/") || key == STALLED_TAINT
}

/// Returns why a node takes no ordinary pods for the time being: a cordon, or a condition.
pub fn scheduling_obstacle(node: &Node) -> Option<String> {
    // Pods with requests tolerate the first taint, and the second taint lags behind the cordon.
    const IGNORED: [&str; 2] = [
        "node.kubernetes.io/memory-pressure",
        "node.kubernetes.io/unschedulable",
    ];

    let name = node.name();
    if node.spec.as_ref()?.unschedulable == Some(true) {
        return Some(format!("node {name} is cordoned"));
    }
    let taint = taints(node).iter().find(|taint| {
        taint.effect == NO_SCHEDULE
            && is_condition_taint(&taint.key)
            && !IGNORED.contains(&taint.key.as_str())
    })?;
    Some(format!("node {name} has the taint {}", taint.key))
}

/// Returns the taints of a node.
pub fn taints(node: &Node) -> &[Taint] {
    node.spec
        .as_ref()
        .and_then(|spec| spec.taints.as_deref())
        .unwrap_or_default()
}
