//! Rolling update of a DaemonSet: replaces old pods within `maxUnavailable`, or starts new pods
//! beside them within `maxSurge`.

use std::sync::Arc;

use api_typed::object::Object as _;
use api_typed::pod::is_ready;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::SetState;
use super::nodes::PodChanges;
use crate::workloads::int_or_percent::{Round, scaled_value};

/// Returns `maxSurge` and `maxUnavailable` for a number of nodes.
fn surge_and_unavailable(state: &SetState, total: i32) -> (i32, i32) {
    let rolling = state
        .set
        .spec
        .update_strategy
        .as_ref()
        .and_then(|strategy| strategy.rolling_update.as_ref());
    let scaled = |value: &IntOrString| scaled_value(value, total, Round::Up);
    let surge = rolling
        .and_then(|rolling| rolling.max_surge.as_ref())
        .map_or(0, scaled);
    let unavailable = rolling
        .and_then(|rolling| rolling.max_unavailable.as_ref())
        .map_or(1, scaled);
    (surge, unavailable)
}

/// Returns whether new pods may run beside old ones (`maxSurge`).
pub(super) fn allows_surge(state: &SetState) -> bool {
    // Percentages are rounded up, so any positive number of nodes gives the same answer.
    let (surge, _) = surge_and_unavailable(state, 100);
    state.is_rolling() && surge > 0
}

/// Pods of one node: one with the current template and one with an older template.
struct NodePods<'a> {
    new: Option<&'a Arc<Pod>>,
    old: Option<&'a Arc<Pod>>,
    /// Whether the node has several new or several old pods. The surplus must be deleted first.
    has_surplus: bool,
}

/// Finds the pods of a node, ignoring those that will be deleted.
fn find_pods<'a>(state: &'a SetState, node: &str, to_delete: &[Arc<Pod>]) -> NodePods<'a> {
    let mut node_pods = NodePods {
        new: None,
        old: None,
        has_surplus: false,
    };
    let is_deleted = |pod: &Arc<Pod>| {
        pod.is_terminating() || to_delete.iter().any(|deleted| Arc::ptr_eq(deleted, pod))
    };

    for pod in state.pods_on(node).iter().filter(|pod| !is_deleted(pod)) {
        let slot = if state.is_updated(pod) {
            &mut node_pods.new
        } else {
            &mut node_pods.old
        };
        node_pods.has_surplus |= slot.is_some();
        slot.get_or_insert(pod);
    }
    node_pods
}

/// Selects the pods to replace now.
pub(super) fn rolling_update(state: &SetState, changes: &mut PodChanges) {
    let eligible = state
        .nodes
        .iter()
        .filter(|(_, eligibility)| eligibility.should_run);
    let desired: Vec<&str> = eligible.map(|(node, _)| *node).collect();
    let total = i32::try_from(desired.len()).unwrap_or(i32::MAX);

    let (surge, unavailable) = surge_and_unavailable(state, total);
    if surge > 0 {
        update_with_surge(state, &desired, surge, changes);
    } else {
        update_by_replacing(state, &desired, unavailable.max(1), changes);
    }
}

/// Deletes old pods, as long as at most `limit` nodes are left without an available pod.
fn update_by_replacing(state: &SetState, nodes: &[&str], limit: i32, changes: &mut PodChanges) {
    let mut unavailable = 0;
    let mut candidates = Vec::new();
    let to_delete = changes.delete.clone();
    for node in nodes {
        let node_pods = find_pods(state, node, &to_delete);
        if node_pods.has_surplus {
            unavailable += 1;
            continue;
        }
        match (node_pods.new, node_pods.old) {
            (None, None) => unavailable += 1,
            (Some(new), _) => unavailable += i32::from(!state.is_available(new)),
            (None, Some(old)) if state.is_available(old) => candidates.push(old),
            (None, Some(old)) => {
                // The pod is unavailable anyway.
                unavailable += 1;
                changes.delete.push(Arc::clone(old));
            }
        }
    }

    let budget = usize::try_from(limit - unavailable).unwrap_or(0);
    changes
        .delete
        .extend(candidates.into_iter().take(budget).cloned());
}

/// Starts new pods beside available old pods, on at most `limit` nodes at a time.
fn update_with_surge(state: &SetState, nodes: &[&str], limit: i32, changes: &mut PodChanges) {
    let mut surging = 0;
    let mut candidates = Vec::new();
    let to_delete = changes.delete.clone();
    for &node in nodes {
        let node_pods = find_pods(state, node, &to_delete);
        if node_pods.has_surplus {
            surging += 1;
            continue;
        }
        match (node_pods.new, node_pods.old) {
            (_, None) => {}
            (None, Some(old)) if state.is_available(old) => candidates.push(node),
            (None, Some(old)) => {
                changes.create.push(node.to_owned());
                if !is_ready(old) {
                    changes.delete.push(Arc::clone(old));
                }
            }
            (Some(new), Some(old)) if state.is_available(new) => {
                changes.delete.push(Arc::clone(old))
            }
            (Some(_), Some(_)) => surging += 1,
        }
    }

    let budget = usize::try_from(limit - surging).unwrap_or(0);
    changes
        .create
        .extend(candidates.into_iter().take(budget).map(str::to_owned));
}
