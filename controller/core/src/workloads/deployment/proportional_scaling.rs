//! Proportional scaling during a rollout: old and new ReplicaSets are scaled in proportion to their
//! sizes.

use super::annotations::{DESIRED_REPLICAS, MAX_REPLICAS};
use super::replica_sets::{PlannedReplicaSet, PlannedReplicaSets};

/// Returns whether the Deployment was scaled since its ReplicaSets were last scaled.
pub fn is_due(sets: &PlannedReplicaSets) -> bool {
    let desired = sets.desired_replicas();
    sets.iter().filter(|set| set.replicas > 0).any(|set| {
        set.recorded_size(DESIRED_REPLICAS)
            .is_some_and(|size| size != desired)
    })
}

/// Scales the ReplicaSets to the Deployment's size without continuing the rollout.
pub fn scale(sets: &mut PlannedReplicaSets) {
    if let Some(index) = only_active(sets) {
        sets.scale(index, sets.desired_replicas());
        return;
    }

    if is_saturated(sets) {
        for index in sets.old_indices() {
            if sets.at(index).replicas > 0 {
                sets.scale(index, 0);
            }
        }
        return;
    }

    if sets.is_rolling() {
        scale_proportionally(sets);
    }
}

/// Returns the only ReplicaSet with pods. If none has pods, returns the new or the youngest one.
/// `None` if several have pods.
fn only_active(sets: &PlannedReplicaSets) -> Option<usize> {
    match active_indices(sets).as_slice() {
        [] => sets
            .new_index()
            .or_else(|| sets.old_indices().last().copied()),
        [index] => Some(*index),
        _ => None,
    }
}

/// Returns the indices of the ReplicaSets with pods, oldest first.
fn active_indices(sets: &PlannedReplicaSets) -> Vec<usize> {
    sets.iter()
        .enumerate()
        .filter(|(_, set)| set.replicas > 0)
        .map(|(index, _)| index)
        .collect()
}

/// Returns whether the new ReplicaSet alone has all pods.
fn is_saturated(sets: &PlannedReplicaSets) -> bool {
    let desired = sets.desired_replicas();
    sets.new_set().is_some_and(|set| {
        set.replicas == desired
            && set.recorded_size(DESIRED_REPLICAS) == Some(desired)
            && set.available() == desired
    })
}

fn scale_proportionally(sets: &mut PlannedReplicaSets) {
    let allowed = if sets.desired_replicas() > 0 {
        sets.max_total_replicas()
    } else {
        0
    };
    let change = allowed - sets.total();

    let mut active = active_indices(sets);
    // Sort the largest ReplicaSets first. The sort is stable, so at equal size the younger
    // ReplicaSet grows first and the older ReplicaSet shrinks first.
    if change > 0 {
        active.reverse();
    }
    active.sort_by_key(|index| std::cmp::Reverse(sets.at(*index).replicas));

    let mut sizes = Vec::with_capacity(active.len());
    let mut distributed = 0;
    for index in &active {
        let share = capped_replica_delta(sets, sets.at(*index), change, distributed);
        sizes.push(sets.at(*index).replicas + share);
        distributed += share;
    }

    // The largest ReplicaSet absorbs the rounding error.
    if let Some(first) = sizes.first_mut() {
        *first = (*first + change - distributed).max(0);
    }

    for (index, size) in active.into_iter().zip(sizes) {
        sets.scale(index, size.max(0));
    }
}

/// Returns a ReplicaSet's share of `change`, limited to the part that is not `distributed` yet.
fn capped_replica_delta(
    sets: &PlannedReplicaSets,
    set: &PlannedReplicaSet,
    change: i32,
    distributed: i32,
) -> i32 {
    if change == 0 || change == distributed {
        return 0;
    }
    let delta = replica_delta(sets, set);
    let remaining = change - distributed;
    if change > 0 {
        delta.min(remaining)
    } else {
        delta.max(remaining)
    }
}

/// Returns by how much the ReplicaSet changes if it keeps its share of the total.
fn replica_delta(sets: &PlannedReplicaSets, set: &PlannedReplicaSet) -> i32 {
    if sets.desired_replicas() == 0 {
        return -set.replicas;
    }

    let new_max = i64::from(sets.max_total_replicas());
    let old_max = match set.recorded_size(MAX_REPLICAS) {
        // Without a recorded maximum, the current number of pods stands in for it.
        None | Some(0) => {
            let status = sets.deployment.status.as_ref();
            i64::from(status.and_then(|status| status.replicas).unwrap_or(0))
        }
        Some(size) => i64::from(size),
    };
    if old_max <= 0 {
        return 0;
    }

    // Compute `replicas * new_max / old_max`, rounded to the nearest integer.
    let doubled = i64::from(set.replicas) * new_max * 2;
    let size = (doubled + old_max).div_euclid(2 * old_max);
    i32::try_from(size).unwrap_or(i32::MAX) - set.replicas
}
