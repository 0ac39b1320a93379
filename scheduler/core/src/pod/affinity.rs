//! Affinity and anti-affinity of a pod to other pods, compiled.

use std::sync::Arc;

use api::selector::LabelSelector;
use api::selector::SelectorOperator::{In, NotIn};
use api_typed::component;
use k8s_openapi::api::core::v1::{PodAffinityTerm, PodSpec};

use crate::selector::{AffinityTerm, Labels, NamespaceSelector, PodSelector, with_label_keys};

/// Affinity of a pod to other pods.
#[derive(Clone, Debug, Default)]
pub struct PodAffinity {
    /// Required affinity terms. Each term has its own topology. A placed pod satisfies a term only
    /// if it matches the selectors of all terms, which `affinity_all` combines.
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
        let compile = |term| compile_term(term, namespace, labels);
        let mut compiled = Self::default();

        if let Some(rules) = &affinity.pod_affinity {
            if let Some(terms) = &rules.required_during_scheduling_ignored_during_execution
                && !terms.is_empty()
            {
                compiled.affinity = terms.iter().map(compile).collect();
                let conditions = terms
                    .iter()
                    .map(|term| term_selectors(term, namespace, labels))
                    .collect();
                compiled.affinity_all = Some(Arc::new(PodSelector::new(conditions, false)));
            }
            if let Some(preferences) = &rules.preferred_during_scheduling_ignored_during_execution {
                for preference in preferences {
                    let weight = i64::from(preference.weight);
                    let term = compile(&preference.pod_affinity_term);
                    compiled.preferred.push((weight, term));
                }
            }
        }

        if let Some(rules) = &affinity.pod_anti_affinity {
            if let Some(terms) = &rules.required_during_scheduling_ignored_during_execution {
                compiled.anti_affinity = terms.iter().map(compile).collect();
            }
            if let Some(preferences) = &rules.preferred_during_scheduling_ignored_during_execution {
                for preference in preferences {
                    let weight = i64::from(preference.weight);
                    let term = compile(&preference.pod_affinity_term);
                    compiled.preferred.push((-weight, term));
                }
            }
        }

        // The cache keeps this value for every pod.
        compiled.preferred.shrink_to_fit();
        compiled
    }
}

fn compile_term(term: &PodAffinityTerm, namespace: &str, labels: &Labels) -> AffinityTerm {
    let conditions = vec![term_selectors(term, namespace, labels)];
    AffinityTerm {
        pods: Arc::new(PodSelector::new(conditions, false)),
        topology: Arc::from(term.topology_key.as_str()),
    }
}

/// Returns what a term selects. `namespace` and `labels` belong to the pod that has the term.
fn term_selectors(
    term: &PodAffinityTerm,
    namespace: &str,
    labels: &Labels,
) -> (NamespaceSelector, LabelSelector) {
    let selector = component::label_selector(term.label_selector.as_ref());
    let selector = with_label_keys(selector, term.match_label_keys.as_ref(), labels, In);
    let selector = with_label_keys(selector, term.mismatch_label_keys.as_ref(), labels, NotIn);

    let namespaces = NamespaceSelector::read(
        term.namespaces.as_ref(),
        term.namespace_selector.as_ref(),
        namespace,
    );
    (namespaces, selector)
}
