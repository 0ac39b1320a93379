//! ReplicaSets with their pods, and the rules for which pods may be moved.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_typed::component::label_selector;
use api_typed::object::{Object as _, ObjectKey};
use api_typed::pod::{is_active, is_stateless};
use api_typed::replica_set::{DESIRED_REPLICAS, max_surge};
use client_core::packed_object::{Packed as _, PackedObject};
use client_core::packed_pod::PackedPod;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use rand::Rng;
use rand::seq::SliceRandom as _;

use super::RebalancerInput;

/// Annotation of a pod or a Deployment. With the value `false`, its pods are never moved.
const REBALANCE: &str = "orlop.dev/rebalance";

/// Number of pods from which a search unpacks no further workloads. Each needs about 10 KB.
const MAX_SEARCHED_PODS: usize = 2048;

/// ReplicaSet with its active pods.
pub(super) struct Workload {
    pub(super) set: ReplicaSet,
    pub(super) pods: Vec<Arc<Pod>>,
}

/// Workloads by the UID of their ReplicaSet.
pub(super) type Workloads<'a> = BTreeMap<&'a str, Workload>;

/// Unpacks the workloads whose UIDs are in `moving`.
///
/// For a search, the caller passes the pods of overloaded nodes in `overloaded`. The result then
/// also has a random sample of the other workloads, preferring workloads with such pods.
pub(super) fn select<'a>(
    input: &RebalancerInput<'a>,
    moving: &BTreeSet<&str>,
    overloaded: Option<&BTreeSet<&ObjectKey>>,
    rng: &mut impl Rng,
) -> Workloads<'a> {
    // Group the pods by their ReplicaSet.
    let all_pods = (input.pods)();
    let sets = input
        .replica_sets
        .iter()
        .filter(|set| overloaded.is_some() || moving.contains(set.uid()));
    let mut groups: BTreeMap<&str, (&PackedObject<ReplicaSet>, Vec<&PackedPod>)> = sets
        .map(|set| (set.uid(), (set.as_ref(), Vec::new())))
        .collect();
    for pod in &all_pods {
        if let Some(owner) = pod.shared_metadata().controller()
            && let Some((_, pods)) = groups.get_mut(owner.uid.as_str())
        {
            pods.push(pod);
        }
    }

    // The order matters only if not all pods can be unpacked.
    let mut groups: Vec<_> = groups.into_values().collect();
    if let Some(overloaded) = overloaded
        && all_pods.len() > MAX_SEARCHED_PODS
    {
        groups.shuffle(rng);
        groups
            .sort_by_cached_key(|(_, pods)| !pods.iter().any(|pod| overloaded.contains(pod.key())));
    }

    let mut workloads = Workloads::new();
    let mut unpacked_pods = 0;
    for (set, pods) in groups {
        // Skip ReplicaSets without pods, such as the many old revisions of Deployments.
        let is_sampled = unpacked_pods < MAX_SEARCHED_PODS && !pods.is_empty();
        if is_sampled || moving.contains(set.uid()) {
            unpacked_pods += pods.len();
            let pods = pods
                .into_iter()
                .map(PackedPod::unpack)
                .filter(is_active)
                .map(Arc::new)
                .collect();
            workloads.insert(
                set.uid(),
                Workload {
                    set: set.unpack(),
                    pods,
                },
            );
        }
    }
    workloads
}

// === impl Workload ===

impl Workload {
    pub(super) fn replicas(&self) -> usize {
        usize::try_from(self.set.spec.replicas.unwrap_or(1)).unwrap_or(0)
    }

    /// Returns how many pods may be moved at the same time. It is 0 without a Deployment, and
    /// during a rollout.
    pub(super) fn max_moves(&self) -> usize {
        let template = self
            .set
            .spec
            .template
            .as_ref()
            .and_then(|template| template.spec.as_ref());
        let is_pinned = template
            .and_then(|spec| spec.node_name.as_deref())
            .is_some_and(|name| !name.is_empty());
        // The Deployment records its own size here. During a rollout, the ReplicaSet's size
        // differs.
        let desired = self
            .set
            .annotation(DESIRED_REPLICAS)
            .and_then(|text| text.parse::<usize>().ok());
        let has_opted_out = self.set.annotation(REBALANCE) == Some("false");

        if is_pinned
            || has_opted_out
            || self.set.is_terminating()
            || desired != Some(self.replicas())
        {
            return 0;
        }

        max_surge(&self.set.metadata)
            .unwrap_or(0)
            .min(self.replicas())
    }
}

/// Returns whether a pod may be moved, regardless of its workload and its budgets.
pub(super) fn is_movable(pod: &Pod) -> bool {
    is_stateless(pod) && pod.annotation(REBALANCE) != Some("false")
}

/// Returns whether a pod could be drained: its budget allows an eviction now, or with one more pod.
pub(super) fn is_within_budget(pod: &Pod, budgets: &[Arc<PodDisruptionBudget>]) -> bool {
    let mut matching_budgets = budgets.iter().filter(|budget| {
        let selector = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref());
        budget.namespace() == pod.namespace()
            && label_selector(selector).matches(&pod.metadata.labels)
    });
    let Some(budget) = matching_budgets.next() else {
        return true;
    };
    // The API server refuses to evict a pod with several budgets.
    if matching_budgets.next().is_some() {
        return false;
    }

    let (Some(spec), Some(status)) = (&budget.spec, &budget.status) else {
        return false;
    };
    let is_exactly_at_minimum =
        spec.min_available == Some(IntOrString::Int(status.current_healthy.unwrap_or(0)));
    status.disruptions_allowed.unwrap_or(0) > 0 || is_exactly_at_minimum
}

#[cfg(test)]
mod tests {
    use api_typed::json::FromJson as _;
    use client_core::clock::ClockReading;
    use rand::SeedableRng as _;
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn large_cluster_is_sampled() {
        let mut replica_sets = Vec::new();
        let mut pods = Vec::new();
        for uid in (0..40).map(|number| number.to_string()) {
            let set = json!({"metadata": {"uid": uid}, "spec": {"selector": {}}});
            replica_sets.push(Arc::new(
                PackedObject::from_json(&set.to_string()).expect("a ReplicaSet"),
            ));
            let owner =
                json!({"apiVersion": "", "kind": "", "name": "", "uid": uid, "controller": true});
            let pod: Pod =
                from_value(json!({"metadata": {"name": uid, "ownerReferences": [owner]}}))
                    .expect("a pod");
            pods.extend(std::iter::repeat_n(
                Arc::new(PackedPod::from(pod)),
                MAX_SEARCHED_PODS / 2,
            ));
        }
        let now = ClockReading {
            moment: std::time::Duration::ZERO,
            wall: Default::default(),
        };
        let input = RebalancerInput {
            pods: &|| pods.clone(),
            replica_sets: &replica_sets,
            budgets: &[],
            now,
        };
        let mut rng = rand_chacha::ChaCha8Rng::seed_from_u64(1);
        let moving = BTreeSet::from(["3"]);
        assert_eq!(
            Vec::from_iter(select(&input, &moving, None, &mut rng).into_keys()),
            ["3"]
        );
        let no_pods = RebalancerInput {
            pods: &Vec::new,
            ..input
        };
        let found = select(&no_pods, &moving, Some(&BTreeSet::new()), &mut rng);
        assert_eq!(
            Vec::from_iter(found.into_keys()),
            ["3"],
            "a search decodes no ReplicaSet without pods"
        );
        let hot = ObjectKey::new("", "7");
        let found = select(&input, &moving, Some(&BTreeSet::from([&hot])), &mut rng);
        assert!(found.len() <= 3 && found.contains_key("3") && found.contains_key("7"));
    }
}
