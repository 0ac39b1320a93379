//! NodeResourcesFit: the requests of a pod must fit on its node. Prefers nodes with more free CPU
//! and memory (LeastAllocated).

use std::sync::Arc;

use super::{Candidate, Plugin, SchedulingCycle};
use crate::devices::DeviceCache;
use crate::diagnosis::{ClusterEvents, Reason, Rule};
use crate::pod::PodInfo;
use crate::score::percent;

const NAME: &str = "NodeResourcesFit";

static TOO_MANY_PODS: Rule = Rule::new(
    NAME,
    "Too many pods",
    ClusterEvents::POD_REMOVED.with(ClusterEvents::NODE_CAPACITY),
)
.or_preemption();

/// The node has enough of the resource, but other pods use it.
static INSUFFICIENT: Rule = Rule::new(
    NAME,
    "Insufficient {}",
    ClusterEvents::POD_REMOVED.with(ClusterEvents::NODE_CAPACITY),
)
.or_preemption();

/// The pod requests more than the whole node has.
static NODE_TOO_SMALL: Rule = Rule::new(NAME, "Insufficient {}", ClusterEvents::NODE_CAPACITY);

/// The node has none of an extended resource, and no DeviceClass provides it.
static NOT_PROVIDED: Rule = Rule::new(
    NAME,
    "Insufficient {}",
    ClusterEvents::NODE_CAPACITY.with(ClusterEvents::DEVICES),
);

/// Plugin that compares requests with the allocatable resources of a node.
pub(crate) struct NodeResourcesFit;

impl Plugin for NodeResourcesFit {
    type Cached = ();
    /// Device cache, which knows the extended resources that a DeviceClass provides. The
    /// DynamicResources plugin checks these, so this plugin skips them. With `None`, it skips none.
    type State<'a> = Option<&'a DeviceCache>;

    fn pre_filter<'a>(cycle: &SchedulingCycle<'a>) -> Self::State<'a> {
        Some(&cycle.cluster.devices)
    }

    fn filter(
        devices: &Self::State<'_>,
        pod: &PodInfo,
        candidate: &Candidate<'_>,
        reject: &mut impl FnMut(&Reason),
    ) {
        let node = candidate.node;
        if node.pods.len() >= usize::try_from(node.info.max_pods).unwrap_or(0) {
            reject(&TOO_MANY_PODS.violated());
        }

        let requested = &pod.requests.exact;
        let used = &node.used;
        let allocatable = &node.info.allocatable;
        for (name, requested, used, allocatable) in [
            ("cpu", requested.cpu, used.cpu, allocatable.cpu),
            ("memory", requested.memory, used.memory, allocatable.memory),
            (
                "ephemeral-storage",
                requested.storage,
                used.storage,
                allocatable.storage,
            ),
        ] {
            if let Some(rule) = violated_rule(requested, used, allocatable) {
                reject(&rule.violated_for(name));
            }
        }

        for (name, requested) in &requested.extended {
            if devices.is_some_and(|devices| devices.provides(name, &node.info)) {
                continue;
            }
            let used = used.extended.get(name).copied().unwrap_or(0);
            let allocatable = allocatable.extended.get(name).copied().unwrap_or(0);
            if let Some(rule) = violated_rule(*requested, used, allocatable) {
                let rule = if allocatable == 0 {
                    &NOT_PROVIDED
                } else {
                    rule
                };
                reject(&rule.violated_for(Arc::clone(name)));
            }
        }
    }

    fn score(pod: &PodInfo, candidate: &Candidate<'_>) -> i64 {
        let node = candidate.node;
        let requested_cpu = node.scored_cpu + pod.requests.non_zero_cpu;
        let requested_memory = node.scored_memory + pod.requests.non_zero_memory;

        let cpu = percent_free(requested_cpu, node.info.allocatable.cpu);
        let memory = percent_free(requested_memory, node.info.allocatable.memory);
        match (cpu, memory) {
            (Some(cpu), Some(memory)) => (cpu + memory) / 2,
            (Some(score), None) | (None, Some(score)) => score,
            (None, None) => 0,
        }
    }
}

/// Returns the rule that a request for one resource violates, or `None` if the request fits.
fn violated_rule(requested: i64, used: i64, allocatable: i64) -> Option<&'static Rule> {
    if requested <= 0 || requested <= allocatable - used {
        None
    } else if requested > allocatable {
        Some(&NODE_TOO_SMALL)
    } else {
        Some(&INSUFFICIENT)
    }
}

/// Returns the unrequested percentage of a resource, or `None` if the node lacks the resource.
fn percent_free(requested: i64, allocatable: i64) -> Option<i64> {
    if allocatable <= 0 {
        return None;
    }
    Some(percent((allocatable - requested).max(0), allocatable))
}
