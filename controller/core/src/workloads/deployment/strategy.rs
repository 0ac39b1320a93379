//! The update strategies `RollingUpdate` and `Recreate`.

use api_typed::object::Object as _;
use api_typed::pod::is_terminal;
use k8s_openapi::api::core::v1::Pod;

use super::replica_sets::PlannedReplicaSets;
use crate::framework::cache::Cache;

/// Scales the ReplicaSets within `maxSurge` and `maxUnavailable`, as far as possible without
/// further progress of the pods.
pub fn rolling_update(cache: &Cache, sets: &mut PlannedReplicaSets) {
    sets.ensure_new(cache);
    if sets.has_name_collision {
        return;
    }

    // Each iteration moves a size towards its goal, or ends the loop.
    loop {
        let scaled_up = scale_up_new(sets);
        let scaled_down = scale_down_old(sets);
        if !scaled_up && !scaled_down {
            break;
        }
    }
}

/// Scales the new ReplicaSet as far as `maxSurge` allows. Returns whether its size changed.
fn scale_up_new(sets: &mut PlannedReplicaSets) -> bool {
    let Some(index) = sets.new_index() else {
        return false;
    };
    let current = sets.at(index).replicas;
    let desired = sets.desired_replicas();
    let size = if current > desired {
        desired
    } else {
        sets.new_replica_set_size()
    };
    current != size && sets.scale(index, size)
}

/// Shrinks the old ReplicaSets as far as `maxUnavailable` allows. Returns whether a size changed.
fn scale_down_old(sets: &mut PlannedReplicaSets) -> bool {
    let old = sets.old_indices();
    if old.iter().all(|index| sets.at(*index).replicas == 0) {
        return false;
    }

    let min_available = sets.desired_replicas() - sets.max_unavailable();
    let unavailable_new = sets
        .new_set()
        .map_or(0, |set| set.replicas - set.available_after_scale());
    let mut max_scaled_down = sets.total() - min_available - unavailable_new;
    if max_scaled_down <= 0 {
        return false;
    }

    let mut changed = false;
    // First remove unavailable pods: a bad release is rolled back before healthy pods are touched.
    for index in &old {
        let unhealthy = sets.at(*index).replicas - sets.at(*index).available_after_scale();
        let count = unhealthy.min(max_scaled_down);
        if count > 0 {
            max_scaled_down -= count;
            changed |= sets.scale(*index, sets.at(*index).replicas - count);
        }
    }

    // Pods above the planned size are being deleted and do not count as available.
    let available = sets.iter().fold(0i32, |sum, set| {
        sum.saturating_add(set.available_after_scale())
    });
    let mut surplus = available - min_available;
    for index in &old {
        let count = sets.at(*index).replicas.min(surplus);
        if count > 0 {
            surplus -= count;
            changed |= sets.scale(*index, sets.at(*index).replicas - count);
        }
    }
    changed
}

/// Stops all old pods, waits until they have finished, then starts the new ones.
pub fn recreate(cache: &Cache, sets: &mut PlannedReplicaSets) {
    sets.sync_revision();
    let old = sets.old_indices();
    let mut has_scaled_down = false;
    for index in &old {
        if sets.at(*index).replicas > 0 {
            has_scaled_down |= sets.scale(*index, 0);
        }
    }

    let has_old_pods = old.iter().any(|index| {
        let set = sets.at(*index);
        let mut pods = set
            .object
            .iter()
            .flat_map(|object| cache.owned_by::<Pod>(object.uid()));
        set.current_replicas() > 0 || pods.any(|pod| !is_terminal(pod))
    });
    if has_scaled_down || has_old_pods {
        return;
    }

    if sets.new_set().is_none() {
        sets.ensure_new(cache);
    }
    let desired = sets.desired_replicas();
    if let Some(index) = sets.new_index()
        && sets.at(index).replicas != desired
    {
        sets.scale(index, desired);
    }
}
