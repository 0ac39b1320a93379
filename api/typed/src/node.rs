//! Accessors for nodes.

use k8s_openapi::api::core::v1::Node;

/// Returns whether a node is ready.
pub fn is_node_ready(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}
