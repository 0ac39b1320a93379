//! NodeUsage: prefers nodes that really use less CPU and memory, including processes outside of pods (ADR 032).
//! kube-scheduler has no such plugin.
//!
//! A node gets a penalty, 0 to 100, for being clearly busier than the least busy node that fits. Usage changes all the
//! time, so nothing is cached per equivalence class.

use super::{Candidate, Plugin, SchedulingCycle};
use crate::cluster::Utilization;

/// Difference in utilization that has no penalty, in percentage points. Noise must not make the spreading uneven.
const TOLERATED_DIFFERENCE: i64 = 20;
/// Difference in utilization that has [`BUSY_PENALTY`].
const BUSY_DIFFERENCE: i64 = 40;
/// Penalty that, times the weight, exceeds what default spreading (200) and LeastAllocated (100) can give an empty node.
const BUSY_PENALTY: i64 = 70;
/// Memory utilization up to which a node counts as empty, in percent. The operating system of a small host uses that much.
const BASE_MEMORY: i64 = 25;
/// Weight for pods with preferred spread constraints or a preferred pod affinity, which have the weight 2.
const WEIGHT_WITH_PREFERENCES: i64 = 1;

/// The plugin.
pub(crate) struct NodeUsage;

impl Plugin for NodeUsage {
    const WEIGHT: i64 = 5;
    type Cached = ();
    type State<'a> = ();

    fn add_scores((): &(), cycle: &SchedulingCycle<'_>, nodes: &[Candidate<'_>], totals: &mut [i64]) {
        let Some(mut penalties) = penalties(nodes) else { return };
        keep_node_preferences(nodes, &mut penalties);
        keep_second_node(cycle, nodes, &mut penalties);
        let weight = if cycle.pod.prefers_domains() { WEIGHT_WITH_PREFERENCES } else { Self::WEIGHT };
        for (total, penalty) in totals.iter_mut().zip(penalties) {
            *total += weight * (100 - penalty);
        }
    }
}

/// Returns the penalty of each node; `None` if no node has a measurement. A node without one gets the median.
fn penalties(nodes: &[Candidate<'_>]) -> Option<Vec<i64>> {
    let estimates: Vec<_> = nodes.iter().map(|it| it.node.estimated_utilization()).collect();
    let measured = || estimates.iter().flatten().copied();
    let least_cpu = measured().map(|it| it.cpu).min()?;
    let least_memory = measured().map(|it| it.memory).min()?.max(BASE_MEMORY);
    let of = |it: Utilization| penalty((it.cpu - least_cpu).max(it.memory - least_memory));
    let mut known: Vec<i64> = measured().map(of).collect();
    if known.len() == nodes.len() {
        return Some(known);
    }
    let middle = (known.len() - 1) / 2;
    let median = *known.select_nth_unstable(middle).1;
    Some(estimates.iter().map(|it| it.map_or(median, of)).collect())
}

/// Returns the penalty for a difference in utilization.
fn penalty(difference: i64) -> i64 {
    let progress = |from: i64, to: i64, gain: i64| gain * (difference.clamp(from, to) - from) / (to - from);
    progress(TOLERATED_DIFFERENCE, BUSY_DIFFERENCE, BUSY_PENALTY)
        + progress(BUSY_DIFFERENCE, 100, 100 - BUSY_PENALTY)
}

/// Keeps a node from gaining over the nodes that the pod prefers, by node affinity or by `PreferNoSchedule` taints.
fn keep_node_preferences(nodes: &[Candidate<'_>], penalties: &mut [i64]) {
    let rank =
        |it: &Candidate<'_>| (-it.cached.taint_toleration.discourage, it.cached.node_affinity.preference);
    let best = nodes.iter().map(rank).max();
    let is_preferred = |node: &Candidate<'_>| Some(rank(node)) == best;
    let preferred = nodes.iter().zip(penalties.iter()).filter(|(node, _)| is_preferred(node));
    let floor = preferred.map(|(_, penalty)| *penalty).max().unwrap_or(0);
    for (_, penalty) in nodes.iter().zip(penalties).filter(|(node, _)| !is_preferred(node)) {
        *penalty = floor.max(*penalty);
    }
}

/// Keeps a node that has all replicas of a workload from gaining over the next best node, so that the workload survives
/// the loss of a node.
fn keep_second_node(cycle: &SchedulingCycle<'_>, nodes: &[Candidate<'_>], penalties: &mut [i64]) {
    let Some(spread) = cycle.pod.spread.iter().find(|spread| spread.is_default) else { return };
    let &[(only, _)] = cycle.cluster.counts.matching(&spread.term.pods) else { return };
    let Some(position) = nodes.iter().position(|node| node.index == only) else { return };
    let others = penalties.iter().enumerate().filter(|(other, _)| *other != position);
    let floor = others.map(|(_, penalty)| *penalty).min().unwrap_or(0);
    penalties[position] = floor.max(penalties[position]);
}
