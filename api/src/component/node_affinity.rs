//! Node selectors, and the required node affinity of pods.
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/assign-pod-node/>

use std::collections::BTreeMap;

use crate::selector::{LabelSource, Requirement, SelectorOperator};

/// Element of `matchExpressions` or `matchFields`.
#[derive(Clone, Copy, Debug)]
pub struct NodeSelectorRequirement<'a> {
    /// Label key or field path.
    pub key: &'a str,
    /// `In`, `NotIn`, `Exists`, `DoesNotExist`, `Gt` or `Lt`.
    pub operator: &'a str,
    /// Values to compare with.
    pub values: &'a [String],
}

/// Term of a node selector. A node must match all of its requirements.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeSelectorTerm {
    labels: Vec<Requirement>,
    /// Requirements for `metadata.name`, the only field that a term can select.
    names: Vec<Requirement>,
}

/// Node selector and required node affinity of a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequiredNodeAffinity {
    /// Labels that the node must have (`nodeSelector`).
    pub node_selector: BTreeMap<String, String>,
    /// Terms of which the node must match one; `None` if the pod has no required node affinity.
    pub terms: Option<Vec<NodeSelectorTerm>>,
}

// === impl NodeSelectorTerm ===

impl NodeSelectorTerm {
    /// Creates a term from `matchExpressions` and `matchFields`. Returns `None` if it matches no node, because it is
    /// empty or invalid.
    pub fn new<'a>(
        expressions: impl IntoIterator<Item = NodeSelectorRequirement<'a>>,
        fields: impl IntoIterator<Item = NodeSelectorRequirement<'a>>,
    ) -> Option<Self> {
        let labels = expressions.into_iter().map(|one| {
            let operator = SelectorOperator::from_name(one.operator)?;
            Requirement::new(one.key, operator, one.values.to_vec()).ok()
        });
        let names = fields.into_iter().map(|one| {
            let operator = SelectorOperator::from_name(one.operator)?;
            let is_valid = one.key == "metadata.name"
                && matches!(operator, SelectorOperator::In | SelectorOperator::NotIn);
            is_valid.then(|| Requirement {
                key: one.key.to_owned(),
                operator,
                values: one.values.to_vec(),
            })
        });
        let term = Self {
            labels: labels.collect::<Option<_>>()?,
            names: names.collect::<Option<_>>()?,
        };
        (!term.labels.is_empty() || !term.names.is_empty()).then_some(term)
    }

    /// Returns whether a node matches.
    pub fn matches(&self, name: &str, labels: &(impl LabelSource + ?Sized)) -> bool {
        self.labels
            .iter()
            .all(|requirement| requirement.matches(labels))
            && self
                .names
                .iter()
                .all(|requirement| requirement.matches_value(Some(name)))
    }
}

// === impl RequiredNodeAffinity ===

impl RequiredNodeAffinity {
    /// Returns whether a node matches.
    pub fn matches(&self, name: &str, labels: &(impl LabelSource + ?Sized)) -> bool {
        self.node_selector
            .iter()
            .all(|(key, value)| labels.label(key) == Some(value))
            && self
                .terms
                .as_ref()
                .is_none_or(|terms| terms.iter().any(|term| term.matches(name, labels)))
    }

    /// Returns the name of the only node that can match, if one term names it, as for the pods of a DaemonSet.
    pub fn only_node(&self) -> Option<&str> {
        let [term] = self.terms.as_deref()? else {
            return None;
        };
        term.names.iter().find_map(Requirement::required_value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type OwnedRequirement = (String, String, Vec<String>);

    fn borrow(all: &[OwnedRequirement]) -> impl Iterator<Item = NodeSelectorRequirement<'_>> {
        all.iter()
            .map(|(key, operator, values)| NodeSelectorRequirement {
                key,
                operator,
                values,
            })
    }

    /// Parses `KEY OPERATOR VALUES…`, separated by `;`.
    fn requirements(text: &str) -> Vec<OwnedRequirement> {
        let parse = |one: &str| {
            let mut words = one.split_whitespace().map(str::to_owned);
            (
                words.next().expect("a key"),
                words.next().expect("an operator"),
                words.collect(),
            )
        };
        text.split(';')
            .filter(|one| !one.is_empty())
            .map(parse)
            .collect()
    }

    /// Checks a term against the node `n1` with the labels `size=5` and `disk=ssd`.
    #[track_caller]
    fn check(expressions: &str, fields: &str, expected: bool) {
        let expressions = requirements(expressions);
        let fields = requirements(fields);
        let term = NodeSelectorTerm::new(borrow(&expressions), borrow(&fields));
        let labels =
            [("size", "5"), ("disk", "ssd")].map(|(key, value)| (key.to_owned(), value.to_owned()));
        let matches = term.is_some_and(|term| term.matches("n1", &BTreeMap::from(labels)));
        assert_eq!(matches, expected, "{expressions:?} {fields:?}");
    }

    #[test]
    fn term_matches_if_all_requirements_match() {
        for (expressions, fields, expected) in [
            ("disk In hdd ssd", "", true),
            ("disk In hdd", "", false),
            ("disk NotIn hdd", "", true),
            ("zone NotIn a", "", true),
            ("disk Exists;size Gt 4", "", true),
            ("disk Exists;size Gt 5", "", false),
            ("size Lt 6", "", true),
            ("disk Lt 6", "", false),
            ("disk DoesNotExist", "", false),
            ("zone DoesNotExist", "metadata.name In n1", true),
            ("", "metadata.name In n2", false),
            ("", "metadata.name NotIn n2", true),
            // Terms that are empty or invalid match no node.
            ("", "", false),
            ("disk NotIn", "", false),
            ("size Gt small", "", false),
            ("disk Like s*", "", false),
            ("", "metadata.name Exists", false),
            ("", "metadata.uid NotIn u", false),
        ] {
            check(expressions, fields, expected);
        }
    }

    #[test]
    fn node_selector_and_one_term_must_match() {
        let labels = BTreeMap::from([("disk".to_owned(), "ssd".to_owned())]);
        let term = |value: &str| {
            let values = [value.to_owned()];
            NodeSelectorTerm::new(
                [NodeSelectorRequirement {
                    key: "disk",
                    operator: "In",
                    values: &values,
                }],
                [],
            )
            .expect("a valid term")
        };
        let check = |node_selector: &BTreeMap<String, String>,
                     terms: Option<Vec<NodeSelectorTerm>>,
                     expected| {
            let affinity = RequiredNodeAffinity {
                node_selector: node_selector.clone(),
                terms,
            };
            assert_eq!(affinity.matches("n1", &labels), expected, "{affinity:?}");
        };
        let none = BTreeMap::new();
        check(&none, None, true);
        check(&none, Some(vec![term("hdd"), term("ssd")]), true);
        check(&none, Some(vec![term("hdd")]), false);
        check(&none, Some(Vec::new()), false);
        check(&labels, None, true);
        check(
            &BTreeMap::from([("disk".to_owned(), "hdd".to_owned())]),
            None,
            false,
        );
    }
}
