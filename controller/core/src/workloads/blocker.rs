//! Explains why a workload makes no progress: one sentence with the name of what blocks it.

use std::collections::BTreeMap;

use api_typed::condition::{Condition as _, HasConditions as _};
use api_typed::object::Object as _;
use api_typed::pod::{container_statuses, is_ready, is_terminal, node_name};
use api_typed::pod_failure::{self, ContainerFailure};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use crate::framework::cache::Key;
use crate::framework::controller::ControllerState;
use crate::framework::plan::{EventInfo, InvolvedObject, Plan};
use crate::framework::time::add_seconds;

/// Time in which a pod is expected to become ready, or to be gone after its grace period.
const EXPECTED_SECONDS: i64 = 30;

/// What a workload waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Blocker {
    /// Reason in CamelCase.
    pub reason: &'static str,
    /// Sentence with the name of the blocking object.
    pub message: String,
    /// Whether the wait is unlikely to end by itself.
    pub is_warning: bool,
}

/// Latest blocker of each workload. An event is only recorded when it changes, because events are
/// rate limited.
#[derive(Default)]
pub struct ReportedBlockers(ControllerState<BTreeMap<Key, Blocker>>);

// === impl Blocker ===

impl Blocker {
    /// Creates a blocker that the specification asks for, such as a backoff.
    pub fn normal(reason: &'static str, message: String) -> Self {
        Self {
            reason,
            message,
            is_warning: false,
        }
    }

    /// Creates a blocker that may need a user's attention.
    pub fn warning(reason: &'static str, message: String) -> Self {
        Self {
            reason,
            message,
            is_warning: true,
        }
    }

    /// Returns why a pod does not start, or does not terminate. Requeues the plan if it is too
    /// early to tell.
    pub fn of_pod(pod: &Pod, now: Timestamp, plan: &mut Plan) -> Option<Self> {
        let pod_name = pod.name();
        if let Some(deletion) = &pod.metadata.deletion_timestamp {
            let cause = match pod.finalizers().first() {
                Some(finalizer) if is_terminal(pod) => format!("it has the finalizer {finalizer}"),
                _ => format!(
                    "node {} has not confirmed that it has stopped",
                    node_name(pod)?
                ),
            };
            if !is_overdue(deletion.0, now, plan) {
                return None;
            }
            let message = format!("Pod {pod_name} is still terminating: {cause}");
            return Some(Self::warning("PodTerminating", message));
        }
        if is_terminal(pod) {
            return None;
        }

        if let Some(scheduled) = pod
            .condition("PodScheduled")
            .filter(|condition| condition.status == "False")
        {
            let cause = scheduled.message.as_deref().unwrap_or("no node fits");
            return Some(Self::warning(
                "PodUnschedulable",
                format!("Pod {pod_name} is not scheduled: {cause}"),
            ));
        }

        container_statuses(pod).find_map(|container| {
            let problem = match pod_failure::of_container(pod, container, now)? {
                ContainerFailure::CannotStart { reason, .. } => format!("does not start: {reason}"),
                ContainerFailure::Crashing(exit) if container.restart_count > 0 => {
                    format!("keeps exiting, last with code {}", exit.exit_code)
                }
                ContainerFailure::Crashing(_) | ContainerFailure::Restarted { .. } => return None,
            };
            let message = format!("Container {} of pod {pod_name} {problem}", container.name);
            Some(Self::warning("PodNotStarting", message))
        })
    }

    /// Like [`Blocker::of_pod`], for a pod that also has to become ready.
    pub fn of_unready_pod(pod: &Pod, now: Timestamp, plan: &mut Plan) -> Option<Self> {
        if let Some(blocker) = Self::of_pod(pod, now, plan) {
            return Some(blocker);
        }
        if !api_typed::pod::is_active(pod) || is_ready(pod) {
            return None;
        }

        let ready = pod.condition("Ready");
        let unready_since = ready
            .and_then(|ready| ready.transition_time())
            .unwrap_or(pod.creation_timestamp());
        if !is_overdue(unready_since, now, plan) {
            return None;
        }

        let cause = ready
            .and_then(|ready| ready.message.as_deref())
            .unwrap_or("see its events");
        let message = format!("Pod {} is not ready: {cause}", pod.name());
        Some(Self::warning("PodNotReady", message))
    }
}

fn is_overdue(since: Timestamp, now: Timestamp, plan: &mut Plan) -> bool {
    plan.is_due(add_seconds(since, EXPECTED_SECONDS), now)
}

// === impl ReportedBlockers ===

impl ReportedBlockers {
    /// Adds the blocker to the events of the plan if it has changed.
    pub fn report(&self, subject: &InvolvedObject, blocker: Option<Blocker>, plan: &mut Plan) {
        let key = Key::new(subject.namespace.as_str(), subject.name.as_str());
        let Some(blocker) = blocker else {
            return self.forget(&key);
        };

        let previous = self.0.lock().insert(key, blocker.clone());
        if previous.as_ref() != Some(&blocker) {
            let Blocker {
                reason,
                message,
                is_warning,
            } = blocker;
            plan.events.push(EventInfo {
                regarding: subject.clone(),
                warning: is_warning,
                reason,
                message,
            });
        }
    }

    /// Forgets the blocker of a workload.
    pub fn forget(&self, key: &Key) {
        self.0.lock().remove(key);
    }
}
