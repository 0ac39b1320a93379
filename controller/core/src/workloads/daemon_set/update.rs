//! Rolling update of a DaemonSet: replaces old pods within `maxUnavailable`, or starts new pods beside them within
//! `maxSurge`.

use std::sync::Arc;

use api::component::revision::CONTROLLER_REVISION_HASH;
use api_typed::object::Object as _;
use api_typed::pod::{is_available, is_ready};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::DaemonSetInput;
use super::nodes::{ByNode, PodChanges, node_eligibilities};
use crate::workloads::int_or_percent::{Round, scaled_value};

fn limit(input: &DaemonSetInput, surge: bool, total: i32) -> i32 {
    let strategy = input.daemon_set.spec.update_strategy.as_ref();
    let rolling = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
    let value =
        rolling.and_then(
            |rolling| {
                if surge { rolling.max_surge.as_ref() } else { rolling.max_unavailable.as_ref() }
            },
        );
    let default = IntOrString::Int(if surge { 0 } else { 1 });
    scaled_value(value.unwrap_or(&default), total, Round::Up).max(0)
}

/// Returns whether new pods may run beside old ones (`maxSurge`).
pub fn surges(input: &DaemonSetInput) -> bool {
    let strategy = input.daemon_set.spec.update_strategy.as_ref();
    strategy.and_then(|strategy| strategy.type_.as_deref()) != Some("OnDelete") && limit(input, true, 100) > 0
}

/// Pods of one node: one with the current template and one with an older template.
struct NodePods<'a> {
    new: Option<&'a Arc<Pod>>,
    old: Option<&'a Arc<Pod>>,
    /// Several pods of one kind: the surplus must be deleted first.
    has_surplus: bool,
}

/// Finds the pods of a node, ignoring those that will be deleted.
fn find_pods<'a>(pods: &'a [Arc<Pod>], to_delete: &[Arc<Pod>], hash: &str) -> NodePods<'a> {
    let mut node_pods = NodePods { new: None, old: None, has_surplus: false };
    for pod in pods.iter().filter(|pod| !to_delete.iter().any(|each| Arc::ptr_eq(each, pod))) {
        let is_new = pod.label(CONTROLLER_REVISION_HASH) == Some(hash);
        let slot = if is_new { &mut node_pods.new } else { &mut node_pods.old };
        if pod.is_terminating() {
            continue;
        }
        node_pods.has_surplus |= slot.is_some();
        slot.get_or_insert(pod);
    }
    node_pods
}

/// Selects the pods to replace now.
pub fn rolling_update(
    input: &DaemonSetInput,
    by_node: &ByNode,
    hash: &str,
    now: Timestamp,
    changes: &mut PodChanges,
) {
    let desired: Vec<&str> = node_eligibilities(input)
        .filter(|(_, eligible)| eligible.should_run)
        .map(|(node, _)| node.name())
        .collect();
    let total = i32::try_from(desired.len()).unwrap_or(i32::MAX);
    let surge = limit(input, true, total);
    let unavailable = limit(input, false, total);
    if surge > 0 {
        update_with_surge(input, &desired, by_node, hash, surge, now, changes);
    } else {
        update_by_replacing(input, &desired, by_node, hash, unavailable.max(1), now, changes);
    }
}

fn update_by_replacing(
    input: &DaemonSetInput,
    nodes: &[&str],
    by_node: &ByNode,
    hash: &str,
    limit: i32,
    now: Timestamp,
    changes: &mut PodChanges,
) {
    let min_ready = input.daemon_set.spec.min_ready_seconds.unwrap_or(0);
    let mut missing = 0;
    let mut candidates = Vec::new();
    let to_delete = changes.delete.clone();
    for node in nodes {
        let pods = by_node.get(*node).map(Vec::as_slice).unwrap_or_default();
        let node_pods = find_pods(pods, &to_delete, hash);
        match (node_pods.new, node_pods.old) {
            _ if node_pods.has_surplus => missing += 1,
            (None, None) => missing += 1,
            (Some(new), _) => missing += i32::from(!is_available(new, min_ready, now)),
            (None, Some(old)) if is_available(old, min_ready, now) => candidates.push(old),
            (None, Some(old)) => {
                // The pod is unavailable anyway.
                missing += 1;
                changes.delete.push(Arc::clone(old));
            }
        }
    }
    let available = usize::try_from(limit - missing).unwrap_or(0);
    changes.delete.extend(candidates.into_iter().take(available).cloned());
}

fn update_with_surge(
    input: &DaemonSetInput,
    nodes: &[&str],
    by_node: &ByNode,
    hash: &str,
    limit: i32,
    now: Timestamp,
    changes: &mut PodChanges,
) {
    let min_ready = input.daemon_set.spec.min_ready_seconds.unwrap_or(0);
    let mut surging = 0;
    let mut candidates = Vec::new();
    let to_delete = changes.delete.clone();
    for (node, pods) in nodes.iter().filter_map(|node| Some((*node, by_node.get(*node)?))) {
        let node_pods = find_pods(pods, &to_delete, hash);
        match (node_pods.new, node_pods.old) {
            _ if node_pods.has_surplus => surging += 1,
            (_, None) => {}
            (None, Some(old)) if is_available(old, min_ready, now) => candidates.push(node),
            (None, Some(old)) => {
                changes.create.push(node.to_owned());
                if !is_ready(old) {
                    changes.delete.push(Arc::clone(old));
                }
            }
            (Some(new), Some(old)) if is_available(new, min_ready, now) => {
                changes.delete.push(Arc::clone(old))
            }
            (Some(_), Some(_)) => surging += 1,
        }
    }
    let available = usize::try_from(limit - surging).unwrap_or(0);
    changes.create.extend(candidates.into_iter().take(available).map(str::to_owned));
}
