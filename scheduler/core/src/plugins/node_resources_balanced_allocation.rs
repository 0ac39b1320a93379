//! NodeResourcesBalancedAllocation: prefers nodes where the shares of used CPU and memory are similar.

use super::{Candidate, Plugin};
use crate::pod::PodInfo;

/// The plugin.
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
        let share = |allocatable: i64, requested: i64| {
            (allocatable > 0).then(|| (requested as f64 / allocatable as f64).min(1.0))
        };
        let cpu = share(node.info.allocatable.cpu, node.used.cpu + requested.cpu);
        let memory = share(node.info.allocatable.memory, node.used.memory + requested.memory);
        match (cpu, memory) {
            // The standard deviation of two values is half their difference.
            (Some(cpu), Some(memory)) => ((1.0 - (cpu - memory).abs() / 2.0) * 100.0) as i64,
            _ => 100,
        }
    }
}
