//! Limits the rate of all full checks that a node runs.
//!
//! A check reads in *steps*. Each step delays the next step of any volume, by its bytes and by its
//! duration. The duration makes checks yield on a disk that is slow or busy, on either node.

use std::time::Duration;

/// Maximum duration of a step that counts. A step that hung must not pause the checks for hours.
const MAX_STEP_DURATION: Duration = Duration::from_secs(1);

/// How fast a check reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// The node has started the check by itself, so no command waits for the result.
    Scheduled,
    /// A user waits for the check, or there is a sign of damage.
    Urgent,
}

/// Rate limiter with a budget for each [`Priority`]. Times are monotonic.
#[derive(Clone, Debug, Default)]
pub struct CheckRate {
    next_scheduled_at: Duration,
    next_urgent_at: Duration,
}

impl Priority {
    fn bytes_per_second(self) -> u64 {
        match self {
            Self::Scheduled => 16 << 20,
            Self::Urgent => 128 << 20,
        }
    }

    /// Returns the minimum time between the starts of two steps, in durations of a step.
    fn period(self) -> u32 {
        match self {
            Self::Scheduled => 10,
            Self::Urgent => 3,
        }
    }
}

impl CheckRate {
    /// Returns the time for which the next step must wait.
    pub fn delay(&self, priority: Priority, now: Duration) -> Duration {
        let next_at = match priority {
            Priority::Scheduled => self.next_scheduled_at,
            Priority::Urgent => self.next_urgent_at,
        };
        next_at.saturating_sub(now)
    }

    /// Records a step that began at `started`, and has read `bytes`.
    pub fn handle_step(
        &mut self,
        priority: Priority,
        bytes: u64,
        started: Duration,
        now: Duration,
    ) {
        let micros = bytes.saturating_mul(1_000_000) / priority.bytes_per_second();
        let duration = now.saturating_sub(started).min(MAX_STEP_DURATION);
        let cost = Duration::from_micros(micros).max(duration * priority.period());

        let next_at = match priority {
            Priority::Scheduled => &mut self.next_scheduled_at,
            Priority::Urgent => &mut self.next_urgent_at,
        };
        *next_at = started.max(*next_at) + cost;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn millis(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    #[test]
    fn volumes_share_the_rate_and_do_not_delay_an_urgent_check() {
        let mut rate = CheckRate::default();
        for _ in 0..4 {
            rate.handle_step(Priority::Scheduled, 4 << 20, millis(5000), millis(5001));
        }
        assert_eq!(rate.delay(Priority::Scheduled, millis(5001)), millis(999));
        assert_eq!(rate.delay(Priority::Urgent, millis(5001)), millis(0));
    }

    #[test]
    fn check_yields_on_a_busy_disk() {
        let mut rate = CheckRate::default();
        rate.handle_step(Priority::Scheduled, 4 << 20, millis(0), millis(100));
        assert_eq!(rate.delay(Priority::Scheduled, millis(100)), millis(900));
    }
}
