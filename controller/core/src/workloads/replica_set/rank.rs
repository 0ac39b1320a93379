//! Selects the pods to delete when a ReplicaSet is scaled down.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use api_typed::object::Object as _;
use api_typed::pod::{is_active, is_ready, node_name, phase, ready_since};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use crate::framework::pod::max_restarts;

const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";

/// Returns the `count` pods to delete first.
///
/// Ages are compared by their logarithm, so that among pods of similar age the choice is arbitrary
/// (by uid) instead of always the newest. Ties are broken by restarts, then by uid.
pub fn pods_to_delete(
    pods: &[Arc<Pod>],
    related: &[Arc<Pod>],
    count: usize,
    now: Timestamp,
) -> Vec<Arc<Pod>> {
    let mut selected: Vec<Arc<Pod>> = pods.to_vec();
    if count < pods.len() {
        let pods_by_node = count_pods_by_node(related);
        selected.sort_by_cached_key(|pod| DeletionRank::new(pod, &pods_by_node, now));
        selected.truncate(count);
    }
    selected
}

/// Sort key of a pod. Fields are compared in this order; smaller values are deleted first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct DeletionRank {
    assigned: bool,
    phase: u8,
    ready: bool,
    deletion_cost: i32,
    colocated: Reverse<usize>,
    /// Time for which the pod has been ready. Pods without this time are deleted first.
    ready_age: Option<LogAge>,
    restarts: Reverse<i32>,
    age: LogAge,
    uid: String,
}

/// Logarithm of an age; `None` unless the age is positive. Young comes before old.
type LogAge = Option<u32>;

impl DeletionRank {
    fn new(pod: &Pod, pods_by_node: &BTreeMap<&str, usize>, now: Timestamp) -> DeletionRank {
        DeletionRank {
            assigned: node_name(pod).is_some(),
            phase: match phase(pod) {
                "Pending" => 0,
                "Running" => 2,
                _ => 1,
            },
            ready: is_ready(pod),
            deletion_cost: pod
                .annotation(DELETION_COST)
                .and_then(|cost| cost.parse().ok())
                .unwrap_or(0),
            colocated: Reverse(
                node_name(pod)
                    .and_then(|node| pods_by_node.get(node))
                    .copied()
                    .unwrap_or(0),
            ),
            ready_age: ready_since(pod).map(|since| log_age(since, now)),
            restarts: Reverse(max_restarts(pod)),
            age: log_age(pod.creation_timestamp(), now),
            uid: pod.uid().to_owned(),
        }
    }
}

fn log_age(since: Timestamp, now: Timestamp) -> LogAge {
    now.duration_since(since).as_nanos().checked_ilog2()
}

fn count_pods_by_node(related: &[Arc<Pod>]) -> BTreeMap<&str, usize> {
    let mut pods_by_node = BTreeMap::new();
    for node in related
        .iter()
        .filter(|pod| is_active(pod))
        .filter_map(|pod| node_name(pod))
    {
        *pods_by_node.entry(node).or_default() += 1;
    }
    pods_by_node
}
