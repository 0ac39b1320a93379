//! Tracks for how long each node has been available or overloaded, so that brief changes move no
//! pods.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use client_core::clock::MonotonicTime;

use crate::cluster::ClusterState;
use crate::node::NodeInfo;

/// Utilization of CPU or memory at which a node becomes overloaded, in percent.
const HIGH_UTILIZATION: i64 = 80;
/// Utilization below which a node is no longer overloaded. The target of a move must stay below
/// this value.
pub(super) const NORMAL_UTILIZATION: i64 = 70;
/// Time for which a node must be overloaded before pods are moved off it.
const OVERLOAD_DURATION: Duration = Duration::from_secs(120);
/// Time for which a node must be available before pods are moved onto it.
const JOIN_DELAY: Duration = Duration::from_secs(60);
/// Time for which a node that has joined or returned gets its share of pods.
const JOIN_DURATION: Duration = Duration::from_secs(30 * 60);
/// Time for which an overloaded node receives no moved pods after a pod was moved off it.
const RELIEF_DURATION: Duration = Duration::from_secs(60 * 60);

/// Histories of the available nodes, which are ready and not cordoned.
#[derive(Debug, Default)]
pub(super) struct NodeHistories(BTreeMap<Arc<str>, NodeHistory>);

#[derive(Debug)]
struct NodeHistory {
    available_since: MonotonicTime,
    overloaded_since: Option<MonotonicTime>,
    relieved_at: Option<MonotonicTime>,
}

// === impl NodeHistories ===

impl NodeHistories {
    /// Records the current state of all nodes.
    pub(super) fn observe(&mut self, cluster: &ClusterState, now: MonotonicTime) {
        let mut previous = std::mem::take(&mut self.0);
        for node in &cluster.slots {
            if !node.live || !is_available(&node.info) {
                continue;
            }

            let joined = NodeHistory {
                available_since: now,
                overloaded_since: None,
                relieved_at: None,
            };
            let mut history = previous.remove(&node.info.name).unwrap_or(joined);

            // Between the two thresholds, a node keeps its state.
            let utilization = node.measured.map(|usage| node.utilization(usage).highest());
            history.overloaded_since = match utilization {
                Some(HIGH_UTILIZATION..) => history.overloaded_since.or(Some(now)),
                Some(NORMAL_UTILIZATION..) => history.overloaded_since,
                _ => None,
            };
            self.0.insert(Arc::clone(&node.info.name), history);
        }
    }

    /// Records that a pod is moved off an overloaded node.
    pub(super) fn set_relieved(&mut self, node: &str, now: MonotonicTime) {
        if let Some(history) = self.0.get_mut(node) {
            history.relieved_at = Some(now);
        }
    }

    /// Returns whether some node is overloaded or has joined.
    pub(super) fn has_reason_to_move(&self, now: MonotonicTime) -> bool {
        self.0
            .keys()
            .any(|node| self.is_overloaded(node, now) || self.has_joined(node, now))
    }

    pub(super) fn is_available(&self, node: &str) -> bool {
        self.0.contains_key(node)
    }

    /// Returns whether a node has been overloaded for long enough.
    pub(super) fn is_overloaded(&self, node: &str, now: MonotonicTime) -> bool {
        let since = self
            .0
            .get(node)
            .and_then(|history| history.overloaded_since);
        since.is_some_and(|since| now >= since + OVERLOAD_DURATION)
    }

    /// Returns whether a node has recently joined or returned, and accepts pods.
    pub(super) fn has_joined(&self, node: &str, now: MonotonicTime) -> bool {
        let Some(history) = self.0.get(node) else {
            return false;
        };
        now < history.available_since + JOIN_DURATION && self.accepts_pods(node, now)
    }

    /// Returns whether pods may be moved onto a node.
    pub(super) fn accepts_pods(&self, node: &str, now: MonotonicTime) -> bool {
        let Some(history) = self.0.get(node) else {
            return false;
        };
        if let Some(relieved_at) = history.relieved_at
            && now < relieved_at + RELIEF_DURATION
        {
            return false;
        }
        now >= history.available_since + JOIN_DELAY
    }
}

fn is_available(node: &NodeInfo) -> bool {
    !node.unschedulable && !node.is_lost()
}
