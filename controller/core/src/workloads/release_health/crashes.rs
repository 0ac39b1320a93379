//! Counts how often a container has crashed since a release began.
//!
//! The status of a pod counts all restarts, but gives the cause of at most two. The restart count
//! is used if every restart must be a crash of this release. Otherwise, only the crashes that this
//! process observed are counted.

use std::collections::BTreeMap;

use api_typed::condition::{Condition as _, HasConditions as _};
use api_typed::object::Object as _;
use api_typed::pod_failure::{exits, is_being_stopped, is_crash};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ContainerStateTerminated, Pod};

use crate::framework::controller::ControllerState;
use crate::framework::time::add_seconds;

/// Number of crashes of one container that fail a release. The first restart is immediate and the
/// second follows after 10 seconds, so a program that exits at once reaches it in about that time.
const MAX_CRASHES: usize = 3;
/// A sandbox that became ready within this many seconds after the start of its pod counts as the
/// first sandbox. A later sandbox may have been created after a reboot.
const FIRST_SANDBOX_SECONDS: i64 = 10;
/// Seconds after which a container that is no longer checked is forgotten.
const RETENTION_SECONDS: i64 = 900;

/// Crashes that a controller has seen, by the uid of the pod and the name of the container.
#[derive(Debug, Default)]
pub struct CrashCounter(ControllerState<BTreeMap<(String, String), CrashHistory>>);

#[derive(Debug, Default)]
struct CrashHistory {
    /// Times of the last crashes, by the number of restarts before each.
    crashes: BTreeMap<i32, Timestamp>,
    /// Whether the container also exited for a reason other than a crash.
    has_other_exit: bool,
    checked: Timestamp,
}

impl CrashCounter {
    /// Returns the message of the failure if a container of these pods has crashed three times
    /// since `began`. Must be called for each change of their status. Crashes of different
    /// containers are not added up.
    pub fn check<'a>(
        &self,
        pods: impl IntoIterator<Item = &'a Pod>,
        began: Timestamp,
        now: Timestamp,
    ) -> Option<String> {
        let mut histories = self.0.lock();
        histories.retain(|_, history| now < add_seconds(history.checked, RETENTION_SECONDS));

        for pod in pods.into_iter().filter(|pod| !is_being_stopped(pod)) {
            let Some(status) = &pod.status else { continue };
            let is_new = pod
                .metadata
                .creation_timestamp
                .as_ref()
                .is_some_and(|created| created.0 >= began);
            let containers = status
                .init_container_statuses
                .iter()
                .chain(&status.container_statuses)
                .flatten();

            for container in containers {
                let exits = exits(container);
                let Some(&(restarts, last_exit)) = exits.last() else {
                    continue;
                };
                let history = histories
                    .entry((pod.uid().to_owned(), container.name.clone()))
                    .or_default();
                history.record(pod, &container.name, &exits, now);

                let crashes = if is_new && !history.has_other_exit && has_first_sandbox(pod) {
                    usize::try_from(restarts).map_or(0, |restarts| restarts + 1)
                } else {
                    history
                        .crashes
                        .values()
                        .filter(|at| is_new || **at >= began)
                        .count()
                };
                if crashes >= MAX_CRASHES {
                    let reason = last_exit.reason.as_deref().unwrap_or("Error");
                    return Some(format!(
                        "container {} of pod {} has crashed {crashes} times, last with exit code \
                         {} ({reason})",
                        container.name,
                        pod.name(),
                        last_exit.exit_code
                    ));
                }
            }
        }
        None
    }
}

impl CrashHistory {
    fn record(
        &mut self,
        pod: &Pod,
        name: &str,
        exits: &[(i32, &ContainerStateTerminated)],
        now: Timestamp,
    ) {
        self.checked = now;
        for (restarts, exit) in exits {
            if is_crash(pod, name, exit) {
                self.crashes
                    .entry(*restarts)
                    .or_insert(exit.finished_at.as_ref().map_or(now, |at| at.0));
            } else {
                self.has_other_exit = true;
            }
        }

        while self.crashes.len() > MAX_CRASHES {
            self.crashes.pop_first();
        }
    }
}

/// Returns whether a pod still runs in its first sandbox, so that no restart is due to a reboot.
fn has_first_sandbox(pod: &Pod) -> bool {
    let started = pod
        .status
        .as_ref()
        .and_then(|status| status.start_time.as_ref());
    let changed = pod
        .condition("PodReadyToStartContainers")
        .and_then(|condition| condition.transition_time());
    let (Some(started), Some(changed)) = (started, changed) else {
        return true;
    };
    changed <= add_seconds(started.0, FIRST_SANDBOX_SECONDS)
}
