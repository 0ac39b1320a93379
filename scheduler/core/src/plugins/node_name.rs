//! NodeName: a pod with `spec.nodeName` fits only on this node.

use super::{Candidate, Plugin};
use crate::diagnosis::{ClusterEvents, Reason, Rule};
use crate::pod::PodInfo;

static OTHER_NODE: Rule = Rule::new(
    "NodeName",
    "node(s) didn't match the requested node name",
    ClusterEvents::none(),
);

/// Filter for pods that name their node.
pub(crate) struct NodeName;

impl Plugin for NodeName {
    type Cached = ();
    type State<'a> = ();

    fn filter((): &(), pod: &PodInfo, candidate: &Candidate<'_>, reject: &mut impl FnMut(&Reason)) {
        if let Some(requested) = &pod.node
            && *requested != candidate.node.info.name
        {
            reject(&OTHER_NODE.violated());
        }
    }
}
