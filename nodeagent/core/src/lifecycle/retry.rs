//! Retry state of one action.

use std::time::Duration;

use client_core::clock::ClockStep;
use jiff::Timestamp;

use crate::saturating_time;

/// Delay before the first retry.
const INITIAL_BACKOFF: Duration = Duration::from_millis(500);
/// Maximum delay before a retry.
const MAX_BACKOFF: Duration = Duration::from_secs(60);

/// Progress of an action: it is pending, then in flight, and then done or waiting for a retry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RetryState {
    phase: Phase,
    failures: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Pending,
    InFlight,
    Done,
    RetryAt(Timestamp),
}

// === impl RetryState ===

impl RetryState {
    /// Returns whether the action has not started since it was created, reset or made due again.
    pub(super) fn is_pending(&self) -> bool {
        self.phase == Phase::Pending
    }

    /// Returns whether the action is in flight.
    pub(super) fn is_in_flight(&self) -> bool {
        self.phase == Phase::InFlight
    }

    /// Returns whether the action has succeeded.
    pub(super) fn is_done(&self) -> bool {
        self.phase == Phase::Done
    }

    /// Returns whether the action has succeeded, or has failed at least once.
    pub(super) fn has_result(&self) -> bool {
        self.is_done() || self.failures > 0
    }

    /// Marks the action as in flight if it may start now. Otherwise returns `false`, and moves
    /// `wake` to the time of the retry.
    pub(super) fn try_begin(&mut self, wake: &mut Option<Timestamp>, now: Timestamp) -> bool {
        match self.phase {
            Phase::InFlight | Phase::Done => return false,
            Phase::RetryAt(at) if saturating_time::is_deadline_pending(at, now, MAX_BACKOFF) => {
                *wake = saturating_time::earliest(*wake, Some(at));
                return false;
            }
            Phase::Pending | Phase::RetryAt(_) => self.phase = Phase::InFlight,
        }
        true
    }

    /// Records the result: the action is done, or is retried as after [`Self::fail`].
    pub(super) fn complete(&mut self, succeeded: bool, now: Timestamp) {
        if succeeded {
            *self = Self {
                phase: Phase::Done,
                failures: 0,
            };
        } else {
            self.fail(now);
        }
    }

    /// Records a failure. The action is retried after 0.5 s, doubling to 60 s.
    pub(super) fn fail(&mut self, now: Timestamp) {
        let factor = 2_u32.saturating_pow(self.failures);
        let delay = INITIAL_BACKOFF.saturating_mul(factor).min(MAX_BACKOFF);
        self.phase = Phase::RetryAt(saturating_time::saturating_add(now, delay));
        self.failures = self.failures.saturating_add(1);
    }

    /// Lets the action start again immediately. If it keeps failing, the delay keeps growing.
    pub(super) fn repeat(&mut self) {
        self.phase = Phase::Pending;
    }

    /// Lets a failed action start again immediately, and after a short delay if it fails again.
    pub(super) fn end_backoff(&mut self) {
        self.failures = self.failures.min(1);
        if matches!(self.phase, Phase::RetryAt(_)) {
            self.phase = Phase::Pending;
        }
    }

    /// Keeps the remaining delay after a step of the clock.
    pub(super) fn shift(&mut self, step: ClockStep) {
        if let Phase::RetryAt(time) = &mut self.phase {
            step.shift(time);
        }
    }

    /// Resets the action, so that it can start again immediately.
    pub(super) fn reset(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).expect("a time")
    }

    #[test]
    fn clock_set_back_ends_the_retry_delay() {
        let mut retry = RetryState::default();
        let mut wake = None;
        assert!(retry.try_begin(&mut wake, at(5000)));
        for _ in 0..10 {
            retry.fail(at(5000));
        }
        assert!(
            !retry.try_begin(&mut wake, at(5000)),
            "must wait one minute"
        );
        assert_eq!(wake, Some(at(5060)));
        assert!(retry.try_begin(&mut wake, at(1000)));
        assert!(retry.is_in_flight());
    }
}
