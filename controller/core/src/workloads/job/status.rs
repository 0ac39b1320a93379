//! Status of a Job: counters, indexes and conditions.

use std::collections::BTreeSet;
use std::sync::Arc;

use api_typed::condition::{self, Condition as _, HasConditions as _};
use api_typed::object::Object as _;
use api_typed::pod::{is_ready, is_terminal};
use api_typed::time::to_api_time;
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{Job, JobCondition, JobStatus};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::outcome::{FAILURE_TARGET, Outcome, SUCCESS_CRITERIA_MET};
use super::progress::{FailureAction, Progress, has_succeeded};
use super::{MAX_PODS_PER_PLAN, is_tracked};
use crate::framework::merge_patch::{diff_field, non_zero};
use crate::framework::plan::{EventInfo, InvolvedObject, PlannedWrite, status_patch};
use crate::framework::pod::count;

const SUSPENDED: &str = "Suspended";
/// Reasons for which a Job fails. Its condition and its event use the same reason.
const FAILURE_REASONS: [&str; 5] = [
    "BackoffLimitExceeded",
    "DeadlineExceeded",
    "FailedIndexes",
    "MaxFailedIndexesExceeded",
    "PodFailurePolicy",
];

/// Next status of a Job.
pub struct StatusUpdate<'a> {
    progress: &'a Progress<'a>,
    next: JobStatus,
    now: Time,
    /// Event to record when the status is stored.
    event: Option<EventInfo>,
}

impl<'a> StatusUpdate<'a> {
    /// Starts with the stored status, and the current numbers of running pods.
    pub fn new(progress: &'a Progress<'a>, now: Timestamp) -> Self {
        let mut next = progress.status.clone();
        let now = to_api_time(now);
        next.active = non_zero(count(progress.active.iter()));
        next.ready = Some(count(progress.active.iter().filter(|pod| is_ready(pod))));
        next.terminating = Some(count(progress.terminating.iter()));
        if !progress.is_suspended() {
            next.start_time.get_or_insert_with(|| now.clone());
        }
        Self {
            progress,
            next,
            now,
            event: None,
        }
    }

    /// Returns the time from which the active deadline is measured.
    pub fn start_time(&self) -> Option<Timestamp> {
        self.next.start_time.as_ref().map(|time| time.0)
    }

    /// Records finished pods. Returns those whose finalizer can be removed once this status is
    /// stored.
    pub fn count_pods(&mut self, outcome: Option<&Outcome>) -> Vec<Arc<Pod>> {
        let progress = self.progress;
        let next = &mut self.next;
        let mut tracked: Vec<&Arc<Pod>> =
            progress.pods.iter().filter(|pod| is_tracked(pod)).collect();
        let tracked_uids: BTreeSet<&str> = tracked.iter().map(|pod| pod.uid()).collect();

        // Move the listed pods whose finalizer is gone to the counters.
        let uncounted = next.uncounted_terminated_pods.get_or_insert_default();
        for (uids, counter) in [
            (&mut uncounted.succeeded, &mut next.succeeded),
            (&mut uncounted.failed, &mut next.failed),
        ] {
            let (waiting, done): (Vec<_>, Vec<_>) = uids
                .take()
                .into_iter()
                .flatten()
                .partition(|uid| tracked_uids.contains(uid.as_str()));
            *counter = non_zero(counter.unwrap_or(0).saturating_add(count(done.iter())));
            *uids = Some(waiting).filter(|uids| !uids.is_empty());
        }

        // Select the pods whose finalizer can be removed, and list them as uncounted.
        let is_ending = outcome.is_some() || progress.job.is_terminating();
        let is_failing = outcome.is_some_and(|outcome| !outcome.is_success);
        let awaiting: BTreeSet<&str> = progress
            .awaiting_replacement
            .values()
            .map(|pod| pod.uid())
            .collect();
        tracked.retain(|pod| {
            is_ending
                || ((is_terminal(pod) || progress.has_failed(pod)) && !awaiting.contains(pod.uid()))
        });
        // Pods that are in the status already come first, so that its lists stay bounded.
        tracked.sort_by_key(|pod| progress.needs_counting(pod));
        tracked.truncate(MAX_PODS_PER_PLAN);
        for pod in tracked.iter().filter(|pod| progress.needs_counting(pod)) {
            let uids = if has_succeeded(pod) {
                if progress.is_indexed() {
                    continue;
                }
                &mut uncounted.succeeded
            } else if (is_failing || progress.has_failed(pod))
                && progress.failure_action(pod) != FailureAction::Ignore
            {
                &mut uncounted.failed
            } else {
                continue;
            };
            uids.get_or_insert_default().push(pod.uid().to_owned());
        }

        if progress.is_indexed() {
            next.succeeded = non_zero(progress.succeeded);
            next.completed_indexes = next
                .succeeded
                .map(|_| progress.succeeded_indexes.to_string());
            next.failed_indexes = progress
                .spec
                .backoff_limit_per_index
                .map(|_| progress.failed_indexes.to_string());
        }
        tracked.into_iter().cloned().collect()
    }

    /// Records the outcome. The Job finishes when all its pods have stopped and are counted.
    pub fn set_outcome(&mut self, outcome: &Outcome) {
        let Outcome {
            is_success,
            reason,
            message,
        } = outcome;
        let (interim, terminal) = if *is_success {
            (SUCCESS_CRITERIA_MET, "Complete")
        } else {
            (FAILURE_TARGET, "Failed")
        };
        if self.progress.job.true_condition(interim).is_none() {
            self.set_condition(interim, "True", reason, message);
        }

        if self
            .progress
            .pods
            .iter()
            .any(|pod| is_tracked(pod) || !is_terminal(pod))
        {
            return;
        }

        self.set_condition(terminal, "True", reason, message);
        let start = self
            .next
            .start_time
            .get_or_insert_with(|| self.now.clone())
            .0;
        let subject = InvolvedObject::new(self.progress.job);
        self.event = Some(if *is_success {
            // The start time can be from a server whose clock is ahead.
            self.next.completion_time = Some(Time(start.max(self.now.0)));
            EventInfo::normal(&subject, "Completed", "Job completed")
        } else {
            let reason = FAILURE_REASONS
                .into_iter()
                .find(|known| known == reason)
                .unwrap_or("Failed");
            EventInfo::warning(&subject, reason, message)
        });
    }

    /// Records that the Job was suspended or resumed. The active deadline starts again when it is
    /// resumed.
    pub fn set_suspended(&mut self) {
        let job = self.progress.job;
        let was_suspended = job.true_condition(SUSPENDED).is_some();
        if was_suspended == self.progress.is_suspended() {
            return;
        }

        if was_suspended {
            self.set_condition(SUSPENDED, "False", "JobResumed", "Job resumed");
            self.next.start_time = Some(self.now.clone());
            self.event = Some(EventInfo::normal(job, "Resumed", "Job resumed"));
        } else {
            self.set_condition(SUSPENDED, "True", "JobSuspended", "Job suspended");
            self.next.start_time = None;
            self.event = Some(EventInfo::normal(job, "Suspended", "Job suspended"));
        }
    }

    fn set_condition(&mut self, kind: &str, status: &str, reason: &str, message: &str) {
        let conditions = self.next.conditions.get_or_insert_default();
        condition::remove(conditions, kind);
        let new = JobCondition {
            type_: kind.into(),
            status: status.into(),
            reason: Some(reason.into()),
            message: Some(message.into()),
            last_probe_time: Some(self.now.clone()),
            ..JobCondition::default()
        };
        // Kubernetes' Job controller renews the transition time whenever it writes a condition.
        conditions.push(new.changed_at(self.now.0));
    }

    /// Returns the write, if the status has changed.
    pub fn into_write(self) -> Option<PlannedWrite> {
        let body = diff_field("status", &self.progress.status, &self.next)?;
        let write = status_patch::<Job>(&self.progress.job.metadata, body);
        Some(PlannedWrite {
            succeeded: self.event,
            ..write
        })
    }
}
