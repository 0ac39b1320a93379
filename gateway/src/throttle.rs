//! Minimum interval between the repetitions of an action, such as probing one route.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Time at which an action was last allowed.
#[derive(Default)]
pub(crate) struct Throttle(Mutex<Option<Instant>>);

impl Throttle {
    /// Returns `true` if `interval` has passed since the action was last allowed, and then starts
    /// the next interval.
    pub(crate) fn allows(&self, interval: Duration) -> bool {
        let mut previous = self.0.lock();
        let is_due = previous.is_none_or(|time| time.elapsed() >= interval);
        if is_due {
            *previous = Some(Instant::now());
        }
        is_due
    }
}
