//! Accessors for nodes.

use k8s_openapi::api::core::v1::{Node, Taint};

use crate::condition::HasConditions as _;

/// Annotation of a node's Lease: highest resource version of Services and EndpointSlices that its proxy and gateway have
/// programmed.
pub const SYNCED_REVISION_ANNOTATION: &str = "orlop.dev/proxy-synced-revision";
/// Label of the node that a server runs. A node cannot set it on itself.
pub const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";
/// Annotation of a Node whose host becomes a server: the server with its name may take it over. The value is `cordoned`
/// if the node was cordoned before.
pub const PROMOTION_ANNOTATION: &str = "orlop.dev/promote-to-server";
/// `status.nodeInfo.containerRuntimeVersion` of a hollow node, which reports its pods as running but starts no containers.
pub const HOLLOW_RUNTIME: &str = "hollow://1";

/// Returns whether the nodes of a cluster of this size keep [`SYNCED_REVISION_ANNOTATION`] up to date. Each change of an
/// endpoint then costs a write per node, and each of these writes an event per node (ADR 062).
pub fn publishes_synced_revisions(nodes: usize) -> bool {
    nodes <= 64
}

/// Returns whether a node is ready.
pub fn is_node_ready(node: &Node) -> bool {
    node.true_condition("Ready").is_some()
}

/// Returns the taints of a node.
pub fn taints(node: &Node) -> &[Taint] {
    node.spec
        .as_ref()
        .and_then(|spec| spec.taints.as_deref())
        .unwrap_or_default()
}
