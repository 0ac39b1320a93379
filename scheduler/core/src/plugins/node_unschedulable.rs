//! NodeUnschedulable: keeps pods off cordoned nodes.

use api::component::taints::{NO_SCHEDULE, Taint};

use super::Plugin;
use crate::diagnosis::{ClusterEvents, Reason, Rule};
use crate::node::NodeInfo;
use crate::pod::EquivalenceClass;

/// Taint of cordoned nodes. Pods that tolerate it are scheduled nevertheless.
const TAINT: Taint<&str> = Taint {
    key: "node.kubernetes.io/unschedulable",
    value: "",
    effect: NO_SCHEDULE,
};

static CORDONED: Rule = Rule::new(
    "NodeUnschedulable",
    "node(s) were unschedulable",
    ClusterEvents::NODE_UNCORDONED,
);

/// Filter for nodes with `spec.unschedulable`.
pub(crate) struct NodeUnschedulable;

impl Plugin for NodeUnschedulable {
    type Cached = ();
    type State<'a> = ();

    fn evaluate(class: &EquivalenceClass, node: &NodeInfo) -> ((), Option<Reason>) {
        if node.unschedulable && !class.tolerates(&TAINT) {
            ((), Some(CORDONED.violated()))
        } else {
            ((), None)
        }
    }
}
