//! Accessors for nodes.

use k8s_openapi::api::core::v1::{Node, Taint};

use crate::condition::HasConditions as _;

/// Returns whether a node is ready.
pub fn is_node_ready(node: &Node) -> bool {
    node.true_condition("Ready").is_some()
}

/// Returns the taints of a node.
pub fn taints(node: &Node) -> &[Taint] {
    node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default()
}
