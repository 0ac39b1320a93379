//! Timestamp arithmetic that saturates instead of overflowing.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};

/// Returns `at + duration`.
pub fn saturating_add(at: Timestamp, duration: Duration) -> Timestamp {
    let signed = SignedDuration::try_from(duration).unwrap_or(SignedDuration::MAX);
    at.checked_add(signed).unwrap_or(Timestamp::MAX)
}

/// Returns the time from `from` to `to`, or zero if `to` is earlier.
pub fn saturating_since(from: Timestamp, to: Timestamp) -> Duration {
    Duration::try_from(to.duration_since(from)).unwrap_or(Duration::ZERO)
}

/// Returns whether the deadline `at` is still in the future. A deadline more than `longest` ahead
/// was computed before the clock was set back, so it counts as expired.
pub fn is_deadline_pending(at: Timestamp, now: Timestamp, longest: Duration) -> bool {
    at > now && at <= saturating_add(now, longest)
}

/// Returns the earlier of two timestamps, where `None` means never.
pub fn earliest(a: Option<Timestamp>, b: Option<Timestamp>) -> Option<Timestamp> {
    match (a, b) {
        (Some(a), Some(b)) => Some(a.min(b)),
        _ => a.or(b),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadline_beyond_the_longest_wait_has_expired() {
        let at = |second: i64| Timestamp::from_second(second).expect("in range");
        let longest = Duration::from_secs(60);
        let pending: Vec<_> = [99, 100, 101, 160, 161]
            .map(|deadline| is_deadline_pending(at(deadline), at(100), longest))
            .into();
        assert_eq!(pending, [false, false, true, true, false]);
    }
}
