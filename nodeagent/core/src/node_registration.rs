//! Labels and taints that a node has from the flags of its agent, and how a later start changes
//! them.
//!
//! Annotations of the Node record which labels and taints came from flags, so that the agent never
//! touches what an administrator has set.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{Node, Taint};

/// Annotation with the keys of the labels from `--node-label`, separated by commas.
const LABELS_ANNOTATION: &str = "orlop.dev/node-labels";
/// Annotation with the taints from `--node-taint`, as `KEY:EFFECT` and separated by commas.
const TAINTS_ANNOTATION: &str = "orlop.dev/node-taints";

/// Labels and taints that a node is configured with.
#[derive(Clone, Copy, Debug)]
pub struct Registration<'a> {
    /// Labels that every node has.
    pub standard_labels: &'a BTreeMap<String, String>,
    /// Labels from flags. They replace standard labels with the same key.
    pub labels: &'a BTreeMap<String, String>,
    /// Taints from flags.
    pub taints: &'a [Taint],
}

/// Changes to an existing Node. A value of `None` removes its key.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct NodeUpdate {
    /// Labels to set or remove.
    pub labels: BTreeMap<String, Option<String>>,
    /// Annotations to set or remove.
    pub annotations: BTreeMap<String, Option<String>>,
    /// Changes that NodeRestriction leaves to an administrator, each with its command.
    pub warnings: Vec<String>,
}

// === impl Registration ===

impl Registration<'_> {
    /// Returns the labels of a new Node.
    pub fn all_labels(&self) -> BTreeMap<String, String> {
        self.standard_labels
            .clone()
            .into_iter()
            .chain(self.labels.clone())
            .collect()
    }

    /// Returns the annotations of a new Node.
    pub fn annotations(&self) -> BTreeMap<String, String> {
        let annotation_values = self.annotation_values(BTreeSet::new()).into_iter();
        annotation_values
            .filter_map(|(key, value)| Some((key.to_owned(), value?)))
            .collect()
    }

    /// Returns the changes to a Node that an earlier start has registered.
    pub fn update(&self, node: &Node) -> NodeUpdate {
        let label = |key: &str| node.metadata.labels.as_ref()?.get(key);
        let annotation = |key: &str| node.metadata.annotations.as_ref()?.get(key);
        let recorded = |key: &str| annotation(key).map_or("", String::as_str).split(',');
        let mut update = NodeUpdate::default();

        // Remove the labels of earlier flags, unless they are set again.
        for key in recorded(LABELS_ANNOTATION) {
            update.labels.insert(key.to_owned(), None);
        }
        for (key, value) in self.all_labels() {
            update.labels.insert(key, Some(value));
        }
        update
            .labels
            .retain(|key, value| label(key) != value.as_ref());

        // A node may not change its own taints, so differences only cause warnings.
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let node_taints = node
            .spec
            .as_ref()
            .and_then(|spec| spec.taints.as_deref())
            .unwrap_or_default();
        for taint in self.taints.iter().map(taint_text) {
            if node_taints
                .iter()
                .any(|existing| taint_text(existing) == taint)
            {
                continue;
            }
            update.warnings.push(format!(
                "--node-taint {taint} is not applied: a registered node may not change its \
                 taints; run `orlop taint node {name} {taint} --overwrite`"
            ));
        }

        // Find the taints that an earlier flag has set, and that no current flag asks for.
        let mut stale_taints: BTreeSet<String> = node_taints.iter().map(taint_id).collect();
        stale_taints.retain(|taint| recorded(TAINTS_ANNOTATION).any(|recorded| recorded == taint));
        stale_taints.retain(|taint| !self.taints.iter().any(|wanted| taint_id(wanted) == *taint));
        for taint in &stale_taints {
            update.warnings.push(format!(
                "the taint {taint} of an earlier --node-taint remains: a registered node may not \
                 change its taints; run `orlop taint node {name} {taint}-`"
            ));
        }

        for (key, value) in self.annotation_values(stale_taints) {
            if annotation(key) != value.as_ref() {
                update.annotations.insert(key.to_owned(), value);
            }
        }
        update
    }

    /// Returns the values of both annotations. `taints` contains the taints from earlier flags that
    /// the Node still has.
    fn annotation_values(
        &self,
        mut taints: BTreeSet<String>,
    ) -> [(&'static str, Option<String>); 2] {
        taints.extend(self.taints.iter().map(taint_id));
        [
            (
                LABELS_ANNOTATION,
                joined(self.labels.keys().cloned().collect()),
            ),
            (TAINTS_ANNOTATION, joined(taints.into_iter().collect())),
        ]
    }
}

/// Joins items with commas. Returns `None` if there are no items.
fn joined(items: Vec<String>) -> Option<String> {
    if items.is_empty() {
        return None;
    }
    Some(items.join(","))
}

/// Returns `KEY:EFFECT`, which is unique among the taints of a node.
fn taint_id(taint: &Taint) -> String {
    format!("{}:{}", taint.key, taint.effect)
}

/// Returns a taint in the syntax of `kubectl taint`.
fn taint_text(taint: &Taint) -> String {
    match taint.value.as_deref() {
        None | Some("") => taint_id(taint),
        Some(value) => format!("{}={value}:{}", taint.key, taint.effect),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
            .collect()
    }

    fn taint(key: &str) -> Taint {
        Taint {
            key: key.to_owned(),
            value: Some("1".to_owned()),
            effect: "NoSchedule".to_owned(),
            ..Taint::default()
        }
    }

    #[test]
    fn later_start_changes_only_what_came_from_flags() {
        let standard_labels = &map(&[("os", "linux")]);
        let first = Registration {
            standard_labels,
            labels: &map(&[("a", "1"), ("b", "1")]),
            taints: &[taint("t")],
        };
        let mut labels = first.all_labels();
        labels.insert("admin".to_owned(), "1".to_owned());
        let node: Node = serde_json::from_value(json!({
            "metadata": {"name": "n", "labels": labels, "annotations": first.annotations()},
            "spec": {"taints": [taint("t"), taint("admin")]},
        }))
        .unwrap();
        assert_eq!(first.update(&node), NodeUpdate::default());

        let later = Registration {
            standard_labels,
            labels: &map(&[("a", "2")]),
            taints: &[taint("u")],
        };
        let update = later.update(&node);
        assert_eq!(json!(update.labels), json!({"a": "2", "b": null}));
        assert_eq!(
            json!(update.annotations),
            json!({LABELS_ANNOTATION: "a", TAINTS_ANNOTATION: "t:NoSchedule,u:NoSchedule"})
        );
        let commands: Vec<_> = update
            .warnings
            .iter()
            .filter_map(|warning| warning.split('`').nth(1))
            .collect();
        assert_eq!(
            commands,
            [
                "orlop taint node n u=1:NoSchedule --overwrite",
                "orlop taint node n t:NoSchedule-"
            ]
        );
    }
}
