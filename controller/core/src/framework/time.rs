//! Deadlines from the seconds in API objects.

use std::collections::VecDeque;

use client_core::clock::ClockStep;
use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;

/// Number of steps that [`ClockSteps`] remembers.
const MAX_STEPS: usize = 64;

/// Steps of the wall clock since the controllers started. A *step* is a jump, for example when the
/// clock is set. Deadlines that count from a time in an object must be corrected for such steps.
#[derive(Debug, Default)]
pub struct ClockSteps(Mutex<VecDeque<ClockStep>>);

// === impl ClockSteps ===

impl ClockSteps {
    /// Records a step.
    pub fn record(&self, step: ClockStep) {
        let mut steps = self.0.lock();
        if steps.len() == MAX_STEPS {
            steps.pop_front();
        }
        steps.push_back(step);
    }

    /// Converts a past time from an object to the current clock.
    ///
    /// It is unknown whether the time was taken before or after each step. Returns the latest
    /// possible result, so that no deadline expires early.
    pub fn adjust(&self, time: Timestamp, now: Timestamp) -> Timestamp {
        let mut shifted = time;
        let mut latest = if time <= now { Some(time) } else { None };
        for step in self.0.lock().iter().rev() {
            step.shift(&mut shifted);
            if time <= step.from {
                latest = latest.max(Some(shifted));
            }
        }
        latest.unwrap_or(time)
    }
}

/// Returns `time` plus `seconds`, saturating at the maximum timestamp.
pub fn add_seconds(time: Timestamp, seconds: i64) -> Timestamp {
    time.saturating_add(SignedDuration::from_secs(seconds))
        .unwrap_or(Timestamp::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_from_before_a_step_keep_their_age() {
        let at = |second: i64| Timestamp::from_second(second).unwrap();
        let check = |steps: &[(i64, i64)], time: i64, now: i64, expected: i64| {
            let known = ClockSteps::default();
            for (from, to) in steps {
                known.record(ClockStep {
                    from: at(*from),
                    size: SignedDuration::from_secs(to - from),
                });
            }
            assert_eq!(
                known.adjust(at(time), at(now)),
                at(expected),
                "{steps:?} {time}"
            );
        };
        check(&[(100, 9100)], 90, 9110, 9090);
        check(&[(100, 9100)], 9105, 9110, 9105);
        check(&[(9100, 100)], 9090, 110, 90);
        check(&[(9100, 100)], 105, 110, 105);
        // The clock was wrong from the start of the process, and the time is older than that.
        check(&[(9100, 100)], 50, 110, 50);
        check(&[(100, 9100), (9200, 200)], 90, 210, 90);
        check(&[(5100, 100), (200, 9200)], 5090, 9210, 9090);
    }
}
