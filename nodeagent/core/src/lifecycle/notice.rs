//! Explains why containers are restarted and why pods are stopped.
//!
//! Kubernetes events expire, and the status shows only the last exit. So the state machine also
//! emits a [`PodNotice`] for each such decision, which the agent writes to its log.

use api_typed::condition::HasConditions as _;
use cri::ContainerState;
use jiff::Timestamp;

use super::container::NOT_LOCATED;
use super::{PodAction, PodStateMachine};

/// A process that a signal ends has this exit code plus the number of the signal.
const SIGNAL_EXIT_BASE: i32 = 128;
/// Highest signal number on Linux.
const MAX_SIGNAL: i32 = 64;

/// Decision of the state machine that an administrator should find in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PodNotice {
    /// The agent stops a running container. Its restart policy decides whether it starts again.
    StoppingContainer {
        /// Name of the container.
        container: String,
        /// For example `liveness probe failed: connection refused`.
        reason: String,
    },
    /// An exited container will start again, possibly after a backoff.
    RestartingContainer {
        /// Name of the container.
        container: String,
        /// Why the agent stopped the container, or else how the container exited.
        reason: String,
    },
    /// The sandbox is gone, and with it all containers of the pod.
    SandboxLost {
        /// Creation time of the sandbox. If the host booted later, the reboot is the cause.
        created_at: Timestamp,
    },
    /// The pod is stopped although it has not completed, and not because of an ordinary deletion.
    StoppingPod {
        /// For example `Evicted: The node was low on resource: memory.`
        reason: String,
    },
}

impl PodStateMachine {
    fn notify(&mut self, notice: PodNotice) {
        self.actions.push_back(PodAction::Log(notice));
    }

    /// Reports that a container is stopped, and remembers the reason for the notice of its restart.
    pub(super) fn notify_container_stop(&mut self, index: usize, reason: String) {
        let managed = &mut self.containers[index];
        managed.stop_reason = Some(reason.as_str().into());
        let container = managed.name.to_string();
        self.notify(PodNotice::StoppingContainer { container, reason });
    }

    /// Reports that an exited container will be restarted, once for each instance.
    pub(super) fn notify_restart(&mut self, index: usize, reruns_init: bool) {
        let managed = &mut self.containers[index];
        if managed.restart_notice_sent {
            return;
        }
        let Some(exit) = managed.state().and_then(describe_exit) else {
            return;
        };
        managed.restart_notice_sent = true;

        let reason = if let Some(reason) = managed.stop_reason.take() {
            reason.into()
        } else if reruns_init {
            "init containers run again in a new sandbox".to_owned()
        } else {
            exit
        };
        let container = managed.name.to_string();
        self.notify(PodNotice::RestartingContainer { container, reason });
    }

    /// Makes the exit of the container `trigger` the reason for the restart of all containers.
    pub(super) fn attribute_restart_all(&mut self, trigger: usize) {
        let trigger = &self.containers[trigger];
        let Some(exit) = trigger.state().and_then(describe_exit) else {
            return;
        };

        let reason = format!(
            "RestartAllContainers rule of container {}: {exit}",
            trigger.name
        );
        for managed in &mut self.containers {
            managed.stop_reason = Some(reason.as_str().into());
        }
    }

    pub(super) fn notify_sandbox_lost(&mut self) {
        if let Some(sandbox) = self.sandboxes.last() {
            let created_at = sandbox.status.created_at;
            self.notify(PodNotice::SandboxLost { created_at });
        }
    }

    /// Reports why the pod begins to terminate, unless it has completed or was simply deleted.
    pub(super) fn notify_pod_stop(&mut self) {
        if self.has_lost_sandbox() && !self.is_deleted() {
            self.notify_sandbox_lost();
        }

        let reason = if let Some(failure) = &self.failure {
            format!("{}: {}", failure.reason, failure.message)
        } else if let Some(disruption) = self.pod.true_condition("DisruptionTarget") {
            // The control plane has evicted or preempted the pod.
            let reason = disruption.reason.as_deref().unwrap_or_default();
            let message = disruption.message.as_deref().unwrap_or_default();
            format!("{reason}: {message}")
        } else if self.suspended {
            "the local cluster is stopping".to_owned()
        } else {
            return;
        };
        self.notify(PodNotice::StoppingPod { reason });
    }
}

/// Describes how an instance exited, or returns `None` if it has not. The termination message is
/// left out, because it can contain the container's output.
fn describe_exit(state: &ContainerState) -> Option<String> {
    let ContainerState::Exited {
        exit_code,
        oom_killed,
        reason,
        message,
        ..
    } = state
    else {
        return None;
    };

    let (not_located, _) = NOT_LOCATED;
    let signal = exit_code.saturating_sub(SIGNAL_EXIT_BASE);
    let description = if *oom_killed {
        "ran out of memory (OOMKilled)".to_owned()
    } else if reason == not_located {
        "the runtime lost the container or its sandbox".to_owned()
    } else if reason == "StartError" {
        format!("failed to start: {message}")
    } else if (1..=MAX_SIGNAL).contains(&signal) {
        format!("exited with code {exit_code} (signal {signal})")
    } else {
        format!("exited with code {exit_code}")
    };
    Some(description)
}
