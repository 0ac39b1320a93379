//! Backoff of crashing containers (CrashLoopBackOff) and failing image pulls (ImagePullBackOff): 10
//! s, doubling to 300 s, as in the kubelet.

use std::time::Duration;

use client_core::clock::ClockStep;
use jiff::Timestamp;

use crate::saturating_time;

const INITIAL: Duration = Duration::from_secs(10);
/// Maximum delay.
pub(crate) const LIMIT: Duration = Duration::from_secs(300);
/// A container that ran this long starts again with the initial delay.
const RESET_AFTER: Duration = Duration::from_secs(600);

/// Restart backoff of one container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CrashLoopBackoff {
    /// Current delay, and time of the last restart.
    last_restart: Option<(Duration, Timestamp)>,
}

// === impl CrashLoopBackoff ===

impl CrashLoopBackoff {
    /// Returns until when a container that exited at `exited_at` must wait, or `None` if it can
    /// start now.
    pub fn backoff_until(&self, exited_at: Timestamp, now: Timestamp) -> Option<Timestamp> {
        let (delay, restarted_at) = self.last_restart?;
        let ran_for = saturating_time::saturating_since(restarted_at, exited_at);
        if ran_for > RESET_AFTER {
            return None;
        }

        let until = saturating_time::saturating_add(exited_at, delay);
        // No delay exceeds `LIMIT`. A deadline that is further ahead means that the clock was set
        // back, so it counts as expired.
        saturating_time::is_deadline_pending(until, now, LIMIT).then_some(until)
    }

    /// Returns the current delay, for messages.
    pub fn delay(&self) -> Duration {
        self.last_restart.map_or(Duration::ZERO, |(delay, _)| delay)
    }

    /// Moves the time of the last restart by `step`, so that a jump of the system clock does not
    /// change how long ago the restart was.
    pub fn shift(&mut self, step: ClockStep) {
        if let Some((_, restarted_at)) = &mut self.last_restart {
            step.shift(restarted_at);
        }
    }

    /// Records the restart of a container that exited at `exited_at`.
    pub fn record_restart(&mut self, exited_at: Timestamp, now: Timestamp) {
        let delay = match self.last_restart {
            Some((delay, restarted_at))
                if saturating_time::saturating_since(restarted_at, exited_at) <= RESET_AFTER =>
            {
                (delay * 2).min(LIMIT)
            }
            _ => INITIAL,
        };
        self.last_restart = Some((delay, now));
    }
}

/// Returns the delay after `failures` consecutive failed pulls (at least 1).
pub fn pull_delay(failures: u32) -> Duration {
    let factor = 2_u32.saturating_pow(failures.saturating_sub(1));
    INITIAL.saturating_mul(factor).min(LIMIT)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).expect("in range")
    }

    #[test]
    fn delay_doubles_to_the_limit_and_resets() {
        let mut backoff = CrashLoopBackoff::default();
        assert_eq!(
            backoff.backoff_until(at(100), at(100)),
            None,
            "the first restart is immediate"
        );
        let mut now = 100;
        let mut delays = Vec::new();
        for _ in 0..7 {
            backoff.record_restart(at(now), at(now));
            let until = backoff
                .backoff_until(at(now + 1), at(now + 1))
                .expect("waits");
            delays.push(until.as_second() - now - 1);
            now = until.as_second();
        }
        assert_eq!(delays, [10, 20, 40, 80, 160, 300, 300]);
        let later = now + 601;
        assert_eq!(backoff.backoff_until(at(later), at(later)), None);
        backoff.record_restart(at(later), at(later));
        assert_eq!(backoff.delay(), INITIAL);
    }

    #[test]
    fn clock_set_back_ends_the_backoff() {
        let mut backoff = CrashLoopBackoff::default();
        backoff.record_restart(at(5000), at(5000));
        assert_eq!(backoff.backoff_until(at(5001), at(5002)), Some(at(5011)));
        assert_eq!(backoff.backoff_until(at(5001), at(1000)), None);
    }
}
