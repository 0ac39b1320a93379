//! Decides whether a Job has succeeded or failed.

use api_typed::condition::HasConditions as _;
use api_typed::pod::{container_statuses, phase};
use jiff::Timestamp;

use super::indexes::Indexes;
use super::progress::{FailureAction, Progress};
use crate::framework::plan::Plan;
use crate::framework::time::add_seconds;

/// Condition of a Job that will be `Complete` when its pods have stopped.
pub const SUCCESS_CRITERIA_MET: &str = "SuccessCriteriaMet";
/// Condition of a Job that will be `Failed` when its pods have stopped.
pub const FAILURE_TARGET: &str = "FailureTarget";
/// Kubernetes' default for `spec.backoffLimit`.
const DEFAULT_BACKOFF_LIMIT: i32 = 6;

/// How a Job ends.
pub struct Outcome {
    /// Whether it succeeds.
    pub is_success: bool,
    /// Reason of its conditions.
    pub reason: String,
    /// Message of its conditions.
    pub message: String,
}

/// Returns the outcome, or `None` if the Job continues. A stored outcome never changes. A Job that
/// meets the criteria of both failure and success fails.
pub fn decide(
    progress: &Progress,
    start: Option<Timestamp>,
    now: Timestamp,
    plan: &mut Plan,
) -> Option<Outcome> {
    let job = progress.job;
    if let Some(stored) = job
        .true_condition(SUCCESS_CRITERIA_MET)
        .or_else(|| job.true_condition(FAILURE_TARGET))
    {
        return Some(Outcome {
            is_success: stored.type_ == SUCCESS_CRITERIA_MET,
            reason: stored.reason.clone().unwrap_or_default(),
            message: stored.message.clone().unwrap_or_default(),
        });
    }

    let is_past_deadline = match (start, progress.spec.active_deadline_seconds) {
        (Some(start), Some(seconds)) if !progress.is_suspended() => {
            plan.is_due(add_seconds(start, seconds), now)
        }
        _ => false,
    };

    let failure = failure(progress, is_past_deadline);
    let is_success = failure.is_none();
    let (reason, message) = failure.or_else(|| success(progress))?;
    Some(Outcome {
        is_success,
        reason: reason.to_owned(),
        message,
    })
}

/// Returns the reason and the message if the Job has failed.
fn failure(progress: &Progress, is_past_deadline: bool) -> Option<(&'static str, String)> {
    let spec = progress.spec;
    for pod in progress
        .pods
        .iter()
        .filter(|pod| progress.has_failed(pod) && progress.needs_counting(pod))
    {
        if let FailureAction::FailJob(message) = progress.failure_action(pod) {
            return Some(("PodFailurePolicy", message));
        }
    }

    let limit = spec.backoff_limit.unwrap_or(DEFAULT_BACKOFF_LIMIT);
    let failed_indexes = progress.failed_indexes.count();
    let (reason, message) = if progress.failed > limit || restarts(progress) >= limit.max(1) {
        (
            "BackoffLimitExceeded",
            "Job has reached the specified backoff limit",
        )
    } else if is_past_deadline {
        (
            "DeadlineExceeded",
            "Job was active longer than specified deadline",
        )
    } else if spec
        .max_failed_indexes
        .is_some_and(|max| failed_indexes > max)
    {
        (
            "MaxFailedIndexesExceeded",
            "Job has exceeded the specified maximal number of failed indexes",
        )
    } else if failed_indexes > 0 && failed_indexes >= spec.completions? - progress.succeeded {
        ("FailedIndexes", "Job has failed indexes")
    } else {
        return None;
    };
    Some((reason, message.to_owned()))
}

/// Returns the container restarts that count towards the backoff limit.
fn restarts(progress: &Progress) -> i32 {
    let policy = progress
        .spec
        .template
        .spec
        .as_ref()
        .and_then(|spec| spec.restart_policy.as_deref());
    if policy != Some("OnFailure") {
        return 0;
    }

    let running = progress
        .pods
        .iter()
        .filter(|pod| matches!(phase(pod), "Pending" | "Running"));
    running
        .flat_map(|pod| container_statuses(pod))
        .map(|container| container.restart_count)
        .fold(0, i32::saturating_add)
}

/// Returns the reason and the message if the Job has succeeded.
fn success(progress: &Progress) -> Option<(&'static str, String)> {
    let completions = progress.spec.completions.unwrap_or(1);
    let succeeded = &progress.succeeded_indexes;

    // A rule of the success policy can end the Job before all indexes have succeeded (KEP-3998).
    let rules = progress
        .spec
        .success_policy
        .iter()
        .flat_map(|policy| &policy.rules);
    for (position, rule) in rules.enumerate() {
        let required = rule
            .succeeded_indexes
            .as_deref()
            .map(|text| Indexes::parse(Some(text), completions));
        let successes = match &required {
            Some(required) => required.count_common(succeeded),
            None => succeeded.count(),
        };
        let has_all = required.is_some_and(|required| required.count() == successes);
        let has_enough = rule.succeeded_count.is_some_and(|count| successes >= count);
        if successes > 0 && (has_all || has_enough) {
            let message = format!("Matched rules at index {position}");
            return Some(("SuccessPolicy", message));
        }
    }

    if progress.succeeded >= completions && progress.active.is_empty() {
        let message = "Reached expected number of succeeded pods".to_owned();
        return Some(("CompletionsReached", message));
    }
    None
}
