//! NodePorts: keeps pods off nodes where a requested host port is in use.

use super::{Candidate, Plugin};
use crate::diagnosis::{ClusterEvents, Reason, Rule};
use crate::pod::PodInfo;

static IN_USE: Rule = Rule::new(
    "NodePorts",
    "node(s) didn't have free ports for the requested pod ports",
    ClusterEvents::POD_REMOVED,
)
.or_preemption();

/// Filter for pods with host ports.
pub(crate) struct NodePorts;

impl Plugin for NodePorts {
    type Cached = ();
    type State<'a> = ();

    fn filter((): &(), pod: &PodInfo, candidate: &Candidate<'_>, reject: &mut impl FnMut(&Reason)) {
        for port in &pod.ports {
            if candidate.node.ports.iter().any(|used| used.conflicts(port)) {
                reject(&IN_USE.violated_for(port.port.to_string()));
                return;
            }
        }
    }
}
