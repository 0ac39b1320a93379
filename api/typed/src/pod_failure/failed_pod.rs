//! Record of the pod by which a revision has failed. It outlives the pod.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use serde::{Deserialize, Serialize};

use super::{ContainerFailure, exits, is_being_stopped, of_container};
use crate::condition::HasConditions as _;
use crate::object::Object as _;
use crate::pod::{container_statuses, is_ready, node_name, phase};

/// Maximum number of characters of [`FailedPod::message`].
const MAX_MESSAGE_CHARS: usize = 400;

/// Pod of a failed revision, and the run of a container whose log is of interest. It has nothing that the pod wrote.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct FailedPod {
    /// Name of the pod.
    pub name: String,
    /// Its UID.
    pub uid: String,
    /// Its node; empty if it had none.
    pub node: String,
    /// Name of the container.
    pub container: String,
    /// Number of restarts of the container before that run.
    pub restarts: i32,
    /// Description of the failure, such as `container db exited with code 1`; empty if the pod was ready.
    pub message: String,
}

impl FailedPod {
    /// Returns the record of the pod that tells most: one with a failing container, or else one that is not ready.
    pub fn among(pods: &[&Pod], now: Timestamp) -> Option<Self> {
        let candidates = pods
            .iter()
            .copied()
            .filter(|pod| !is_being_stopped(pod) && phase(pod) != "Succeeded");
        let pod = candidates.max_by_key(|pod| {
            let restarts = failing_container(pod, now).map(|(status, _)| status.restart_count);
            (restarts, !is_ready(pod), pod.creation_timestamp())
        })?;

        let (status, message) = match failing_container(pod, now) {
            Some((status, message)) => (Some(status), message),
            None => without_failure(pod),
        };
        let run = |status: &ContainerStatus| match of_container(pod, status, now) {
            Some(ContainerFailure::Crashing(_)) => {
                exits(status).pop().map_or(0, |(restarts, _)| restarts)
            }
            _ => status.restart_count,
        };
        Some(Self {
            name: pod.name().to_owned(),
            uid: pod.uid().to_owned(),
            node: node_name(pod).unwrap_or_default().to_owned(),
            container: status.map(|status| status.name.clone()).unwrap_or_default(),
            restarts: status.map_or(0, run),
            message: message.chars().take(MAX_MESSAGE_CHARS).collect(),
        })
    }
}

/// Returns the failing container with most restarts, and what is wrong with it.
fn failing_container(pod: &Pod, now: Timestamp) -> Option<(&ContainerStatus, String)> {
    let failing = container_statuses(pod).filter_map(|status| {
        let problem = match of_container(pod, status, now)? {
            ContainerFailure::CannotStart { reason, .. } => format!("could not start ({reason})"),
            ContainerFailure::Crashing(exit) => match exit.reason.as_deref() {
                None | Some("Error" | "Completed") => {
                    format!("exited with code {}", exit.exit_code)
                }
                Some(reason) => format!("exited with code {} ({reason})", exit.exit_code),
            },
            ContainerFailure::Restarted { .. } => return None,
        };
        Some((status, format!("container {} {problem}", status.name)))
    });
    failing.max_by_key(|(status, _)| status.restart_count)
}

/// Returns the container that a pod waits for, or else its first one, and why the pod is not ready.
fn without_failure(pod: &Pod) -> (Option<&ContainerStatus>, String) {
    if node_name(pod).is_none() {
        let why = pod
            .condition("PodScheduled")
            .and_then(|scheduled| scheduled.message.as_deref());
        return (
            None,
            format!(
                "its pod was not scheduled: {}",
                why.unwrap_or("no reason was given")
            ),
        );
    }

    let in_start_order = pod.status.iter().flat_map(|status| {
        status
            .init_container_statuses
            .iter()
            .chain(&status.container_statuses)
    });
    match in_start_order.flatten().find(|status| !status.ready) {
        Some(status) => (
            Some(status),
            format!("container {} was not ready", status.name),
        ),
        None => (container_statuses(pod).next(), String::new()),
    }
}
