//! DynamicResources: the ResourceClaims of a pod must be allocated for its node, or the node must
//! have devices for them. Prefers nodes that satisfy earlier alternatives of `firstAvailable`.

use super::{Candidate, Plugin, SchedulingCycle};
use crate::cluster::ClusterState;
use crate::devices::RanksByNode;
use crate::diagnosis::Reason;
use crate::pod::PodInfo;
use crate::score::add_relative_to_range;

/// Plugin that applies the result of the search for devices.
pub(crate) struct DynamicResources;

impl Plugin for DynamicResources {
    const WEIGHT: i64 = 2;
    type Cached = ();
    /// Result of the search for devices, or `None` for a pod without claims.
    type State<'a> = Option<&'a RanksByNode>;

    /// Searches the nodes that match the pod's node affinity for devices, and stores the result.
    ///
    /// The search is not part of `pre_filter`, which preemption repeats for each set of victims.
    /// Removing pods frees no devices, so the result would be the same each time.
    fn prepare_cluster(cluster: &mut ClusterState, pod: &PodInfo) {
        let required = &pod.equivalence_class.required;
        let nodes = cluster
            .slots
            .iter()
            .enumerate()
            .filter(|(_, node)| node.live && required.matches(&node.info.name, &node.info.labels))
            .map(|(index, node)| (index, &node.info));
        cluster.devices.decide(pod, nodes);
    }

    fn check_pod(cluster: &ClusterState, _: &PodInfo) -> Option<Reason> {
        match &cluster.devices.decision {
            Some(Err(reason)) => Some(reason.clone()),
            _ => None,
        }
    }

    fn pre_filter<'a>(cycle: &SchedulingCycle<'a>) -> Self::State<'a> {
        match &cycle.cluster.devices.decision {
            Some(Ok(by_node)) => Some(by_node),
            _ => None,
        }
    }

    fn filter(
        by_node: &Self::State<'_>,
        _: &PodInfo,
        node: &Candidate<'_>,
        reject: &mut impl FnMut(&Reason),
    ) {
        // A node without an entry was not searched. Either the pod needs no claim there, or the
        // NodeAffinity plugin rejects the node.
        if let Some(by_node) = by_node
            && let Some(Err(reason)) = by_node.get(&node.index)
        {
            reject(reason);
        }
    }

    fn add_scores(
        by_node: &Self::State<'_>,
        _: &SchedulingCycle<'_>,
        nodes: &[Candidate<'_>],
        totals: &mut [i64],
    ) {
        let Some(by_node) = by_node else { return };
        let rank = |node: &Candidate<'_>| match by_node.get(&node.index) {
            Some(Ok(rank)) => i64::try_from(*rank).unwrap_or(0),
            _ => 0,
        };

        // A lower rank is better, so it is negated.
        add_relative_to_range(totals, nodes, Self::WEIGHT, |node| -rank(node));
    }
}
