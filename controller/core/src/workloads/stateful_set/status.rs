//! Status of a StatefulSet.

use api_typed::app::has_exited;
use api_typed::condition::{self, Condition as _};
use api_typed::object::Object as _;
use api_typed::pod::{is_available, is_ready, phase};
use k8s_openapi::api::apps::v1::{StatefulSet, StatefulSetCondition, StatefulSetStatus};

use super::{SetState, revision_of};
use crate::framework::merge_patch::non_zero;
use crate::framework::plan::Plan;
use crate::framework::pod::count;
use crate::workloads::blocker::Blocker;

/// Condition that says what the StatefulSet waits for. Kubernetes does not have it.
const BLOCKED: &str = "Blocked";

/// Adds a write for the status if it has changed.
pub(super) fn write(state: &SetState, blocker: Option<&Blocker>, plan: &mut Plan) {
    let pods = || state.pods.values().copied();
    let ready = || pods().filter(|pod| phase(pod) == "Running" && is_ready(pod) || has_exited(pod));
    let at_revision = |revision: &str| {
        count(pods().filter(|pod| !pod.is_terminating() && revision_of(pod) == revision))
    };

    let updated = at_revision(state.update_revision);
    let desired = state.replicas();
    let is_complete = count(pods()) == desired && count(ready()) == desired && updated == desired;
    let current = if is_complete {
        state.update_revision
    } else {
        state.current_revision
    };
    // The previous revision can be deleted when the status no longer names it.
    plan.has_next_stage |= current != state.current_revision;

    let stored = state.set.status.clone().unwrap_or_default();
    let mut conditions = stored.conditions.unwrap_or_default();
    let previous = condition::remove(&mut conditions, BLOCKED);
    if let Some(blocker) = blocker {
        let blocked = StatefulSetCondition {
            type_: Some(BLOCKED.into()),
            status: Some("True".into()),
            reason: Some(blocker.reason.into()),
            message: Some(blocker.message.clone()),
            ..StatefulSetCondition::default()
        };
        conditions.push(blocked.replacing(previous.as_ref(), state.now));
    }

    let next = StatefulSetStatus {
        observed_generation: state.set.metadata.generation,
        replicas: count(pods()),
        ready_replicas: non_zero(count(ready())),
        available_replicas: Some(count(ready().filter(|pod| {
            has_exited(pod) || is_available(pod, state.min_ready_seconds(), state.now)
        }))),
        current_replicas: non_zero(at_revision(current)),
        updated_replicas: non_zero(updated),
        current_revision: Some(current.into()),
        update_revision: Some(state.update_revision.into()),
        collision_count: stored.collision_count.or(Some(0)),
        conditions: Some(conditions).filter(|conditions| !conditions.is_empty()),
    };
    plan.push_status(state.set, &state.set.status, &Some(next));
}

/// Increments the collision count: the next revision gets another name.
pub(super) fn increment_collision_count(set: &StatefulSet, plan: &mut Plan) {
    let mut next = set.status.clone().unwrap_or_default();
    next.collision_count = Some(next.collision_count.unwrap_or(0).saturating_add(1));
    plan.push_status(set, &set.status, &Some(next));
}
