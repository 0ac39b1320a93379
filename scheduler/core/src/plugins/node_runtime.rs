//! NodeRuntime: keeps pods from nodes whose kubelet or container runtime lacks what they need (ADR 084). Kubernetes has no
//! such plugin.

use api_typed::external_kubelet::LABEL;

use super::{Candidate, Plugin, SchedulingCycle};
use crate::diagnosis::{ClusterEvents, Reason, Rule};
use crate::node::NodeInfo;
use crate::pod::PodInfo;

/// Returns a rule of this plugin.
pub(super) const fn rule(message: &'static str) -> Rule {
    Rule::new("NodeRuntime", message, ClusterEvents::NODE_LABELS.with(ClusterEvents::NODE_REMOVED))
}

static MISSING_FEATURE: Rule = rule("node(s) had an external kubelet, which lacks {}");
static MISSING_HANDLER: Rule = rule("node(s) didn't have the runtime handler {}");

/// The plugin.
pub(crate) struct NodeRuntime;

impl Plugin for NodeRuntime {
    type Cached = ();
    /// Runtime handler of the pod, if any node may have it. The conformance tests require that the pod is scheduled
    /// otherwise. Its node then refuses to start it.
    type State<'a> = Option<&'a str>;

    fn pre_filter<'a>(cycle: &SchedulingCycle<'a>) -> Option<&'a str> {
        let handler = cycle.pod.equivalence_class.runtime_handler.as_deref()?;
        cycle.nodes.iter().any(|node| node.live && may_have(&node.info, handler)).then_some(handler)
    }

    fn filter(handler: &Option<&str>, pod: &PodInfo, node: &Candidate<'_>, reject: &mut impl FnMut(&Reason)) {
        let node = &node.node.info;
        if let Some(feature) =
            pod.equivalence_class.built_in_feature.filter(|_| node.labels.contains_key(LABEL))
        {
            reject(&MISSING_FEATURE.violated_for(feature));
        }
        if let Some(handler) = handler.filter(|handler| !may_have(node, handler)) {
            reject(&MISSING_HANDLER.violated_for(handler));
        }
    }
}

/// Whether a node reports a handler, or none at all, as with containerd before version 2.
fn may_have(node: &NodeInfo, handler: &str) -> bool {
    node.runtime_handlers.is_empty() || node.runtime_handlers.iter().any(|it| it == handler)
}
