//! Topology spread constraints of a pod, compiled.

use std::sync::Arc;

use api::selector::LabelSelector;
use api::selector::SelectorOperator::In;
use api_typed::component;
use api_typed::object::Object as _;
use k8s_openapi::Resource as _;
use k8s_openapi::api::apps::v1::{ReplicaSet, StatefulSet};
use k8s_openapi::api::core::v1::{PodSpec, ReplicationController, TopologySpreadConstraint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::selector::{AffinityTerm, Labels, NamespaceSelector, PodSelector, with_label_keys};

/// Labels that differ between the replicas of a workload.
const PER_REPLICA_LABELS: [&str; 2] = [
    "statefulset.kubernetes.io/pod-name",
    "apps.kubernetes.io/pod-index",
];
/// Kinds of controllers whose pods are spread by default.
const SPREAD_BY_DEFAULT: [&str; 3] = [
    ReplicaSet::KIND,
    StatefulSet::KIND,
    ReplicationController::KIND,
];
/// `maxSkew` of the default constraint, as kube-scheduler has it for host names.
const DEFAULT_MAX_SKEW: i64 = 3;

/// Topology spread constraint.
#[derive(Clone, Debug)]
pub struct SpreadConstraint {
    /// Pods to spread, and the topology.
    pub term: AffinityTerm,
    /// Maximum difference to the domain with the fewest pods.
    pub max_skew: i64,
    /// With fewer domains than this, the minimum number of pods counts as 0.
    pub min_domains: Option<i64>,
    /// Whether the constraint is required (`DoNotSchedule`).
    pub required: bool,
    /// Whether to ignore nodes that do not match the pod's node affinity.
    pub honor_affinity: bool,
    /// Whether to ignore nodes with taints that the pod does not tolerate.
    pub honor_taints: bool,
    /// Whether the pod itself matches the selector.
    pub matches_self: bool,
    /// Whether this is the default constraint of a pod that specifies none.
    pub is_default: bool,
}

// === impl SpreadConstraint ===

impl SpreadConstraint {
    /// Compiles the constraints of a pod. If the pod has none, the default constraint applies.
    pub fn read_all(spec: &PodSpec, meta: &ObjectMeta, labels: &Labels) -> Vec<Self> {
        let namespace = meta.namespace();
        match spec.topology_spread_constraints.as_deref() {
            None | Some([]) => Self::default_for_replicas(meta, namespace, labels)
                .into_iter()
                .collect(),
            Some(constraints) => constraints
                .iter()
                .map(|constraint| Self::read(constraint, namespace, labels))
                .collect(),
        }
    }

    /// Returns the default constraint: replicas of a workload are spread over nodes as a
    /// preference. `None` if the pod belongs to no such workload.
    fn default_for_replicas(meta: &ObjectMeta, namespace: &str, labels: &Labels) -> Option<Self> {
        let owner = meta.controller()?;
        if !SPREAD_BY_DEFAULT.contains(&owner.kind.as_str()) {
            return None;
        }

        // The replicas are the pods with the same labels.
        let shared_keys = labels
            .keys()
            .filter(|key| !PER_REPLICA_LABELS.contains(&key.as_str()))
            .cloned()
            .collect();
        let selector = with_label_keys(LabelSelector::everything(), Some(&shared_keys), labels, In);

        Some(Self {
            term: term(namespace, selector, "kubernetes.io/hostname"),
            max_skew: DEFAULT_MAX_SKEW,
            min_domains: None,
            required: false,
            honor_affinity: true,
            honor_taints: false,
            matches_self: true,
            is_default: true,
        })
    }

    fn read(constraint: &TopologySpreadConstraint, namespace: &str, labels: &Labels) -> Self {
        let selector = component::label_selector(constraint.label_selector.as_ref());
        let selector = with_label_keys(selector, constraint.match_label_keys.as_ref(), labels, In);

        Self {
            matches_self: selector.matches(labels),
            term: term(namespace, selector, &constraint.topology_key),
            max_skew: i64::from(constraint.max_skew),
            min_domains: constraint.min_domains.map(i64::from),
            required: constraint.when_unsatisfiable != "ScheduleAnyway",
            honor_affinity: constraint.node_affinity_policy.as_deref() != Some("Ignore"),
            honor_taints: constraint.node_taints_policy.as_deref() == Some("Honor"),
            is_default: false,
        }
    }
}

/// Returns the term that counts the matching pods of a namespace, except for terminating pods.
fn term(namespace: &str, selector: LabelSelector, topology: &str) -> AffinityTerm {
    let conditions = vec![(NamespaceSelector::only(namespace), selector)];
    let exclude_terminating = true;
    let pods = PodSelector::new(conditions, exclude_terminating);
    AffinityTerm {
        pods: Arc::new(pods),
        topology: Arc::from(topology),
    }
}
