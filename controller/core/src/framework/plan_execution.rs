//! Rules for executing plans: the order of writes, the effect of errors, and when a key is
//! requeued.
//!
//! [`Attempt`](crate::framework::attempt::Attempt) combines them.

use std::collections::VecDeque;
use std::time::Duration;

use client_core::clock::ClockReading;
use client_core::error::ClientError;
use client_core::object::ObjectRef;
use client_core::work_queue::WorkQueue;
use client_core::writes::ApiWrite;
use jiff::Timestamp;

use crate::framework::cache::Key;
use crate::framework::plan::{
    LiveRead, Plan, PlannedWrite, ReconcileFailure, Step, is_namespace_terminating,
};

/// Maximum number of rounds of live reads before the key is requeued.
const MAX_LIVE_READ_ROUNDS: usize = 4;
/// Maximum number of retries of a create with unknown outcome.
const MAX_CREATE_RETRIES: u32 = 5;
/// Delay before the first retry; it triples with each further one.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
/// Minimum delay before a key is reconciled again.
const MIN_REQUEUE_DELAY: Duration = Duration::from_millis(1);

/// Result of a plan or of a part of it.
#[derive(Clone, Debug, PartialEq)]
pub enum ReconcileResult {
    /// All writes succeeded.
    Done,
    /// A write was rejected permanently; retrying immediately would not help.
    TerminalError,
    /// A write failed and the key will be retried. Contains the failure if it should be shown to
    /// users.
    Failed(Option<ReconcileFailure>),
}

/// Execution state of a plan.
#[derive(Debug)]
pub struct PlanExecution {
    steps: VecDeque<Step>,
    /// Remaining writes of a slow-start step, and the size of the next batch.
    slow: Option<(Vec<PlannedWrite>, usize)>,
    outcome: ReconcileResult,
}

/// Remaining rounds of live reads.
#[derive(Debug)]
pub struct LiveReadRounds(usize);

/// Retry state of a write. A create with unknown outcome is retried with the same name, so that the
/// object is created at most once.
#[derive(Debug)]
pub struct WriteRetry {
    /// Object of a create. `None` for other writes, which are not retried.
    created_object: Option<ObjectRef>,
    /// Number of attempts whose outcome is unknown.
    retries: u32,
}

/// What to do after a failed write.
#[derive(Clone, Debug, PartialEq)]
pub enum RetryDecision {
    /// Retry after this delay.
    Again(Duration),
    /// An earlier attempt has succeeded: read the object and use it as the response.
    Read(ObjectRef),
    /// Return the error.
    Fail,
}

/// Effect of an error on an action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorClass {
    /// The desired state exists already.
    Done,
    /// The write would be rejected again.
    GivenUp,
    /// The cache was stale; the next plan will be right.
    Stale,
    /// A failure to show to users.
    Failed,
}

// === impl ReconcileResult ===

impl ReconcileResult {
    /// Combines two results. Returns the worse one.
    #[must_use]
    pub fn and(self, other: ReconcileResult) -> ReconcileResult {
        match (self, other) {
            (ReconcileResult::Done, other) => other,
            (
                ReconcileResult::Failed(None) | ReconcileResult::TerminalError,
                ReconcileResult::Failed(failure),
            ) => ReconcileResult::Failed(failure),
            (result, _) => result,
        }
    }
}

// === impl PlanExecution ===

impl PlanExecution {
    /// Starts the execution of a plan.
    pub fn new(steps: Vec<Step>) -> Self {
        Self {
            steps: steps.into(),
            slow: None,
            outcome: ReconcileResult::Done,
        }
    }

    /// Returns the next batch of independent writes. Report their results with
    /// [`PlanExecution::record_result`]. After a failure only [`Step::Finally`] steps are returned.
    pub fn next_actions(&mut self) -> Option<Vec<PlannedWrite>> {
        let succeeded = self.outcome == ReconcileResult::Done;
        if let Some((mut writes, size)) = self.slow.take()
            && succeeded
            && !writes.is_empty()
        {
            let rest = writes.split_off(size.min(writes.len()));
            self.slow = Some((rest, size * 2));
            return Some(writes);
        }

        while let Some(step) = self.steps.pop_front() {
            match step {
                Step::Finally(write) => return Some(vec![write]),
                _ if !succeeded => {}
                Step::Sequential(write) => return Some(vec![write]),
                Step::Parallel(writes) => return Some(writes),
                Step::SlowStart(writes) => {
                    self.slow = Some((writes, 1));
                    return self.next_actions();
                }
            }
        }
        None
    }

    /// Records the result of a write of the latest batch.
    pub fn record_result(&mut self, outcome: ReconcileResult) {
        let before = std::mem::replace(&mut self.outcome, ReconcileResult::Done);
        self.outcome = before.and(outcome);
    }

    /// Returns the result of the plan.
    pub fn outcome(self) -> ReconcileResult {
        self.outcome
    }
}

// === impl LiveReadRounds ===

impl Default for LiveReadRounds {
    fn default() -> Self {
        Self(MAX_LIVE_READ_ROUNDS)
    }
}

impl LiveReadRounds {
    /// Returns the live reads to execute before the key is planned again. `None` if there are none,
    /// or no rounds are left.
    pub fn next_live_reads(&mut self, plan: &mut Plan) -> Option<Vec<LiveRead>> {
        if plan.live_reads.is_empty() {
            return None;
        }
        self.0 = self.0.checked_sub(1)?;
        Some(std::mem::take(&mut plan.live_reads))
    }
}

// === impl WriteRetry ===

impl WriteRetry {
    /// Creates the state before the first attempt.
    pub fn new(write: &ApiWrite) -> Self {
        let created_object = match write {
            ApiWrite::Create { resource, .. } => Some(ObjectRef {
                resource: resource.clone(),
                key: write.key(),
            }),
            _ => None,
        };
        Self {
            created_object,
            retries: 0,
        }
    }

    /// Decides what to do after a failed attempt.
    pub fn failed(&mut self, error: &ClientError) -> RetryDecision {
        let Some(created_object) = &self.created_object else {
            return RetryDecision::Fail;
        };
        if self.retries > 0 && error.is_already_exists() {
            return RetryDecision::Read(created_object.clone());
        }
        if !error.is_outcome_unknown() || self.retries == MAX_CREATE_RETRIES {
            return RetryDecision::Fail;
        }

        self.retries += 1;
        RetryDecision::Again(INITIAL_BACKOFF * 3_u32.pow(self.retries - 1))
    }
}

// === impl ErrorClass ===

impl ErrorClass {
    /// Classifies an error. See [`PlannedWrite::ignore_missing_or_existing`] for the flag.
    pub fn classify(error: &ClientError, ignore_missing_or_existing: bool) -> Self {
        let is_missing_or_existing = error.is_not_found() || error.is_already_exists();
        if ignore_missing_or_existing && is_missing_or_existing {
            Self::Done
        } else if error.status().is_some_and(is_namespace_terminating) {
            Self::GivenUp
        } else if error.is_conflict() || is_missing_or_existing {
            Self::Stale
        } else {
            Self::Failed
        }
    }
}

/// Returns a key to its queue. A failed key is retried with exponential backoff, others at
/// `requeue_at` if set.
pub fn requeue(
    queue: &mut WorkQueue<Key>,
    key: &Key,
    outcome: &ReconcileResult,
    requeue_at: Option<Timestamp>,
    now: ClockReading,
) {
    if let ReconcileResult::Failed(_) = outcome {
        let backoff = queue.add_rate_limited(key.clone(), now.moment);
        // The backoff must not delay a deadline, or the next time of a schedule.
        if let Some(at) = requeue_at
            && let Ok(wait) = Duration::try_from(at.duration_since(now.wall))
            && (MIN_REQUEUE_DELAY..backoff).contains(&wait)
        {
            queue.add_after(key.clone(), wait, now.moment);
        }
    } else {
        queue.forget(key);
        if let Some(at) = requeue_at {
            let wait = Duration::try_from(at.duration_since(now.wall)).unwrap_or(Duration::ZERO);
            queue.add_after(key.clone(), wait.max(MIN_REQUEUE_DELAY), now.moment);
        }
    }

    queue.done(key);
}

#[cfg(test)]
mod tests {
    use api_typed::object::ObjectKey;
    use client_core::object::RestMapping;
    use http::StatusCode;
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::json;

    use super::*;
    use crate::framework::plan::create;

    fn error(code: StatusCode, reason: &str) -> ClientError {
        ClientError::from_response(
            code,
            json!({"code": code.as_u16(), "reason": reason})
                .to_string()
                .as_bytes(),
        )
    }

    fn unknown_outcome() -> ClientError {
        error(StatusCode::GATEWAY_TIMEOUT, "Timeout")
    }

    fn action(name: &str) -> PlannedWrite {
        create::<Pod>(Some("default"), json!({"metadata": {"name": name}}))
    }

    /// Returns the batch sizes and the result if the action with number `fails` fails.
    fn sizes(steps: Vec<Step>, fails: usize) -> (Vec<usize>, ReconcileResult) {
        let mut execution = PlanExecution::new(steps);
        let mut sizes = Vec::new();
        while let Some(actions) = execution.next_actions() {
            let first: usize = sizes.iter().sum();
            sizes.push(actions.len());
            let failed = (first..first + actions.len()).contains(&fails);
            execution.record_result(if failed {
                ReconcileResult::Failed(None)
            } else {
                ReconcileResult::Done
            });
        }
        (sizes, execution.outcome())
    }

    #[test]
    fn slow_start_doubles_until_a_failure_and_finally_steps_always_run() {
        let steps = || {
            let pods = (0..10)
                .map(|number| action(&format!("pod-{number}")))
                .collect();
            vec![
                Step::Sequential(action("first")),
                Step::SlowStart(pods),
                Step::Finally(action("status")),
            ]
        };
        assert_eq!(
            sizes(steps(), 99),
            (vec![1, 1, 2, 4, 3, 1], ReconcileResult::Done)
        );
        assert_eq!(
            sizes(steps(), 2),
            (vec![1, 1, 2, 1], ReconcileResult::Failed(None))
        );
        assert_eq!(
            sizes(steps(), 0),
            (vec![1, 1], ReconcileResult::Failed(None))
        );
        assert_eq!(sizes(Vec::new(), 0), (vec![], ReconcileResult::Done));
    }

    #[test]
    fn create_with_unknown_outcome_is_retried() {
        let write = action("a").write;
        let mut retry = WriteRetry::new(&write);
        assert_eq!(
            retry.failed(&unknown_outcome()),
            RetryDecision::Again(Duration::from_millis(100))
        );
        assert_eq!(
            retry.failed(&unknown_outcome()),
            RetryDecision::Again(Duration::from_millis(300))
        );
        let exists = error(StatusCode::CONFLICT, "AlreadyExists");
        let target = ObjectRef {
            resource: RestMapping::of::<Pod>(),
            key: ObjectKey::new("default", "a"),
        };
        assert_eq!(retry.failed(&exists), RetryDecision::Read(target));
        let mut first = WriteRetry::new(&write);
        assert_eq!(
            first.failed(&exists),
            RetryDecision::Fail,
            "the first attempt cannot have created it"
        );
        let mut repeated = WriteRetry::new(&write);
        let retries = (0..9)
            .filter(|_| repeated.failed(&unknown_outcome()) != RetryDecision::Fail)
            .count();
        assert_eq!(retries, 5);
        assert_eq!(
            WriteRetry::new(&crate::framework::plan::delete::<Pod>(&Default::default()).write)
                .failed(&unknown_outcome()),
            RetryDecision::Fail
        );
    }

    #[test]
    fn error_classes() {
        let class = |code, reason, tolerant| ErrorClass::classify(&error(code, reason), tolerant);
        assert_eq!(
            class(StatusCode::NOT_FOUND, "NotFound", true),
            ErrorClass::Done
        );
        assert_eq!(
            class(StatusCode::NOT_FOUND, "NotFound", false),
            ErrorClass::Stale
        );
        assert_eq!(
            class(StatusCode::CONFLICT, "Conflict", true),
            ErrorClass::Stale
        );
        assert_eq!(
            class(StatusCode::FORBIDDEN, "Forbidden", true),
            ErrorClass::Failed
        );
        let details = json!({"causes": [{"reason": "NamespaceTerminating"}]});
        let body = json!({"code": 403, "reason": "Forbidden", "details": details}).to_string();
        let terminating = ClientError::from_response(StatusCode::FORBIDDEN, body.as_bytes());
        assert_eq!(
            ErrorClass::classify(&terminating, false),
            ErrorClass::GivenUp
        );
    }

    #[test]
    fn live_read_rounds_are_limited() {
        let live_read = LiveRead::List(RestMapping::of::<Pod>(), String::new());
        let mut rounds = LiveReadRounds::default();
        let mut plan = Plan::default();
        assert_eq!(rounds.next_live_reads(&mut plan), None);
        for _ in 0..MAX_LIVE_READ_ROUNDS {
            plan = Plan::with_live_reads(vec![live_read.clone()]);
            assert!(rounds.next_live_reads(&mut plan).is_some());
        }
        plan = Plan::with_live_reads(vec![live_read]);
        assert_eq!(rounds.next_live_reads(&mut plan), None);
        assert!(
            !plan.live_reads.is_empty(),
            "no rounds of live reads are left"
        );
    }

    #[test]
    fn failed_key_is_requeued_with_backoff() {
        let key = ObjectKey::new("default", "a");
        let now = |ms| ClockReading {
            moment: Duration::from_millis(ms),
            wall: Timestamp::UNIX_EPOCH,
        };
        let mut queue = WorkQueue::default();
        queue.add(key.clone());
        assert!(queue.pop(now(0).moment).is_some());
        requeue(
            &mut queue,
            &key,
            &ReconcileResult::Failed(None),
            None,
            now(0),
        );
        assert_eq!(queue.poll_timeout(), Some(Duration::from_millis(5)));
        assert!(queue.pop(now(5).moment).is_some());
        let later = Timestamp::from_second(3).expect("a time");
        requeue(
            &mut queue,
            &key,
            &ReconcileResult::TerminalError,
            Some(later),
            now(5),
        );
        assert_eq!(
            (queue.requeue_count(&key), queue.poll_timeout()),
            (0, Some(Duration::from_millis(3005)))
        );
    }
}
