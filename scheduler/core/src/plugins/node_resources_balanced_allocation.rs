//! NodeResourcesBalancedAllocation: prefers nodes where the shares of used CPU and memory are
//! similar.

use super::{Candidate, Plugin};
use crate::pod::PodInfo;

/// Plugin that scores a node by how evenly its resources would be requested with the pod.
pub(crate) struct NodeResourcesBalancedAllocation;

impl Plugin for NodeResourcesBalancedAllocation {
    type Cached = ();
    type State<'a> = ();

    /// Returns 0 for pods that request neither CPU nor memory.
    fn score(pod: &PodInfo, candidate: &Candidate<'_>) -> i64 {
        let node = candidate.node;
        let requested = &pod.requests.exact;
        if requested.cpu == 0 && requested.memory == 0 {
            return 0;
        }

        let allocatable = &node.info.allocatable;
        let cpu = requested_share(node.used.cpu + requested.cpu, allocatable.cpu);
        let memory = requested_share(node.used.memory + requested.memory, allocatable.memory);
        match (cpu, memory) {
            // The standard deviation of two values is half their difference.
            (Some(cpu), Some(memory)) => ((1.0 - (cpu - memory).abs() / 2.0) * 100.0) as i64,
            _ => 100,
        }
    }
}

/// Returns the requested share of a resource, at most 1, or `None` if the node lacks the resource.
fn requested_share(requested: i64, allocatable: i64) -> Option<f64> {
    if allocatable <= 0 {
        return None;
    }
    Some((requested as f64 / allocatable as f64).min(1.0))
}
