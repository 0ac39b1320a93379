//! Decides which pods a ReplicaSet creates and deletes.
//!
//! A pod that is being drained, or whose node is lost, does not count as a replica, so its
//! replacement starts first. An eviction then deletes the drained pod. The pod of a lost node is
//! deleted here, when enough others are available.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api::component::disruption::{REPLACES, SURGE_UNTIL};
use api::component::taints::NO_SCHEDULE;
use api_typed::object::Object as _;
use api_typed::pod::{is_available, is_ready, is_stateless, node_name};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::Pod;

use super::lost_nodes::{LostNode, LostNodes};
use super::rank::pods_to_delete;
use crate::workloads::deployment::annotations::max_surge;

/// Input of [`Scaling::new`].
pub struct ScalingInput<'a> {
    /// ReplicaSet to scale.
    pub set: &'a ReplicaSet,
    /// Its active pods.
    pub active: &'a [Arc<Pod>],
    /// Pods of all ReplicaSets with the same owner.
    pub related: &'a [Arc<Pod>],
    /// Lost nodes of its pods.
    pub lost_nodes: &'a LostNodes,
    /// Current time.
    pub now: Timestamp,
}

/// Changes to the pods of a ReplicaSet.
#[derive(Default)]
pub struct Scaling {
    /// Number of pods that should count as replicas.
    pub desired: usize,
    /// Number of pods to create.
    pub missing: usize,
    /// Pods on lost nodes that need a replacement. The first of the missing pods are created for
    /// them.
    pub awaiting_replacement: Vec<Arc<Pod>>,
    /// Pods on lost nodes that are no longer needed.
    pub replaced: Vec<Arc<Pod>>,
    /// Other pods to delete.
    pub surplus: Vec<Arc<Pod>>,
    /// Pods on lost nodes that get no replacement, with the reason.
    pub exempt: Vec<(Arc<Pod>, &'static str)>,
    /// Next time at which the result changes by itself.
    pub changes_at: Option<Timestamp>,
}

// === impl Scaling ===

impl Scaling {
    /// Returns the changes that a ReplicaSet needs.
    pub fn new(input: &ScalingInput) -> Scaling {
        let ScalingInput { set, now, .. } = *input;
        let mut scaling = Scaling::default();

        // Separate the pods that count as replicas from the pods on lost nodes.
        let mut counted = Vec::new();
        let mut lost = Vec::new();
        for pod in input.active {
            let Some(node) = input.lost_node(pod) else {
                counted.push(pod.clone());
                continue;
            };
            match input.exemption(pod, node) {
                None => lost.push(pod.clone()),
                Some(reason) => {
                    counted.push(pod.clone());
                    scaling.exempt.push((pod.clone(), reason));
                }
            }
        }

        let replicas = usize::try_from(set.spec.replicas.unwrap_or(1)).unwrap_or(0);
        let surges = drain_surges(set, &counted, now);
        scaling.desired = replicas + surges.len().min(replicas);

        // Delete as many lost pods as the available pods make unnecessary.
        let min_ready = set.spec.min_ready_seconds.unwrap_or(0);
        let available: Vec<&Arc<Pod>> = counted
            .iter()
            .filter(|pod| is_available(pod, min_ready, now))
            .collect();
        let needed = replicas.saturating_sub(available.len().saturating_sub(surges.len()));
        let has_available_replacement = replaced_by(available);
        let is_due = |pod: &Pod| input.lost_node(pod).is_some_and(LostNode::is_due);
        scaling.replaced = input.select(&lost, lost.len().saturating_sub(needed), |pod| {
            // `false` sorts first, so pods with an available replacement are deleted first.
            (
                !has_available_replacement.contains(pod.name()),
                !replaces_one_of(pod, input.active),
                !is_due(pod),
            )
        });

        // If a lost node returns before the replacement of its pod is ready, keep the original pod
        // and delete the replacement.
        scaling.surplus = input.select(
            &counted,
            counted.len().saturating_sub(scaling.desired),
            |pod| is_ready(pod) || !replaces_one_of(pod, &counted),
        );

        // A lost pod whose replacement is not due yet still fills its place.
        let has_replacement = replaced_by(&counted);
        lost.retain(|pod| {
            !has_replacement.contains(pod.name())
                && !scaling
                    .replaced
                    .iter()
                    .any(|replaced| Arc::ptr_eq(replaced, pod))
        });
        let (due, waiting): (Vec<_>, Vec<_>) = lost.into_iter().partition(|pod| is_due(pod));
        scaling.missing = scaling
            .desired
            .saturating_sub(counted.len() + waiting.len());
        scaling.awaiting_replacement = due;

        let delays = waiting
            .iter()
            .filter_map(|pod| input.lost_node(pod)?.replace_in);
        scaling.changes_at = delays
            .filter_map(|delay| now.checked_add(delay).ok())
            .chain(surges)
            .min();
        scaling
    }

    /// Returns the number of pods to create or delete.
    pub fn changes(&self) -> usize {
        self.missing + self.replaced.len() + self.surplus.len()
    }
}

// === impl ScalingInput ===

impl ScalingInput<'_> {
    /// Returns the node of a pod, if it is lost.
    pub fn lost_node(&self, pod: &Pod) -> Option<LostNode> {
        self.lost_nodes.get(node_name(pod)?).copied()
    }

    fn exemption(&self, pod: &Pod, node: LostNode) -> Option<&'static str> {
        if let Some(reason) = node.exemption(self.set, pod) {
            return Some(reason);
        }

        // Each further replacement could be scheduled on the same node, without end.
        let tolerates_node = node
            .tolerations(pod.spec.as_ref(), NO_SCHEDULE)
            .next()
            .is_some();
        if tolerates_node && replaces_one_of(pod, self.active) {
            return Some(
                "it is a replacement itself, and tolerates the NoSchedule taint of that node",
            );
        }
        None
    }

    /// Returns `count` pods to delete: those with the lowest `priority`, and among equal ones by
    /// rank.
    fn select<P: Ord>(
        &self,
        pods: &[Arc<Pod>],
        count: usize,
        priority: impl Fn(&Pod) -> P,
    ) -> Vec<Arc<Pod>> {
        let mut selected = Vec::new();
        if count == 0 {
            return selected;
        }

        let mut groups: BTreeMap<P, Vec<Arc<Pod>>> = BTreeMap::new();
        for pod in pods {
            groups.entry(priority(pod)).or_default().push(pod.clone());
        }
        for group in groups.values() {
            selected.extend(pods_to_delete(
                group,
                self.related,
                count - selected.len(),
                self.now,
            ));
        }
        selected
    }
}

/// Returns the names of the pods that these pods replace.
fn replaced_by<'a>(pods: impl IntoIterator<Item = &'a Arc<Pod>>) -> BTreeSet<&'a str> {
    pods.into_iter()
        .filter_map(|pod| pod.annotation(REPLACES))
        .collect()
}

/// Returns whether a pod is the replacement of one of `others`.
fn replaces_one_of(pod: &Pod, others: &[Arc<Pod>]) -> bool {
    pod.annotation(REPLACES)
        .is_some_and(|name| others.iter().any(|other| other.name() == name))
}

/// Returns the end time of each additional pod that a drain has requested. As in a rolling update,
/// `maxSurge` limits their number. A pod with state gets none, because both pods would write to its
/// volume.
fn drain_surges(set: &ReplicaSet, active: &[Arc<Pod>], now: Timestamp) -> Vec<Timestamp> {
    let stateless = active.iter().filter(|pod| is_stateless(pod));
    let ends = stateless.filter_map(|pod| api::time::parse(pod.annotation(SURGE_UNTIL)?).ok());
    ends.filter(|end| *end > now)
        .take(max_surge(&set.metadata).unwrap_or(0))
        .collect()
}
