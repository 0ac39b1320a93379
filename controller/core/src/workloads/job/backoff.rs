//! Delay before a failed pod is replaced: 10 seconds, doubled with each further failure, at most 10 minutes.

use std::collections::BTreeMap;

use api_typed::condition::{Condition as _, HasConditions as _};
use api_typed::object::Object as _;
use api_typed::pod::{container_statuses, phase};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use super::progress::Progress;
use crate::framework::pod::count;
use crate::framework::time::after;

/// Annotation with the number of earlier failures of a pod's index.
pub const FAILURE_COUNT: &str = "batch.kubernetes.io/job-index-failure-count";
/// The same for failures that the pod failure policy ignores.
pub const IGNORED_FAILURE_COUNT: &str = "batch.kubernetes.io/job-index-ignored-failure-count";

/// Delay in seconds after the first, second, … failure.
const DELAYS: [i64; 7] = [10, 20, 40, 80, 160, 320, 600];

/// Failures of a Job since its latest success. They are remembered because failed pods can be deleted.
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
        let known: BTreeMap<String, Timestamp> = self.failures.iter().cloned().collect();
        let mut failures: BTreeMap<String, Timestamp> =
            self.failures.drain(..).rev().take(DELAYS.len()).collect();
        // Surplus pods, which the controller has deleted, have neither failed nor succeeded.
        for pod in progress
            .pods
            .iter()
            .filter(|pod| progress.needs_counting(pod) || !pod.is_terminating())
        {
            if phase(pod) == "Succeeded" {
                self.last_success = self.last_success.max(Some(finish_time(pod)));
            } else if progress.has_failed(pod) {
                let name = pod.name();
                failures.insert(
                    name.to_owned(),
                    known.get(name).copied().unwrap_or_else(|| finish_time(pod)),
                );
            }
        }
        // A clock that is ahead must not extend the delay.
        failures
            .values_mut()
            .for_each(|time| *time = now.min(*time));
        self.failures = failures
            .into_iter()
            .filter(|(_, time)| Some(*time) > self.last_success)
            .collect();
        self.failures.sort_by_key(|(_, time)| *time);
    }

    /// Returns the name of the latest failed pod, and the time from which pods may be created again.
    pub fn end(&self) -> Option<(&str, Timestamp)> {
        let (pod, time) = self.failures.last()?;
        Some((pod, after(*time, delay(count(self.failures.iter()) - 1))))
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
    after(finish_time(pod), delay(IndexFailures::before(pod).total()))
}

fn delay(earlier_failures: i32) -> i64 {
    DELAYS[usize::try_from(earlier_failures)
        .unwrap_or(0)
        .min(DELAYS.len() - 1)]
}

/// Returns when a pod has finished, or the best estimate if its containers do not tell.
pub fn finish_time(pod: &Pod) -> Timestamp {
    let ends: Option<Vec<Timestamp>> = container_statuses(pod)
        .map(|container| {
            Some(
                container
                    .state
                    .as_ref()?
                    .terminated
                    .as_ref()?
                    .finished_at
                    .as_ref()?
                    .0,
            )
        })
        .collect();
    let unready = pod
        .condition("Ready")
        .filter(|ready| ready.status == "False");
    let grace = pod.metadata.deletion_grace_period_seconds.unwrap_or(0);
    ends.and_then(|ends| ends.into_iter().max())
        .or_else(|| unready?.transition_time())
        .or_else(|| {
            Some(after(
                pod.metadata.deletion_timestamp.as_ref()?.0,
                grace.saturating_neg(),
            ))
        })
        .unwrap_or_else(|| pod.creation_timestamp())
}
