//! What controllers compare in the state of nodes.

use api_typed::node::taints;
use k8s_openapi::api::core::v1::{Node, Taint};

/// The parts of a node that affect its lifecycle. It is only used for comparisons.
#[derive(PartialEq)]
pub struct LifecycleState<'a> {
    /// Type and status of each condition.
    conditions: Vec<(&'a str, &'a str)>,
    taints: &'a [Taint],
    unschedulable: bool,
}

/// Returns the parts of a node that affect its lifecycle, without heartbeats.
pub fn lifecycle_state(node: &Node) -> LifecycleState<'_> {
    let conditions = node
        .status
        .as_ref()
        .and_then(|status| status.conditions.as_deref())
        .unwrap_or_default();
    let conditions = conditions
        .iter()
        .map(|condition| (condition.type_.as_str(), condition.status.as_str()))
        .collect();

    let unschedulable = node
        .spec
        .as_ref()
        .and_then(|spec| spec.unschedulable)
        .unwrap_or(false);
    LifecycleState {
        conditions,
        taints: taints(node),
        unschedulable,
    }
}
