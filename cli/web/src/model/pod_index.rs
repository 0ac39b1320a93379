//! Finds the pods that a selector matches, without looking at all pods of the namespace.

use std::collections::BTreeMap;

use admin_commands::status::observation::Objects;
use serde_json::Value;

/// Pods by their namespace and each of their labels.
#[derive(Default)]
pub struct PodIndex<'a> {
    by_label: BTreeMap<(&'a str, &'a str, &'a str), Vec<&'a Value>>,
}

impl<'a> PodIndex<'a> {
    /// Indexes pods.
    pub fn new(pods: &'a Objects) -> Self {
        let mut index = Self::default();
        for ((namespace, _), pod) in pods {
            for (key, value) in pairs(&pod["metadata"]["labels"]) {
                index
                    .by_label
                    .entry((namespace, key, value))
                    .or_default()
                    .push(pod);
            }
        }
        index
    }

    /// Returns the pods that have all `labels`, which is a JSON object with at least one entry.
    pub fn select(&self, namespace: &'a str, labels: &'a Value) -> Vec<&'a Value> {
        let lists = pairs(labels).map(|(key, value)| self.by_label.get(&(namespace, key, value)));
        let shortest = lists.min_by_key(|pods| pods.map_or(0, Vec::len)).flatten();
        shortest
            .into_iter()
            .flatten()
            .copied()
            .filter(|pod| has_labels(pod, labels))
            .collect()
    }
}

/// Whether an object or a template has all `labels`, which is a JSON object.
pub fn has_labels(object: &Value, labels: &Value) -> bool {
    pairs(labels).all(|(key, value)| object["metadata"]["labels"][key] == value)
}

fn pairs(labels: &Value) -> impl Iterator<Item = (&str, &str)> {
    labels
        .as_object()
        .into_iter()
        .flatten()
        .filter_map(|(key, value)| Some((key.as_str(), value.as_str()?)))
}
