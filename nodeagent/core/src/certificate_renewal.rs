//! Decides when a node's client certificate is renewed.
//!
//! Only the servers check the certificate, so the decision uses their clocks and not the node's
//! clock.

use std::collections::BTreeMap;

use client_core::clock::{ClockReading, StepDetector};
use jiff::{SignedDuration, Timestamp};

/// Age at which a certificate is renewed.
const RENEW_AFTER: SignedDuration = SignedDuration::from_hours(24);
/// Smallest step of a server's clock that is reported. Servers send whole seconds, and responses
/// are delayed.
const MIN_SERVER_STEP: SignedDuration = SignedDuration::from_secs(30);

/// Period in which a certificate is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    /// Start.
    pub not_before: Timestamp,
    /// End.
    pub not_after: Timestamp,
}

/// Clocks of the servers, as a node observes them.
#[derive(Debug, Default)]
pub struct ServerClocks(BTreeMap<String, StepDetector>);

// === impl Validity ===

impl Validity {
    /// Returns whether the certificate is to be renewed: it is old, or was issued by a clock that
    /// was ahead.
    pub fn is_due(&self, now: Timestamp) -> bool {
        now < self.not_before || self.is_old(now)
    }

    /// Returns whether the certificate is to be renewed, given the time of each server (`None`: it
    /// has not answered).
    ///
    /// The clock that is furthest ahead decides, because the certificate expires there first.
    pub fn is_due_for(&self, times: &[Option<Timestamp>]) -> bool {
        let Some(&latest) = times.iter().flatten().max() else {
            return false;
        };

        // A server that has not answered may be further ahead, and may consider the certificate
        // valid already. So a `not_before` in the future is no reason to renew it.
        if times.contains(&None) {
            self.is_old(latest)
        } else {
            self.is_due(latest)
        }
    }

    /// Returns whether a day or two thirds of the lifetime have passed.
    fn is_old(&self, now: Timestamp) -> bool {
        let lifetime = self.not_after.duration_since(self.not_before);
        now.duration_since(self.not_before) >= (lifetime * 2 / 3).min(RENEW_AFTER)
    }
}

// === impl ServerClocks ===

impl ServerClocks {
    /// Records the time of a server, with the monotonic time of the node. Returns whether the
    /// server's clock was set.
    pub fn observe(&mut self, server: &str, now: ClockReading) -> bool {
        let step = self.0.entry(server.to_owned()).or_default().observe(now);
        step.is_some_and(|step| step.size.abs() >= MIN_SERVER_STEP)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn hour(number: i64) -> Timestamp {
        Timestamp::UNIX_EPOCH + SignedDuration::from_hours(number)
    }

    #[test]
    fn certificates_are_renewed_after_a_day_or_two_thirds_of_their_lifetime() {
        for (lifetime, expected) in [(30 * 24, 24), (24, 16)] {
            let validity = Validity {
                not_before: hour(0),
                not_after: hour(lifetime),
            };
            let due = [-1, 0, expected - 1, expected].map(|now| validity.is_due(hour(now)));
            assert_eq!(due, [true, false, false, true], "{lifetime} hours");
        }
    }

    #[test]
    fn clock_that_is_furthest_ahead_decides() {
        let validity = Validity {
            not_before: hour(100),
            not_after: hour(820),
        };
        let check = |hours: [Option<i64>; 3], expected: bool| {
            assert_eq!(
                validity.is_due_for(&hours.map(|time| time.map(hour))),
                expected,
                "{hours:?}"
            );
        };
        check([Some(101), Some(101), Some(101)], false);
        check([Some(101), Some(9000), None], true);
        check([Some(101), Some(0), Some(0)], false);
        check([Some(1), Some(0), Some(0)], true);
        check([None, Some(0), Some(0)], false);
        check([None, None, None], false);
    }

    #[test]
    fn steps_are_detected_for_each_server() {
        let mut clocks = ServerClocks::default();
        let mut observe = |server: &str, seconds: u64, wall: Timestamp| {
            clocks.observe(
                server,
                ClockReading {
                    moment: Duration::from_secs(seconds),
                    wall,
                },
            )
        };
        assert!(!observe("a", 0, hour(0)) && !observe("b", 0, hour(500)));
        assert!(!observe("a", 3603, hour(1)), "a slow response");
        assert!(observe("b", 3600, hour(1)));
    }
}
