//! Shortens the calls of webhooks that do not answer, so that they cannot occupy all workers of a
//! controller. Only calls that may be shortened count here, so no call for a user does.
//!
//! A webhook is *silent* if it has given no response since several calls began, and their timeout
//! has passed. Calls count when they begin, because a node gives up some reports before the timeout.
//! One call at a time still gets the configured timeout, so a slow webhook can end its silence.

use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Number of unanswered calls after which a webhook is silent.
const SILENT_AFTER: u32 = 3;
/// Timeout of the other calls of a silent webhook.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of recorded webhooks. When it is reached, all of them are forgotten.
const MAX_WEBHOOKS: usize = 1024;

/// Calls of each webhook since its last response, by URL.
#[derive(Default)]
pub(super) struct SilentWebhooks(HashMap<String, Unanswered>);

#[derive(Default)]
struct Unanswered {
    count: u32,
    /// End of the timeout of the last counted call.
    counted_until: Option<Instant>,
    /// End of the latest call that got the configured timeout during the silence.
    full_call_until: Option<Instant>,
}

// === impl SilentWebhooks ===

impl SilentWebhooks {
    /// Returns the timeout for a call that begins now.
    pub(super) fn begin_call(&mut self, url: &str, configured: Duration, now: Instant) -> Duration {
        if self.0.len() >= MAX_WEBHOOKS {
            self.0.clear();
        }

        let calls = self.0.entry(url.to_owned()).or_default();
        if calls.count < SILENT_AFTER {
            calls.count += 1;
            calls.counted_until = Some(now + configured);
        } else if calls.counted_until.is_some_and(|until| now >= until) {
            if calls.full_call_until.is_some_and(|until| now < until) {
                return configured.min(SHORT_TIMEOUT);
            }
            calls.full_call_until = Some(now + configured);
        }
        configured
    }

    pub(super) fn record_response(&mut self, url: &str) {
        self.0.remove(url);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_call_at_a_time_waits_for_a_silent_webhook() {
        let full = Duration::from_secs(10);
        let now = Instant::now();
        let mut webhooks = SilentWebhooks::default();
        for _ in 0..2 * SILENT_AFTER {
            assert_eq!(webhooks.begin_call("a", full, now), full);
        }

        let now = now + full;
        assert_eq!(webhooks.begin_call("a", full, now), full);
        assert_eq!(webhooks.begin_call("a", full, now), SHORT_TIMEOUT);
        assert_eq!(webhooks.begin_call("b", full, now), full);
        assert_eq!(webhooks.begin_call("a", full, now + full), full);

        webhooks.record_response("a");
        assert_eq!(webhooks.begin_call("a", full, now + full), full);
    }
}
