//! What controllers count and compare in the state of pods.

use std::sync::Arc;

use api_typed::object::Object as _;
use api_typed::pod::{
    addresses, container_statuses, is_ready, is_terminal, node_name, ready_condition,
};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use crate::framework::plan::Plan;

/// Requests a reconcile for the next time at which a ready pod becomes available.
pub fn requeue_until_available(
    pods: &[Arc<Pod>],
    min_ready_seconds: i32,
    now: Timestamp,
    plan: &mut Plan,
) {
    for pod in pods {
        if let Some(time) = ready_condition(pod).available_at(min_ready_seconds)
            && time > now
        {
            plan.requeue_at(time);
        }
    }
}

/// Returns the highest restart count of the pod's containers.
pub fn max_restarts(pod: &Pod) -> i32 {
    container_statuses(pod)
        .map(|container| container.restart_count)
        .max()
        .unwrap_or(0)
}

/// Returns a number of pods for a status.
pub fn count(pods: impl Iterator) -> i32 {
    i32::try_from(pods.count()).unwrap_or(i32::MAX)
}

/// Returns whether a change of the pod can affect the endpoints of its Services.
pub fn affects_endpoints(old: &Pod, new: &Pod) -> bool {
    is_ready(old) != is_ready(new)
        || old.is_terminating() != new.is_terminating()
        || is_terminal(old) != is_terminal(new)
        || node_name(old) != node_name(new)
        || addresses(old) != addresses(new)
        || old.metadata.labels != new.metadata.labels
        || old.metadata.uid != new.metadata.uid
        || hostname_and_subdomain(old) != hostname_and_subdomain(new)
}

fn hostname_and_subdomain(pod: &Pod) -> Option<(Option<&str>, Option<&str>)> {
    let spec = pod.spec.as_ref()?;
    Some((spec.hostname.as_deref(), spec.subdomain.as_deref()))
}
