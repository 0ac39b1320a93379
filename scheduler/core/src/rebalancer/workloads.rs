//! ReplicaSets with their pods, and the rules for which pods may be moved.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_typed::component::label_selector;
use api_typed::object::Object as _;
use api_typed::pod::{is_active, is_stateless};
use api_typed::replica_set::{DESIRED_REPLICAS, max_surge};
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::RebalancerInput;

/// Annotation of a pod or a Deployment. With the value `false`, its pods are never moved.
const REBALANCE: &str = "orlop.dev/rebalance";

/// ReplicaSet with its active pods.
pub(super) struct Workload<'a> {
    pub(super) set: &'a ReplicaSet,
    pub(super) pods: Vec<&'a Arc<Pod>>,
}

/// Workloads by the UID of their ReplicaSet.
pub(super) type Workloads<'a> = BTreeMap<&'a str, Workload<'a>>;

/// Groups the active pods by their ReplicaSet.
pub(super) fn group<'a>(input: &RebalancerInput<'a>) -> Workloads<'a> {
    let sets = input.replica_sets.iter().map(|set| (set.uid(), Workload { set, pods: Vec::new() }));
    let mut workloads: Workloads<'a> = sets.collect();
    for pod in input.pods.iter().filter(|pod| is_active(pod)) {
        if let Some(workload) = pod.controller().and_then(|owner| workloads.get_mut(owner.uid.as_str())) {
            workload.pods.push(pod);
        }
    }
    workloads
}

// === impl Workload ===

impl Workload<'_> {
    pub(super) fn replicas(&self) -> usize {
        usize::try_from(self.set.spec.replicas.unwrap_or(1)).unwrap_or(0)
    }

    /// Returns how many pods may be moved at the same time. It is 0 without a Deployment, and during a rollout.
    pub(super) fn max_moves(&self) -> usize {
        let template = self.set.spec.template.as_ref().and_then(|template| template.spec.as_ref());
        let is_pinned = template.and_then(|spec| spec.node_name.as_deref()).is_some_and(|it| !it.is_empty());
        let desired = self.set.annotation(DESIRED_REPLICAS).and_then(|text| text.parse::<usize>().ok());
        let has_opted_out = self.set.annotation(REBALANCE) == Some("false");
        if is_pinned || has_opted_out || self.set.is_terminating() || desired != Some(self.replicas()) {
            return 0;
        }
        max_surge(&self.set.metadata).unwrap_or(0).min(self.replicas())
    }
}

/// Returns whether a pod may be moved, regardless of its workload and its budgets.
pub(super) fn is_movable(pod: &Pod) -> bool {
    is_stateless(pod) && pod.annotation(REBALANCE) != Some("false")
}

/// Returns whether a pod could be drained: its budget allows an eviction now, or with one more pod.
pub(super) fn is_within_budget(pod: &Pod, budgets: &[Arc<PodDisruptionBudget>]) -> bool {
    let mut selecting = budgets.iter().filter(|budget| {
        let selector = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref());
        budget.namespace() == pod.namespace() && label_selector(selector).matches(&pod.metadata.labels)
    });
    let Some(budget) = selecting.next() else { return true };
    let (Some(spec), Some(status)) = (&budget.spec, &budget.status) else { return false };
    let needs_one_more = spec.min_available == Some(IntOrString::Int(status.current_healthy.unwrap_or(0)));
    // The API server refuses to evict a pod with several budgets.
    selecting.next().is_none() && (status.disruptions_allowed.unwrap_or(0) > 0 || needs_one_more)
}
