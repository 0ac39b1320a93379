//! Delay before a failed pod is replaced: 10 seconds, doubled with each further failure, at most 10
//! minutes.

use std::collections::BTreeMap;

use api_typed::condition::{Condition as _, HasConditions as _};
use api_typed::object::Object as _;
use api_typed::pod::container_statuses;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use super::progress::{Progress, has_succeeded};
use crate::framework::pod::count;
use crate::framework::time::add_seconds;

/// Annotation with the number of earlier failures of a pod's index.
pub const FAILURE_COUNT: &str = "batch.kubernetes.io/job-index-failure-count";
/// Like [`FAILURE_COUNT`], for the failures that the pod failure policy ignores.
pub const IGNORED_FAILURE_COUNT: &str = "batch.kubernetes.io/job-index-ignored-failure-count";

/// Delay in seconds after the first, second, … failure.
const DELAY_SECONDS: [i64; 7] = [10, 20, 40, 80, 160, 320, 600];

/// Failures of a Job since its latest success. They are remembered because failed pods can be
/// deleted.
#[derive(Clone, Default)]
pub struct Backoff {
    last_success: Option<Timestamp>,
    /// Names and finish times of the latest failed pods, in order.
    failures: Vec<(String, Timestamp)>,
}

/// Number of failures of one index (KEP-3850).
#[derive(Clone, Copy, Default)]
pub struct IndexFailures {
    /// Failures that count towards `backoffLimitPerIndex`.
    pub counted: i32,
    /// Other failures.
    pub ignored: i32,
}

// === impl Backoff ===

impl Backoff {
    /// Adds the finished pods of the Job.
    pub fn observe(&mut self, progress: &Progress, now: Timestamp) {
        let recorded_times: BTreeMap<String, Timestamp> = self.failures.iter().cloned().collect();
        let mut failures: BTreeMap<String, Timestamp> = self
            .failures
            .drain(..)
            .rev()
            .take(DELAY_SECONDS.len())
            .collect();

        // Surplus pods, which the controller has deleted, have neither failed nor succeeded.
        for pod in progress
            .pods
            .iter()
            .filter(|pod| progress.needs_counting(pod) || !pod.is_terminating())
        {
            if has_succeeded(pod) {
                self.last_success = self.last_success.max(Some(finish_time(pod)));
            } else if progress.has_failed(pod) {
                let name = pod.name();
                failures.insert(
                    name.to_owned(),
                    recorded_times
                        .get(name)
                        .copied()
                        .unwrap_or_else(|| finish_time(pod)),
                );
            }
        }

        // A clock that is ahead must not extend the delay.
        for time in failures.values_mut() {
            *time = now.min(*time);
        }
        self.failures = failures
            .into_iter()
            .filter(|(_, time)| Some(*time) > self.last_success)
            .collect();
        self.failures.sort_by_key(|(_, time)| *time);
    }

    /// Returns the name of the latest failed pod, and the time from which pods may be created
    /// again.
    pub fn end(&self) -> Option<(&str, Timestamp)> {
        let (pod, time) = self.failures.last()?;
        let earlier_failures = count(self.failures.iter()) - 1;
        Some((pod, add_seconds(*time, delay(earlier_failures))))
    }
}

// === impl IndexFailures ===

impl IndexFailures {
    /// Returns the failures of a pod's index before this pod.
    pub fn before(pod: &Pod) -> Self {
        let number = |key| {
            pod.annotation(key)
                .and_then(|text| text.parse::<i32>().ok())
                .unwrap_or(0)
                .max(0)
        };
        Self {
            counted: number(FAILURE_COUNT),
            ignored: number(IGNORED_FAILURE_COUNT),
        }
    }

    /// Returns the number of all failures.
    pub fn total(self) -> i32 {
        self.counted.saturating_add(self.ignored)
    }
}

/// Returns the time from which a failed pod of a Job with `backoffLimitPerIndex` may be replaced.
pub fn index_backoff_end(pod: &Pod) -> Timestamp {
    add_seconds(finish_time(pod), delay(IndexFailures::before(pod).total()))
}

fn delay(earlier_failures: i32) -> i64 {
    let index = usize::try_from(earlier_failures).unwrap_or(0);
    DELAY_SECONDS[index.min(DELAY_SECONDS.len() - 1)]
}

/// Returns when a pod has finished, or the best estimate if its containers do not tell.
pub fn finish_time(pod: &Pod) -> Timestamp {
    if let Some(time) = last_container_exit(pod) {
        return time;
    }
    if let Some(ready) = pod.condition("Ready")
        && ready.status == "False"
        && let Some(time) = ready.transition_time()
    {
        return time;
    }

    // The deletion timestamp is the end of the grace period, which began with the deletion.
    if let Some(deletion) = &pod.metadata.deletion_timestamp {
        let grace_seconds = pod.metadata.deletion_grace_period_seconds.unwrap_or(0);
        return add_seconds(deletion.0, grace_seconds.saturating_neg());
    }
    pod.creation_timestamp()
}

/// Returns when the last container of a pod exited. `None` unless all containers have exited.
fn last_container_exit(pod: &Pod) -> Option<Timestamp> {
    let mut latest = None;
    for container in container_statuses(pod) {
        let exit = container.state.as_ref()?.terminated.as_ref()?;
        latest = latest.max(Some(exit.finished_at.as_ref()?.0));
    }
    latest
}
