//! Accessors for the state of pods: phase, ready, available.

pub use api_typed::pod::is_terminal;
use api_typed::pod::ready_condition;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodCondition};

use crate::framework::metadata::is_terminating;

/// Returns the phase, or `Pending` if it is not set yet.
pub fn phase(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or("Pending")
}

/// Returns whether the pod counts as a replica of its owner.
pub fn is_active(pod: &Pod) -> bool {
    !is_terminal(pod) && !is_terminating(pod)
}

/// Returns a condition of the pod.
pub fn condition<'a>(pod: &'a Pod, kind: &str) -> Option<&'a PodCondition> {
    pod.status.as_ref()?.conditions.as_ref()?.iter().find(|condition| condition.type_ == kind)
}

/// Returns whether the pod is ready.
pub fn is_ready(pod: &Pod) -> bool {
    ready_condition(pod).is_ready
}

/// Returns the time since which the pod is ready.
pub fn ready_since(pod: &Pod) -> Option<Timestamp> {
    let ready = ready_condition(pod);
    ready.last_transition.filter(|_| ready.is_ready)
}

/// Returns whether the pod has been ready for `min_ready_seconds`.
pub fn is_available(pod: &Pod, min_ready_seconds: i32, now: Timestamp) -> bool {
    ready_condition(pod).is_available(min_ready_seconds, now)
}

/// Returns the next time at which a ready pod becomes available.
pub fn next_available<'a>(
    pods: impl IntoIterator<Item = &'a Pod>,
    min_ready_seconds: i32,
    now: Timestamp,
) -> Option<Timestamp> {
    pods.into_iter()
        .filter_map(|pod| ready_condition(pod).available_at(min_ready_seconds))
        .filter(|at| *at > now)
        .min()
}

/// Returns the node that the pod is bound to.
pub fn node_name(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref()?.node_name.as_deref().filter(|name| !name.is_empty())
}

/// Returns the highest restart count of the pod's containers.
pub fn max_restarts(pod: &Pod) -> i32 {
    container_statuses(pod).map(|container| container.restart_count).max().unwrap_or(0)
}

/// Returns the statuses of the containers, then those of the init containers.
pub fn container_statuses(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    pod.status
        .iter()
        .flat_map(|status| status.container_statuses.iter().chain(&status.init_container_statuses))
        .flatten()
}

/// Returns a number of pods for a status.
pub fn count(pods: impl Iterator) -> i32 {
    i32::try_from(pods.count()).unwrap_or(i32::MAX)
}

/// Returns the IPs of the pod, primary IP first.
pub fn addresses(pod: &Pod) -> Vec<&str> {
    let Some(status) = pod.status.as_ref() else { return Vec::new() };
    let mut all: Vec<&str> = status.pod_ips.iter().flatten().map(|ip| ip.ip.as_str()).collect();
    if all.is_empty() {
        all.extend(status.pod_ip.as_deref());
    }
    all.retain(|ip| !ip.is_empty());
    all
}

/// Returns whether a change of the pod can affect the endpoints of its Services.
pub fn affects_endpoints(old: &Pod, new: &Pod) -> bool {
    is_ready(old) != is_ready(new)
        || is_terminating(old) != is_terminating(new)
        || is_terminal(old) != is_terminal(new)
        || node_name(old) != node_name(new)
        || addresses(old) != addresses(new)
        || old.metadata.labels != new.metadata.labels
        || old.metadata.uid != new.metadata.uid
        || {
            let names =
                |pod: &Pod| pod.spec.as_ref().map(|spec| (spec.hostname.clone(), spec.subdomain.clone()));
            names(old) != names(new)
        }
}
