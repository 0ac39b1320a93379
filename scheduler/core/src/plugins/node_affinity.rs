//! NodeAffinity: selects nodes by label, with `nodeSelector`, `nodeAffinity` and the architectures of the images.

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

/// The plugin.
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
        let violated = if class.required.matches(&node.name, &node.labels) {
            class.missing_architecture(&node.labels).map(|_| OTHER_ARCHITECTURE.violated())
        } else {
            Some(NOT_SELECTED.violated())
        };
        let is_selected = violated.is_none();
        let preferred = class.preferred.iter().filter(|(_, term)| term.matches(&node.name, &node.labels));
        let found = NodeMatch { is_selected, preference: preferred.map(|(weight, _)| weight).sum() };
        (found, violated)
    }

    fn add_scores((): &(), _: &SchedulingCycle<'_>, nodes: &[Candidate<'_>], totals: &mut [i64]) {
        add_relative_to_max(totals, nodes, Self::WEIGHT, |node| node.cached.node_affinity.preference);
    }
}
