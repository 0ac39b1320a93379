//! Shortens the calls of webhooks that do not answer, so that they cannot occupy all workers of a
//! controller, or all seats of the server.
//!
//! A webhook is *silent* after several timeouts without any response in between. One call at a
//! time still gets the configured timeout, so a slow webhook can end its silence.

use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Number of consecutive timeouts after which a webhook is silent.
const SILENT_AFTER: u32 = 3;
/// Timeout of the other calls of a silent webhook.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of recorded webhooks. When it is reached, all of them are forgotten.
const MAX_WEBHOOKS: usize = 1024;

/// Timeouts of each webhook since its last response, by URL.
#[derive(Default)]
pub(super) struct SilentWebhooks(HashMap<String, Timeouts>);

#[derive(Default)]
struct Timeouts {
    count: u32,
    /// End of the latest call that got the configured timeout during the silence.
    full_call_until: Option<Instant>,
}

// === impl SilentWebhooks ===

impl SilentWebhooks {
    /// Returns the timeout for a call that begins now.
    pub(super) fn begin_call(&mut self, url: &str, configured: Duration, now: Instant) -> Duration {
        if let Some(timeouts) = self.0.get_mut(url)
            && timeouts.count >= SILENT_AFTER
        {
            if timeouts.full_call_until.is_some_and(|until| now < until) {
                return configured.min(SHORT_TIMEOUT);
            }
            timeouts.full_call_until = Some(now + configured);
        }
        configured
    }

    pub(super) fn record_response(&mut self, url: &str) {
        self.0.remove(url);
    }

    pub(super) fn record_timeout(&mut self, url: &str) {
        if self.0.len() >= MAX_WEBHOOKS {
            self.0.clear();
        }
        let timeouts = self.0.entry(url.to_owned()).or_default();
        timeouts.count = timeouts.count.saturating_add(1);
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
        for _ in 0..=SILENT_AFTER {
            assert_eq!(webhooks.begin_call("a", full, now), full);
            webhooks.record_timeout("a");
        }
        assert_eq!(webhooks.begin_call("a", full, now), SHORT_TIMEOUT);
        assert_eq!(webhooks.begin_call("b", full, now), full);
        assert_eq!(webhooks.begin_call("a", full, now + full), full);

        webhooks.record_response("a");
        assert_eq!(webhooks.begin_call("a", full, now + full), full);
    }
}
