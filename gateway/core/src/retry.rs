//! Decides whether a request is sent again, and when.
//!
//! A few *default retries* need no configuration, because they are harmless: the backend did not
//! process the request, or an idempotent request failed on a pooled connection. Any other retry
//! requires a [`Retry`] *policy* on the route.

use std::time::Duration;

use http::{Method, StatusCode};

use crate::model::Retry;

/// Delays before the retries that need no policy. The first goes to another endpoint at once; the
/// others leave time for the configuration to follow a rollout.
const DEFAULT_DELAYS: [Duration; 3] = [
    Duration::ZERO,
    Duration::from_millis(50),
    Duration::from_millis(250),
];
/// Maximum number of retries that a policy can ask for.
const MAX_RETRIES: u32 = 10;

/// Outcome of one attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The backend has not processed the request: there was no connection, or it refused the
    /// stream.
    NotProcessed,
    /// A connection from the pool broke. The backend may have closed it before the request arrived.
    ReusedConnectionLost,
    /// A new connection broke, the response was invalid, or the attempt timed out.
    Failed,
    /// The backend has responded.
    Response(StatusCode),
}

/// Retries of one request or connection.
#[derive(Debug, Default)]
pub struct Retries<'a> {
    policy: Option<&'a Retry>,
    is_idempotent: bool,
    /// Number of retries so far because of the policy.
    policy_retries: u32,
    /// Number of other retries so far.
    default_retries: usize,
}

impl<'a> Retries<'a> {
    /// Creates the state for a request with this method.
    pub fn new(policy: Option<&'a Retry>, method: &Method) -> Retries<'a> {
        Retries {
            policy,
            is_idempotent: method.is_idempotent(),
            policy_retries: 0,
            default_retries: 0,
        }
    }

    /// Returns whether an attempt that fails with [`Outcome::ReusedConnectionLost`] would be
    /// followed by another.
    pub fn allows_lost_connection(&self) -> bool {
        self.is_idempotent && self.policy.is_none() && self.default_retries < DEFAULT_DELAYS.len()
    }

    /// Counts a retry, and returns the delay before it. Returns `None` if the outcome is final.
    pub fn next_delay(&mut self, outcome: Outcome) -> Option<Duration> {
        let is_harmless = match outcome {
            Outcome::NotProcessed => true,
            // The backend may have seen the request, so a route with a policy counts this retry
            // against the policy's limit.
            Outcome::ReusedConnectionLost => self.allows_lost_connection(),
            Outcome::Failed | Outcome::Response(_) => false,
        };
        if is_harmless && let Some(delay) = DEFAULT_DELAYS.get(self.default_retries) {
            self.default_retries += 1;
            return Some(*delay);
        }

        // If a request loops through the gateway, retrying on each pass would multiply the
        // requests.
        if outcome == Outcome::Response(StatusCode::LOOP_DETECTED) {
            return None;
        }

        let policy = self.policy?;
        if self.policy_retries >= policy.attempts.min(MAX_RETRIES) {
            return None;
        }
        if let Outcome::Response(status) = outcome
            && !policy.codes.contains(&status.as_u16())
        {
            return None;
        }

        // The delay doubles with each retry.
        self.policy_retries += 1;
        Some(
            policy
                .backoff
                .saturating_mul(1 << (self.policy_retries - 1)),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the delays, in milliseconds, if all attempts have the same outcome.
    #[track_caller]
    fn check(policy: Option<&Retry>, method: Method, outcome: Outcome, expected: &[u128]) {
        let mut retries = Retries::new(policy, &method);
        let delays: Vec<u128> = std::iter::from_fn(|| retries.next_delay(outcome))
            .map(|delay| delay.as_millis())
            .collect();
        assert_eq!(delays, expected);
    }

    #[test]
    fn without_policy_no_request_has_its_effect_twice() {
        check(None, Method::POST, Outcome::NotProcessed, &[0, 50, 250]);
        check(
            None,
            Method::GET,
            Outcome::ReusedConnectionLost,
            &[0, 50, 250],
        );
        check(None, Method::POST, Outcome::ReusedConnectionLost, &[]);
        check(None, Method::GET, Outcome::Failed, &[]);
        check(
            None,
            Method::GET,
            Outcome::Response(StatusCode::SERVICE_UNAVAILABLE),
            &[],
        );
    }

    #[test]
    fn policy_limits_attempts_and_doubles_the_delay() {
        let policy = Retry {
            attempts: 3,
            codes: vec![500],
            backoff: Duration::from_millis(10),
        };
        let check = |outcome, expected| check(Some(&policy), Method::GET, outcome, expected);
        check(
            Outcome::Response(StatusCode::INTERNAL_SERVER_ERROR),
            &[10, 20, 40],
        );
        check(Outcome::Response(StatusCode::SERVICE_UNAVAILABLE), &[]);
        check(Outcome::ReusedConnectionLost, &[10, 20, 40]);
        check(Outcome::Failed, &[10, 20, 40]);
    }

    #[test]
    fn attempts_of_a_policy_are_bounded() {
        let policy = Retry {
            attempts: u32::MAX,
            ..Retry::default()
        };
        check(Some(&policy), Method::GET, Outcome::Failed, &[0; 10]);
    }
}
