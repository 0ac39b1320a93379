//! Affinity and anti-affinity of a pod to other pods, compiled.

use std::sync::Arc;

use api::selector::LabelSelector;
use api_typed::component;
use k8s_openapi::api::core::v1::{PodAffinityTerm, PodSpec, WeightedPodAffinityTerm};

use crate::selector::{AffinityTerm, Labels, NamespaceSelector, PodSelector, with_label_keys};

/// Affinity of a pod to other pods.
#[derive(Clone, Debug, Default)]
pub struct PodAffinity {
    /// Required affinity terms. Each has its own topology, but a pod only counts if it matches all terms.
    pub affinity: Vec<AffinityTerm>,
    /// Selector for pods that match all required affinity terms.
    pub affinity_all: Option<Arc<PodSelector>>,
    /// Required anti-affinity terms.
    pub anti_affinity: Vec<AffinityTerm>,
    /// Preferred terms with their weights; negative for anti-affinity.
    pub preferred: Vec<(i64, AffinityTerm)>,
}

// === impl PodAffinity ===

impl PodAffinity {
    /// Compiles the affinity and anti-affinity of a pod.
    pub fn read(spec: &PodSpec, namespace: &str, labels: &Labels) -> Self {
        let Some(affinity) = &spec.affinity else {
            return Self::default();
        };
        let condition = |term: &PodAffinityTerm| condition(term, namespace, labels);
        let read = |term: &PodAffinityTerm| AffinityTerm {
            pods: Arc::new(PodSelector::new(vec![condition(term)], false)),
            topology: Arc::from(term.topology_key.as_str()),
        };
        let weigh = |sign: i64| {
            move |one: &WeightedPodAffinityTerm| {
                (sign * i64::from(one.weight), read(&one.pod_affinity_term))
            }
        };
        let near = affinity.pod_affinity.as_ref();
        let far = affinity.pod_anti_affinity.as_ref();
        let required = near.and_then(|near| {
            near.required_during_scheduling_ignored_during_execution
                .as_deref()
        });
        let forbidden = far.and_then(|far| {
            far.required_during_scheduling_ignored_during_execution
                .as_deref()
        });
        let preferred = near.and_then(|near| {
            near.preferred_during_scheduling_ignored_during_execution
                .as_deref()
        });
        let avoided = far.and_then(|far| {
            far.preferred_during_scheduling_ignored_during_execution
                .as_deref()
        });
        let required = required.unwrap_or_default();
        let all = || {
            Arc::new(PodSelector::new(
                required.iter().map(condition).collect(),
                false,
            ))
        };
        let preferred = preferred.unwrap_or_default().iter().map(weigh(1));
        Self {
            affinity: required.iter().map(read).collect(),
            affinity_all: (!required.is_empty()).then(all),
            anti_affinity: forbidden.unwrap_or_default().iter().map(read).collect(),
            preferred: preferred
                .chain(avoided.unwrap_or_default().iter().map(weigh(-1)))
                .collect(),
        }
    }
}

fn condition(
    term: &PodAffinityTerm,
    namespace: &str,
    labels: &Labels,
) -> (NamespaceSelector, LabelSelector) {
    let selector = component::label_selector(term.label_selector.as_ref());
    let selector = with_label_keys(selector, term.match_label_keys.as_ref(), labels, true);
    let selector = with_label_keys(selector, term.mismatch_label_keys.as_ref(), labels, false);
    (
        NamespaceSelector::read(
            term.namespaces.as_ref(),
            term.namespace_selector.as_ref(),
            namespace,
        ),
        selector,
    )
}
