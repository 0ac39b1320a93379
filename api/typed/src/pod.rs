//! Accessors for pods and their containers.

use api::component::pod_status::{self, ReadyCondition};
use k8s_openapi::api::core::v1::{Container, Pod};

/// Returns the condition `Ready` of a pod.
pub fn ready_condition(pod: &Pod) -> ReadyCondition {
    let conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let ready = conditions.into_iter().find(|condition| condition.type_ == "Ready");
    ready.map_or_else(ReadyCondition::default, |ready| ReadyCondition {
        is_ready: ready.status == "True",
        last_transition: ready.last_transition_time.as_ref().map(|time| time.0),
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
