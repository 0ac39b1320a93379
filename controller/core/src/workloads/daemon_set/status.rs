//! Status of a DaemonSet.

use api_typed::app::has_exited;
use api_typed::pod::is_ready;
use k8s_openapi::api::apps::v1::{DaemonSet, DaemonSetStatus};

use super::SetState;
use crate::framework::merge_patch::non_zero;
use crate::framework::plan::Plan;

/// Adds a write for the status if it has changed.
pub(super) fn write(state: &SetState, plan: &mut Plan) {
    let set = state.set;
    let mut desired = 0;
    let mut current = 0;
    let mut misscheduled = 0;
    let mut ready = 0;
    let mut available = 0;
    let mut updated = 0;

    for (node, eligibility) in &state.nodes {
        let pods = state.pods_on(node);
        if !eligibility.should_run {
            if !pods.is_empty() {
                misscheduled += 1;
            }
            continue;
        }
        desired += 1;

        // The oldest pod represents the node: a surge pod has not replaced it yet.
        let Some(oldest) = pods.first() else { continue };
        current += 1;
        if is_ready(oldest) || has_exited(oldest) {
            ready += 1;
            if state.is_available(oldest) {
                available += 1;
            }
        }
        if state.is_updated(oldest) {
            updated += 1;
        }
    }

    let mut next: DaemonSetStatus = set.status.clone().unwrap_or_default();
    next.observed_generation = set
        .metadata
        .generation
        .filter(|generation| *generation != 0);
    next.desired_number_scheduled = desired;
    next.current_number_scheduled = current;
    next.number_misscheduled = misscheduled;
    next.number_ready = ready;
    next.updated_number_scheduled = non_zero(updated);
    next.number_available = non_zero(available);
    next.number_unavailable = non_zero(desired - available);
    plan.push_status(set, &set.status, &Some(next));
}

/// Increments the collision count: the next hash will differ.
pub fn increment_collision_count(set: &DaemonSet, plan: &mut Plan) {
    let mut next = set.status.clone().unwrap_or_default();
    next.collision_count = Some(next.collision_count.unwrap_or(0) + 1);
    plan.push_status(set, &set.status, &Some(next));
}
