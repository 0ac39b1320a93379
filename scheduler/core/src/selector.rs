//! Compiled selectors for pods and namespaces.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::Arc;

use api::selector::{LabelSelector, Requirement, SelectorOperator};
use api_typed::component::label_selector;
use k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta;

/// Labels of a pod, node or namespace.
pub type Labels = BTreeMap<String, String>;

/// Namespaces of an affinity term.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NamespaceSelector {
    names: BTreeSet<String>,
    by_labels: Option<LabelSelector>,
}

/// Selector for pods that match all conditions. Equal selectors have equal ids.
#[derive(Clone, Debug)]
pub struct PodSelector {
    conditions: Vec<(NamespaceSelector, LabelSelector)>,
    /// Whether to exclude pods that are being deleted.
    pub exclude_terminating: bool,
    /// Canonical text of the selector.
    pub id: Arc<str>,
}

/// Pods in the same domain of a topology.
#[derive(Clone, Debug)]
pub struct AffinityTerm {
    /// Selected pods.
    pub pods: Arc<PodSelector>,
    /// Topology key: the node label whose values are the domains.
    pub topology: Arc<str>,
}

// === impl NamespaceSelector ===

impl NamespaceSelector {
    /// Selects a single namespace.
    pub fn only(namespace: &str) -> Self {
        Self {
            names: BTreeSet::from([namespace.to_owned()]),
            by_labels: None,
        }
    }

    /// Compiles the namespaces of an affinity term. Without names and selector, it is the pod's own
    /// namespace.
    pub fn read(
        names: Option<&Vec<String>>,
        by_labels: Option<&meta::LabelSelector>,
        pod_namespace: &str,
    ) -> Self {
        let names: BTreeSet<String> = names.into_iter().flatten().cloned().collect();
        if names.is_empty() && by_labels.is_none() {
            return Self::only(pod_namespace);
        }
        Self {
            names,
            by_labels: by_labels.map(|selector| label_selector(Some(selector))),
        }
    }

    /// Returns the namespace, if only one can match.
    fn only_namespace(&self) -> Option<&str> {
        if self.names.len() != 1 || self.by_labels.is_some() {
            return None;
        }
        self.names.first().map(String::as_str)
    }

    fn contains(&self, namespace: &str, namespace_labels: &BTreeMap<String, Labels>) -> bool {
        if self.names.contains(namespace) {
            return true;
        }
        let Some(selector) = &self.by_labels else {
            return false;
        };
        selector.matches(namespace_labels.get(namespace).unwrap_or(&Labels::new()))
    }
}

// === impl PodSelector ===

impl PodSelector {
    /// Creates a selector for pods that match all conditions.
    pub fn new(
        conditions: Vec<(NamespaceSelector, LabelSelector)>,
        exclude_terminating: bool,
    ) -> Self {
        // The ID has the form `NAMESPACE,~NAMESPACE_SELECTOR|POD_SELECTOR;` for each condition.
        let mut id = String::new();
        if exclude_terminating {
            id.push('+');
        }
        for (namespaces, selector) in &conditions {
            for name in &namespaces.names {
                id.push_str(name);
                id.push(',');
            }
            if let Some(by_labels) = &namespaces.by_labels {
                id.push('~');
                write_id(by_labels, &mut id);
            }
            id.push('|');
            write_id(selector, &mut id);
            id.push(';');
        }

        Self {
            conditions,
            exclude_terminating,
            id: Arc::from(id),
        }
    }

    /// Returns whether a pod with these labels in this namespace matches.
    pub fn matches(
        &self,
        namespace: &str,
        labels: &Labels,
        namespace_labels: &BTreeMap<String, Labels>,
    ) -> bool {
        self.conditions.iter().all(|(namespaces, selector)| {
            namespaces.contains(namespace, namespace_labels) && selector.matches(labels)
        })
    }

    /// Returns the namespace of all matching pods, if there can be only one.
    pub(crate) fn only_namespace(&self) -> Option<&str> {
        self.conditions
            .iter()
            .find_map(|(namespaces, _)| namespaces.only_namespace())
    }

    /// Returns the labels that every matching pod must have, as namespace, key and value. Returns
    /// nothing if pods of several namespaces can match.
    pub(crate) fn required_labels(&self) -> impl Iterator<Item = (&str, &str, &str)> {
        let namespace = self.only_namespace();
        let labels = self
            .conditions
            .iter()
            .flat_map(|(_, selector)| selector.required_labels());
        labels.filter_map(move |(key, value)| Some((namespace?, key, value)))
    }

    /// Returns whether the selector depends on namespace labels.
    pub fn selects_namespaces(&self) -> bool {
        self.conditions
            .iter()
            .any(|(namespaces, _)| namespaces.by_labels.is_some())
    }
}

/// Adds a requirement for each of `keys`, with the value that the pod has in `labels`. The operator
/// is `In` for `matchLabelKeys`, and `NotIn` for `mismatchLabelKeys`.
pub fn with_label_keys(
    mut selector: LabelSelector,
    keys: Option<&Vec<String>>,
    labels: &Labels,
    operator: SelectorOperator,
) -> LabelSelector {
    let Some(keys) = keys else {
        return selector;
    };
    for key in keys {
        if let Some(value) = labels.get(key) {
            selector = selector.and(Requirement {
                key: key.clone(),
                operator,
                values: vec![value.clone()],
            });
        }
    }
    selector
}

/// Appends the canonical text of a selector.
fn write_id(selector: &LabelSelector, out: &mut String) {
    // The selectors for everything and for nothing both lack requirements, but need different IDs.
    if selector.requirements().is_empty() && !selector.is_everything() {
        out.push('!');
    }
    // Writing to a String cannot fail.
    let _ = write!(out, "{selector}");
}
