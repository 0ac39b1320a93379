//! NodeRuntime: keeps pods from nodes whose kubelet or container runtime lacks what they need (ADR
//! 084). Kubernetes has no such plugin.

use api_typed::external_kubelet::LABEL;

use super::{Candidate, Plugin, SchedulingCycle};
use crate::diagnosis::{ClusterEvents, Reason, Rule};
use crate::node::NodeInfo;
use crate::pod::PodInfo;

/// Returns a rule of this plugin.
pub(super) const fn rule(message: &'static str) -> Rule {
    Rule::new(
        "NodeRuntime",
        message,
        ClusterEvents::NODE_LABELS.with(ClusterEvents::NODE_REMOVED),
    )
}

static MISSING_FEATURE: Rule = rule("node(s) had an external kubelet, which lacks {}");
static MISSING_HANDLER: Rule = rule("node(s) didn't have the runtime handler {}");

/// Filter for pods that need a runtime handler, or a feature of the built-in kubelet.
pub(crate) struct NodeRuntime;

impl Plugin for NodeRuntime {
    type Cached = ();
    /// Runtime handler to filter by. It is `None` if no node has the pod's handler: the conformance
    /// tests require that such a pod is scheduled, and that its node refuses to start it.
    type State<'a> = Option<&'a str>;

    fn pre_filter<'a>(cycle: &SchedulingCycle<'a>) -> Option<&'a str> {
        let handler = cycle.pod.equivalence_class.runtime_handler.as_deref()?;
        let is_available = cycle
            .nodes
            .iter()
            .any(|node| node.live && may_have_handler(&node.info, handler));
        is_available.then_some(handler)
    }

    fn filter(
        handler: &Option<&str>,
        pod: &PodInfo,
        node: &Candidate<'_>,
        reject: &mut impl FnMut(&Reason),
    ) {
        let node = &node.node.info;
        if let Some(feature) = pod.equivalence_class.built_in_feature
            && node.labels.contains_key(LABEL)
        {
            reject(&MISSING_FEATURE.violated_for(feature));
        }
        if let Some(handler) = *handler
            && !may_have_handler(node, handler)
        {
            reject(&MISSING_HANDLER.violated_for(handler));
        }
    }
}

/// Returns whether a node reports this handler, or reports no handlers at all, as containerd does
/// before version 2.
fn may_have_handler(node: &NodeInfo, handler: &str) -> bool {
    node.runtime_handlers.is_empty() || node.runtime_handlers.iter().any(|name| name == handler)
}
