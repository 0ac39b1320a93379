//! When the expiry of a certificate needs attention.

use api::time::human_duration;
use jiff::{SignedDuration, Timestamp};

use crate::finding::Verdict;

/// Remaining time below which a long-lived certificate is a notice.
const NOTICE: SignedDuration = SignedDuration::from_hours(90 * 24);
/// Remaining time below which it is broken.
const BROKEN: SignedDuration = SignedDuration::from_hours(14 * 24);
/// Remaining time above which a certificate counts as one that does not expire.
const ENDLESS: SignedDuration = SignedDuration::from_hours(1000 * 365 * 24);

/// Returns `Broken` within 14 days of the expiry and a tenth of the lifetime, or after it; `Notice` within 90 days and a
/// quarter of the lifetime; otherwise `Healthy`.
pub fn verdict(not_before: Timestamp, not_after: Timestamp, now: Timestamp) -> Verdict {
    let lifetime = not_after.duration_since(not_before);
    let left = not_after.duration_since(now);

    if !left.is_positive() || left < BROKEN.min(lifetime / 10) {
        Verdict::Broken
    } else if left < NOTICE.min(lifetime / 4) {
        Verdict::Notice
    } else {
        Verdict::Healthy
    }
}

/// Returns `expires in 30d`, `expired 4h ago` or `does not expire`.
pub fn text(not_after: Timestamp, now: Timestamp) -> String {
    let left = not_after.duration_since(now);

    if !left.is_positive() {
        format!("expired {} ago", human_duration(left.abs()))
    } else if left > ENDLESS {
        "does not expire".to_owned()
    } else {
        format!("expires in {}", human_duration(left))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_shrink_with_the_lifetime() {
        let now = Timestamp::UNIX_EPOCH;
        for (lifetime_days, hours_left, expected, expected_text) in [
            (90, 30 * 24, Verdict::Healthy, "expires in 30d"),
            (90, 20 * 24, Verdict::Notice, "expires in 20d"),
            (90, 47, Verdict::Broken, "expires in 47h"),
            (3650, 91 * 24, Verdict::Healthy, "expires in 91d"),
            (3650, 15 * 24, Verdict::Notice, "expires in 15d"),
            (1, 8, Verdict::Healthy, "expires in 8h"),
            (0, -4, Verdict::Broken, "expired 4h ago"),
        ] {
            let end = now + SignedDuration::from_hours(hours_left);
            let start = end - SignedDuration::from_hours(lifetime_days * 24);
            assert_eq!(
                (verdict(start, end, now), text(end, now).as_str()),
                (expected, expected_text)
            );
        }
        assert_eq!(text(Timestamp::MAX, now), "does not expire");
    }
}
