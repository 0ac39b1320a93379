//! Notices an endpoint that accepts connections, but does not respond.
//!
//! The kernel accepts connections for a program that is stopped or waits for a hung disk. Such an
//! endpoint is *silent*: it was sent a request, and has responded to no request since then for a
//! whole interval between two sweeps. Other endpoints are preferred, apart from an occasional
//! *trial request*. Any response ends the silence.

use std::sync::atomic::{AtomicU8, Ordering};

/// Count of an endpoint that has responded since its last request.
const RESPONDING: u8 = 0;
/// Count after the first request without a response. Each sweep then adds 1.
const AWAITED: u8 = 1;
/// Count from which the endpoint is silent.
const SILENT: u8 = AWAITED + 2;
/// Count at which the endpoint gets a trial request.
const TRIAL_DUE: u8 = SILENT + 5;

/// Counts the sweeps for which an endpoint has not responded.
#[derive(Default)]
pub(super) struct Silence(AtomicU8);

impl Silence {
    /// Whether other endpoints are preferred.
    pub(super) fn is_silent(&self) -> bool {
        (SILENT..TRIAL_DUE).contains(&self.0.load(Ordering::Relaxed))
    }

    pub(super) fn record_request(&self) {
        match self.0.load(Ordering::Relaxed) {
            RESPONDING => self.advance(RESPONDING, AWAITED),
            TRIAL_DUE => self.advance(TRIAL_DUE, SILENT),
            _ => {}
        }
    }

    pub(super) fn record_response(&self) {
        self.0.store(RESPONDING, Ordering::Relaxed);
    }

    pub(super) fn sweep(&self) {
        let count = self.0.load(Ordering::Relaxed);
        if (AWAITED..TRIAL_DUE).contains(&count) {
            self.advance(count, count + 1);
        }
    }

    fn advance(&self, from: u8, to: u8) {
        // If another thread has changed the count, its observation is the more recent.
        let _ = self
            .0
            .compare_exchange(from, to, Ordering::Relaxed, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In `events`, `?` is a request, `!` a response and `.` a sweep.
    fn is_silent_after(events: &str) -> bool {
        let silence = Silence::default();
        for event in events.chars() {
            match event {
                '?' => silence.record_request(),
                '!' => silence.record_response(),
                _ => silence.sweep(),
            }
        }
        silence.is_silent()
    }

    #[test]
    fn silence_lasts_until_a_response_or_a_trial_request() {
        for events in ["?..", "?.?.?", "?......", "?..........?"] {
            assert!(is_silent_after(events), "{events}");
        }
        for events in ["....", "?.", "??!...", "?..!", "?......."] {
            assert!(!is_silent_after(events), "{events}");
        }
    }
}
