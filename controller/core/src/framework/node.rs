//! What controllers compare in the state of nodes.

use api_typed::node::taints;
use k8s_openapi::api::core::v1::{Node, Taint};

/// Condition types with their status, taints, and whether the node is unschedulable.
type LifecycleState<'a> = (Vec<(&'a str, &'a str)>, &'a [Taint], bool);

/// Returns the parts of a node that affect its lifecycle, without heartbeats.
pub fn lifecycle_state(node: &Node) -> LifecycleState<'_> {
    let conditions = node
        .status
        .as_ref()
        .and_then(|status| status.conditions.as_deref())
        .unwrap_or_default();
    let conditions = conditions
        .iter()
        .map(|each| (each.type_.as_str(), each.status.as_str()))
        .collect();
    let unschedulable = node
        .spec
        .as_ref()
        .and_then(|spec| spec.unschedulable)
        .unwrap_or(false);
    (conditions, taints(node), unschedulable)
}
