//! Decides when a node's client certificate is renewed.
//!
//! Certificates contain times of the wall clock, so these decisions use it too.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};

/// Age at which a certificate is renewed. That is long before it expires, so that a host can be offline for weeks.
const RENEW_AFTER: SignedDuration = SignedDuration::from_hours(24);
/// Delay before a failed renewal is tried again.
const RETRY_INTERVAL: SignedDuration = SignedDuration::from_mins(10);

/// Period in which a certificate is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    /// Start.
    pub not_before: Timestamp,
    /// End.
    pub not_after: Timestamp,
}

/// Time of the next renewal of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Renewal {
    due: Timestamp,
}

// === impl Validity ===

impl Validity {
    /// Returns whether the certificate has expired.
    pub fn has_expired(&self, now: Timestamp) -> bool {
        now >= self.not_after
    }
}

// === impl Renewal ===

impl Renewal {
    /// Schedules the renewal of a certificate: after a day or two thirds of its lifetime, whichever is first. One that
    /// cannot be read (`None`) is due at once.
    pub fn of(certificate: Option<Validity>) -> Renewal {
        let due = certificate.and_then(|Validity { not_before, not_after }| {
            let lifetime = not_after.duration_since(not_before).max(SignedDuration::ZERO);
            not_before.checked_add((lifetime * 2 / 3).min(RENEW_AFTER)).ok()
        });
        Renewal { due: due.unwrap_or(Timestamp::MIN) }
    }

    /// Schedules another attempt after one has failed.
    pub fn after_failure(now: Timestamp) -> Renewal {
        Renewal { due: now.checked_add(RETRY_INTERVAL).unwrap_or(now) }
    }

    /// Returns the time until the renewal; zero if it is due.
    pub fn remaining(&self, now: Timestamp) -> Duration {
        Duration::try_from(self.due.duration_since(now)).unwrap_or_default()
    }

    /// Returns whether the certificate is to be renewed now.
    pub fn is_due(&self, now: Timestamp) -> bool {
        now >= self.due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hour(number: i64) -> Timestamp {
        Timestamp::UNIX_EPOCH + SignedDuration::from_hours(number)
    }

    #[test]
    fn certificates_are_renewed_after_a_day_or_two_thirds_of_their_lifetime() {
        for (lifetime, expected) in [(30 * 24, 24), (24, 16), (0, 0), (-5, 0)] {
            let renewal = Renewal::of(Some(Validity { not_before: hour(0), not_after: hour(lifetime) }));
            assert!(
                !renewal.is_due(hour(expected - 1)) && renewal.is_due(hour(expected)),
                "{lifetime} hours"
            );
            assert_eq!(renewal.remaining(hour(expected - 1)), Duration::from_secs(3600));
            assert_eq!(renewal.remaining(hour(expected + 1)), Duration::ZERO);
        }
    }

    #[test]
    fn unreadable_certificate_is_due_at_once_and_failures_are_retried_later() {
        assert!(Renewal::of(None).is_due(hour(0)));
        assert_eq!(Renewal::after_failure(hour(1)).remaining(hour(1)), Duration::from_secs(600));
    }
}
