//! Decides for how long a node reports that it cannot copy a volume. Times are monotonic.
//!
//! A success ends a failure, but one attempt at a first copy can take hours. So a failure is also
//! *suspended* while an attempt lasts much longer than the attempt that failed.

use std::time::Duration;

use api_typed::replication::{MAX_LAG, Problem, Reason};

/// Minimum time without a further failure after which a failure is suspended.
const MIN_QUIET_PERIOD: Duration = Duration::from_secs(30);
/// Maximum time without a further failure after which a failure is suspended.
const MAX_QUIET_PERIOD: Duration = Duration::from_secs(3600);

/// Series of failures to copy a volume, without a success between them.
#[derive(Clone, Debug)]
pub struct CopyFailure {
    first_at: Duration,
    last_at: Duration,
    quiet_period: Duration,
    /// Cause of the last failure.
    problem: Problem,
}

impl CopyFailure {
    /// Returns the series after a further failure.
    pub fn after(previous: Option<Self>, problem: Problem, now: Duration) -> Self {
        let mut failure = Self {
            first_at: now,
            last_at: now,
            quiet_period: MIN_QUIET_PERIOD,
            problem,
        };
        let Some(previous) = previous else {
            return failure;
        };

        // A copy continues after a broken connection, so only other causes repeat themselves.
        let is_repeated = previous.problem.reason == failure.problem.reason
            && failure.problem.reason != Reason::Unreachable;
        if is_repeated {
            let attempt = now.saturating_sub(previous.last_at);
            failure.quiet_period = (attempt * 3).clamp(MIN_QUIET_PERIOD, MAX_QUIET_PERIOD);
        }
        if is_repeated || previous.duration(now).is_some() {
            failure.first_at = previous.first_at;
        }
        failure
    }

    /// Returns for how long the copy has failed. `None` while the failure is suspended.
    pub fn duration(&self, now: Duration) -> Option<Duration> {
        if now >= self.last_at + self.quiet_period {
            return None;
        }
        Some(now.saturating_sub(self.first_at))
    }

    /// Returns the cause, if users should know about it. A short failure, such as a restart of the
    /// other agent, is routine.
    pub fn lasting_problem(&self, now: Duration) -> Option<&Problem> {
        if self.duration(now)? >= MAX_LAG || self.problem.reason == Reason::Unsupported {
            Some(&self.problem)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_reported(reason: Reason, failed_at: &[u64], now: u64) -> bool {
        let mut failure = None;
        for seconds in failed_at {
            let message = String::new();
            let time = Duration::from_secs(*seconds);
            failure = Some(CopyFailure::after(
                failure,
                Problem { reason, message },
                time,
            ));
        }
        let now = Duration::from_secs(now);
        failure.unwrap().lasting_problem(now).is_some()
    }

    #[test]
    fn slow_attempts_that_keep_failing_are_reported_without_a_gap() {
        assert!(is_reported(Reason::Failed, &[100, 200], 200));
        assert!(is_reported(Reason::Failed, &[100, 200], 350));
    }

    #[test]
    fn long_copy_that_has_overcome_its_failure_is_not_reported() {
        assert!(is_reported(Reason::NoSpace, &[0, 20, 23], 25));
        assert!(!is_reported(Reason::NoSpace, &[0, 20, 23], 53));
        assert!(!is_reported(Reason::Unreachable, &[100, 200], 201));
    }
}
