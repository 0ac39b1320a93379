//! Accessors for pods and their containers.

use api::component::pod_status::{self, ReadyCondition};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, ContainerStatus, Pod};

use crate::condition::{Condition as _, HasConditions as _};
use crate::object::Object as _;

/// Returns the condition `Ready` of a pod.
pub fn ready_condition(pod: &Pod) -> ReadyCondition {
    pod.condition("Ready").map_or_else(ReadyCondition::default, |ready| ReadyCondition {
        is_ready: ready.is_true(),
        last_transition: ready.transition_time(),
    })
}

/// Returns whether a pod has finished.
pub fn is_terminal(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    phase.is_some_and(pod_status::is_terminal)
}

/// Returns whether the reason of a waiting container is a failure, and not a step of its start.
pub fn is_start_failure(reason: &str) -> bool {
    !matches!(reason, "ContainerCreating" | "PodInitializing")
}

/// Returns whether an init container is a sidecar.
pub fn is_sidecar(container: &Container) -> bool {
    container.restart_policy.as_deref() == Some("Always")
}

/// Returns the phase, or `Pending` if it is not set yet.
pub fn phase(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or("Pending")
}

/// Returns whether the pod counts as a replica of its owner.
pub fn is_active(pod: &Pod) -> bool {
    !is_terminal(pod) && !pod.is_terminating()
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

/// Returns the node that the pod is bound to.
pub fn node_name(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref()?.node_name.as_deref().filter(|name| !name.is_empty())
}

/// Returns the statuses of the containers, then those of the init containers.
pub fn container_statuses(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    pod.status
        .iter()
        .flat_map(|status| status.container_statuses.iter().chain(&status.init_container_statuses))
        .flatten()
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
