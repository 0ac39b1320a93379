//! NodeAffinity: selects nodes by label, with `nodeSelector`, `nodeAffinity` and the architectures
//! of the images.

use super::{Candidate, Plugin, SchedulingCycle};
use crate::diagnosis::{ClusterEvents, Reason, Rule};
use crate::node::NodeInfo;
use crate::pod::EquivalenceClass;
use crate::score::add_relative_to_max;

static NOT_SELECTED: Rule = Rule::new(
    "NodeAffinity",
    "node(s) didn't match Pod's node affinity/selector",
    ClusterEvents::NODE_LABELS,
);

static OTHER_ARCHITECTURE: Rule = Rule::new(
    "NodeAffinity",
    "node(s) had an architecture that the pod's images lack",
    ClusterEvents::NODE_LABELS,
);

/// Plugin that filters nodes by the required terms, and scores them by the preferred terms.
pub(crate) struct NodeAffinity;

/// How well a node matches the node selector and the node affinity of a pod.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeMatch {
    /// Whether it matches the node selector, the required node affinity and the architectures.
    pub(crate) is_selected: bool,
    /// Sum of the weights of the preferred terms that match.
    pub(crate) preference: i64,
}

impl Plugin for NodeAffinity {
    const WEIGHT: i64 = 2;
    type Cached = NodeMatch;
    type State<'a> = ();

    fn evaluate(class: &EquivalenceClass, node: &NodeInfo) -> (NodeMatch, Option<Reason>) {
        let reason = if !class.required.matches(&node.name, &node.labels) {
            Some(NOT_SELECTED.violated())
        } else if class.missing_architecture(&node.labels).is_some() {
            Some(OTHER_ARCHITECTURE.violated())
        } else {
            None
        };

        let preference = class
            .preferred
            .iter()
            .filter(|(_, term)| term.matches(&node.name, &node.labels))
            .map(|(weight, _)| weight)
            .sum();
        let node_match = NodeMatch {
            is_selected: reason.is_none(),
            preference,
        };
        (node_match, reason)
    }

    fn add_scores((): &(), _: &SchedulingCycle<'_>, nodes: &[Candidate<'_>], totals: &mut [i64]) {
        add_relative_to_max(totals, nodes, Self::WEIGHT, |node| {
            node.cached.node_affinity.preference
        });
    }
}
