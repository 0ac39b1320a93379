//! Failures of pods and containers, derived from their status and the current time (docs/adr/068-failed-revisions.md).
//!
//! Controllers fail and resume rollouts by these rules, and explanations add causes to them. They also hold for the pods
//! in the cache of the controllers, which have no messages, and no state for a container that runs or is being created.

mod failed_pod;
#[cfg(test)]
mod tests;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    Container, ContainerState, ContainerStateTerminated, ContainerStatus, Pod,
};

pub use self::failed_pod::FailedPod;
use crate::condition::HasConditions as _;
use crate::object::Object as _;
use crate::pod::{container_statuses, is_start_failure, ready_condition, ready_since};

/// Seconds after which a running container has left a crash loop. The node then resets its backoff.
const STABLE_SECONDS: i64 = 600;
/// Seconds for which an OOM kill is reported. A leak takes longer to recur than a crash.
const OOM_REPORT_SECONDS: i64 = 3600;
/// Seconds by which a run must outlast the expected time of the next crash.
const MARGIN_SECONDS: i64 = 10;
/// Seconds after the end of its grace period from which the termination of a pod is stuck.
const TERMINATION_SECONDS: i64 = 60;
/// Seconds that a node may take to report the start of a container.
const REPORT_SECONDS: i64 = 3;

/// Failure of a container.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ContainerFailure<'a> {
    /// It cannot be created or started.
    CannotStart {
        /// Reason of its state, such as `ErrImagePull`.
        reason: &'a str,
        /// Message of its state, or else the reason.
        message: &'a str,
    },
    /// It has crashed, and is down or expected to crash again. That is so in each state of a crash loop.
    Crashing(&'a ContainerStateTerminated),
    /// It has crashed recently, and runs again.
    Restarted {
        /// The crash.
        exit: &'a ContainerStateTerminated,
        /// Seconds for which it has been running again.
        uptime: i64,
        /// Whether the crash would have recurred by now.
        is_stable: bool,
    },
}

/// Returns what is wrong with a container of a pod. Whether it is ready is no part of that.
pub fn of_container<'a>(
    pod: &Pod,
    status: &'a ContainerStatus,
    now: Timestamp,
) -> Option<ContainerFailure<'a>> {
    let state = status.state.as_ref();
    let last = exits(status).pop().map(|(_, exit)| exit);

    let waiting = state.and_then(|state| state.waiting.as_ref());
    match (waiting.and_then(|waiting| waiting.reason.as_deref()), last) {
        (Some("CrashLoopBackOff"), Some(exit)) => return Some(ContainerFailure::Crashing(exit)),
        (Some(reason), _) if is_start_failure(reason) && reason != "RestartingAllContainers" => {
            let message = waiting
                .and_then(|waiting| waiting.message.as_deref())
                .unwrap_or(reason);
            return Some(ContainerFailure::CannotStart { reason, message });
        }
        _ => {}
    }

    let exit = last.filter(|exit| is_crash(pod, &status.name, exit))?;
    if state.is_some_and(|state| state.waiting.is_some() || state.terminated.is_some()) {
        return Some(ContainerFailure::Crashing(exit));
    }

    // Without a state, the run began between the exit and the readiness of the pod.
    let started = state.and_then(|state| Some(state.running.as_ref()?.started_at.as_ref()?.0));
    let started = started.or_else(|| {
        exit.finished_at
            .as_ref()
            .map(|time| time.0)
            .max(ready_since(pod))
    })?;
    after_restart(
        pod,
        status,
        exit,
        now.duration_since(started).as_secs().max(0),
    )
}

/// Returns what a crash means for a container that has been running again for `uptime` seconds.
fn after_restart<'a>(
    pod: &Pod,
    status: &ContainerStatus,
    exit: &'a ContainerStateTerminated,
    uptime: i64,
) -> Option<ContainerFailure<'a>> {
    let reported_seconds = if is_oom(exit) {
        OOM_REPORT_SECONDS
    } else {
        STABLE_SECONDS
    };
    if uptime >= reported_seconds {
        return None;
    }

    // A container can be ready between its crashes, so a probe that passes only shortens the wait.
    let has_probe =
        container(pod, &status.name).is_some_and(|(spec, _)| spec.readiness_probe.is_some());
    let lasted = run_seconds(exit).unwrap_or(0);
    let expected = if has_probe && status.ready && !is_oom(exit) {
        lasted
    } else {
        2 * lasted
    };
    let is_stable = lasted >= STABLE_SECONDS || uptime > expected + MARGIN_SECONDS;

    // A program can fail once because it starts before its database. A memory limit strikes again.
    let recurs = is_oom(exit) || status.restart_count > 1;
    Some(if recurs && !is_stable {
        ContainerFailure::Crashing(exit)
    } else {
        ContainerFailure::Restarted {
            exit,
            uptime,
            is_stable,
        }
    })
}

/// Returns the exits that a status shows, the oldest first, each with the number of restarts before it.
pub fn exits(status: &ContainerStatus) -> Vec<(i32, &ContainerStateTerminated)> {
    fn exit(state: Option<&ContainerState>) -> Option<&ContainerStateTerminated> {
        state?.terminated.as_ref()
    }
    let last = exit(status.last_state.as_ref());
    let current = exit(status.state.as_ref());

    // During the backoff, the last state describes the current instance.
    let is_waiting = status
        .state
        .as_ref()
        .is_some_and(|state| state.waiting.is_some());
    let is_current =
        is_waiting && last.is_some_and(|exit| exit.container_id == status.container_id);
    let restarts = status.restart_count;
    let last = last.map(|exit| {
        (
            if is_current {
                restarts
            } else {
                restarts.saturating_sub(1)
            },
            exit,
        )
    });
    last.into_iter()
        .chain(current.map(|exit| (restarts, exit)))
        .collect()
}

/// Returns whether an exit of a container is a crash. One that has to keep running has crashed with any code.
pub fn is_crash(pod: &Pod, name: &str, exit: &ContainerStateTerminated) -> bool {
    let container = container(pod, name);
    let own_policy = container.and_then(|(spec, _)| spec.restart_policy.as_deref());
    let inherited = if container.is_some_and(|(_, is_init)| is_init) {
        "OnFailure"
    } else {
        pod.spec
            .as_ref()
            .and_then(|spec| spec.restart_policy.as_deref())
            .unwrap_or("Always")
    };

    !is_lost(exit) && (exit.exit_code != 0 || own_policy.unwrap_or(inherited) == "Always")
}

/// Returns whether the kernel has killed a container for lack of memory.
pub fn is_oom(exit: &ContainerStateTerminated) -> bool {
    exit.reason.as_deref() == Some("OOMKilled")
}

/// Returns whether a container has disappeared without an exit code, as in a reboot.
pub fn is_lost(exit: &ContainerStateTerminated) -> bool {
    exit.reason.as_deref() == Some("ContainerStatusUnknown")
}

/// Returns for how many seconds a container ran.
pub fn run_seconds(exit: &ContainerStateTerminated) -> Option<i64> {
    Some(
        exit.finished_at
            .as_ref()?
            .0
            .duration_since(exit.started_at.as_ref()?.0)
            .as_secs()
            .max(0),
    )
}

/// Returns whether its node has given up a pod. Its phase and its readiness change only when the containers have stopped.
pub fn is_stopped_by_node(pod: &Pod) -> bool {
    let reason = pod
        .status
        .as_ref()
        .and_then(|status| status.reason.as_deref());
    matches!(reason, Some("Evicted" | "DeadlineExceeded"))
}

/// Returns whether the containers of a pod exit because it is deleted or evicted, or its node shuts down.
pub fn is_being_stopped(pod: &Pod) -> bool {
    pod.is_terminating()
        || is_stopped_by_node(pod)
        || pod.true_condition("DisruptionTarget").is_some()
}

/// Returns whether a deleted pod should have been gone by now.
pub fn is_stuck_terminating(pod: &Pod, now: Timestamp) -> bool {
    let deadline = pod.metadata.deletion_timestamp.as_ref();
    deadline.is_some_and(|deadline| now.duration_since(deadline.0).as_secs() > TERMINATION_SECONDS)
}

/// Returns whether a pod is not ready, but was after the last start of one of its containers.
pub fn has_lost_readiness(pod: &Pod) -> bool {
    let states = container_statuses(pod).filter_map(|status| status.state.as_ref());
    let starts = states.filter_map(|state| Some(state.running.as_ref()?.started_at.as_ref()?.0));
    let ready = ready_condition(pod);
    if ready.is_ready {
        return false;
    }

    let (Some(started), Some(changed)) = (starts.max(), ready.last_transition) else {
        return false;
    };
    changed.duration_since(started).as_secs() > REPORT_SECONDS
}

/// Returns the spec of a container, and whether it is an init container.
fn container<'a>(pod: &'a Pod, name: &str) -> Option<(&'a Container, bool)> {
    let spec = pod.spec.as_ref()?;
    let regular = spec.containers.iter().map(|container| (container, false));
    let init = spec
        .init_containers
        .iter()
        .flatten()
        .map(|container| (container, true));
    regular
        .chain(init)
        .find(|(container, _)| container.name == name)
}
