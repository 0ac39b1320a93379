//! NodeUsage: prefers nodes that really use less CPU and memory, including processes outside of
//! pods (ADR 032). kube-scheduler has no such plugin.
//!
//! A node gets a penalty, 0 to 100, for being clearly busier than the least busy node that fits.
//! Usage changes all the time, so nothing is cached per equivalence class.

use super::{Candidate, Plugin, SchedulingCycle};
use crate::cluster::Utilization;

/// Difference in utilization that has no penalty, in percentage points. Noise must not make the
/// spreading uneven.
const TOLERATED_DIFFERENCE: i64 = 20;
/// Difference in utilization that has [`BUSY_PENALTY`].
const BUSY_DIFFERENCE: i64 = 40;
/// Penalty of a clearly busier node. Weighted, it costs 350 points. That outweighs the most that a
/// node can gain from default spreading (200) and from having few requests (100).
const BUSY_PENALTY: i64 = 70;
/// Memory utilization up to which a node counts as empty, in percent. The operating system of a
/// small host uses that much.
const BASE_MEMORY: i64 = 25;
/// Weight for pods with preferred spread constraints or a preferred pod affinity. It is below the
/// weight 2 of those plugins, so that the pod's explicit preferences win.
const WEIGHT_WITH_PREFERENCES: i64 = 1;

/// Plugin that scores nodes by their measured usage.
pub(crate) struct NodeUsage;

impl Plugin for NodeUsage {
    const WEIGHT: i64 = 5;
    type Cached = ();
    type State<'a> = ();

    fn add_scores(
        (): &(),
        cycle: &SchedulingCycle<'_>,
        nodes: &[Candidate<'_>],
        totals: &mut [i64],
    ) {
        let Some(mut penalties) = penalties(nodes) else {
            return;
        };
        keep_node_preferences(nodes, &mut penalties);
        avoid_single_node_workload(cycle, nodes, &mut penalties);

        let weight = if cycle.pod.prefers_domains() {
            WEIGHT_WITH_PREFERENCES
        } else {
            Self::WEIGHT
        };
        for (total, penalty) in totals.iter_mut().zip(penalties) {
            *total += weight * (100 - penalty);
        }
    }
}

/// Returns the penalty of each node, or `None` if no node has a measurement.
fn penalties(nodes: &[Candidate<'_>]) -> Option<Vec<i64>> {
    let estimates: Vec<_> = nodes
        .iter()
        .map(|candidate| candidate.node.estimated_utilization())
        .collect();
    let measured = estimates.iter().flatten();
    let least_cpu = measured.clone().map(|usage| usage.cpu).min()?;
    let least_memory = measured.clone().map(|usage| usage.memory).min()?;
    let baseline = Utilization {
        cpu: least_cpu,
        memory: least_memory.max(BASE_MEMORY),
    };

    let mut measured_penalties: Vec<i64> =
        measured.map(|usage| penalty(*usage, baseline)).collect();
    if measured_penalties.len() == nodes.len() {
        return Some(measured_penalties);
    }

    // A node without a measurement gets the median, so that it is neither preferred nor avoided.
    let middle = (measured_penalties.len() - 1) / 2;
    let (_, median, _) = measured_penalties.select_nth_unstable(middle);
    let penalties = estimates.iter().map(|estimate| match estimate {
        Some(usage) => penalty(*usage, baseline),
        None => *median,
    });
    Some(penalties.collect())
}

/// Returns the penalty for exceeding the baseline. It rises steeply up to [`BUSY_DIFFERENCE`], and
/// slowly from there.
fn penalty(usage: Utilization, baseline: Utilization) -> i64 {
    let difference = i64::max(usage.cpu - baseline.cpu, usage.memory - baseline.memory);
    let steep_part = ramp(
        difference,
        TOLERATED_DIFFERENCE,
        BUSY_DIFFERENCE,
        BUSY_PENALTY,
    );
    let slow_part = ramp(difference, BUSY_DIFFERENCE, 100, 100 - BUSY_PENALTY);
    steep_part + slow_part
}

/// Rises linearly from 0 to `height` while `value` goes from `start` to `end`.
fn ramp(value: i64, start: i64, end: i64, height: i64) -> i64 {
    height * (value.clamp(start, end) - start) / (end - start)
}

/// Keeps usage from overriding the pod's preferences: no other node gets a lower penalty than the
/// most preferred nodes.
fn keep_node_preferences(nodes: &[Candidate<'_>], penalties: &mut [i64]) {
    let Some(best_rank) = nodes.iter().map(preference_rank).max() else {
        return;
    };

    let mut min_penalty = 0;
    for (node, penalty) in nodes.iter().zip(penalties.iter()) {
        if preference_rank(node) == best_rank {
            min_penalty = i64::max(min_penalty, *penalty);
        }
    }
    for (node, penalty) in nodes.iter().zip(penalties) {
        if preference_rank(node) != best_rank {
            *penalty = min_penalty.max(*penalty);
        }
    }
}

/// Ranks a node higher for fewer `PreferNoSchedule` taints, and then for its node affinity.
fn preference_rank(node: &Candidate<'_>) -> (i64, i64) {
    let taints = node.cached.taint_toleration.soft_taints;
    (-taints, node.cached.node_affinity.preference)
}

/// If one node runs all replicas of the pod's workload, raises its penalty to the lowest penalty of
/// the other nodes. Spreading then picks a second node, so the workload survives the loss of a
/// node.
fn avoid_single_node_workload(
    cycle: &SchedulingCycle<'_>,
    nodes: &[Candidate<'_>],
    penalties: &mut [i64],
) {
    let Some(spread) = cycle.pod.spread.iter().find(|spread| spread.is_default) else {
        return;
    };
    let &[(only_node, _)] = cycle.cluster.counts.matching(&spread.term.pods) else {
        return;
    };
    let Some(position) = nodes.iter().position(|node| node.index == only_node) else {
        return;
    };

    let other_penalties = penalties[..position]
        .iter()
        .chain(&penalties[position + 1..]);
    let min_penalty = other_penalties.copied().min().unwrap_or(0);
    penalties[position] = min_penalty.max(penalties[position]);
}
