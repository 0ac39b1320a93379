//! Deadlines from the seconds in API objects.

use jiff::{SignedDuration, Timestamp};

/// Returns `time` plus `seconds`, saturating at the maximum timestamp.
pub fn after(time: Timestamp, seconds: i64) -> Timestamp {
    time.saturating_add(SignedDuration::from_secs(seconds)).unwrap_or(Timestamp::MAX)
}
