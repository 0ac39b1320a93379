//! Decides when the pods of a failed release that was not rolled back work after all.

use api_typed::pod::{container_statuses, is_active, ready_since};
use api_typed::pod_failure::{self, ContainerFailure};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use crate::framework::plan::Plan;
use crate::framework::time::add_seconds;

/// Seconds for which each pod must have been ready.
const READY_SECONDS: i64 = 10;
/// Seconds between two checks of a pod that may crash again. Polling is needed because no change of
/// the pod marks the end of a crash loop.
const POLL_SECONDS: i64 = 3;

/// Returns whether there are active pods, and all stay ready and have left their crash loops.
/// Requeues the plan if it is too early to tell.
pub fn have_recovered(pods: &[&Pod], now: Timestamp, plan: &mut Plan) -> bool {
    let active: Vec<&Pod> = pods.iter().copied().filter(|pod| is_active(pod)).collect();
    let ready: Option<Vec<Timestamp>> = active.iter().map(|pod| ready_since(pod)).collect();
    let Some(all_ready_since) = ready.and_then(|times| times.into_iter().max()) else {
        return false;
    };

    !are_failing(&active, now, plan)
        && plan.is_due(add_seconds(all_ready_since, READY_SECONDS), now)
}

/// Returns whether a container of these pods cannot start, or is in a crash loop. If so, requeues
/// the plan.
pub fn are_failing(pods: &[&Pod], now: Timestamp, plan: &mut Plan) -> bool {
    let is_failing = pods.iter().filter(|pod| is_active(pod)).any(|pod| {
        let mut failures = container_statuses(pod)
            .filter_map(|container| pod_failure::of_container(pod, container, now));
        failures.any(|failure| !matches!(failure, ContainerFailure::Restarted { .. }))
    });
    if is_failing {
        plan.requeue_at(add_seconds(now, POLL_SECONDS));
    }
    is_failing
}
