//! Rate limit for work that clients can cause, such as warnings.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Minimum time between two warnings.
pub(crate) const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Time at which an action was last allowed.
#[derive(Default)]
pub(crate) struct Throttle(Mutex<Option<Instant>>);

impl Throttle {
    /// Returns whether `interval` has passed since the last action. If so, the next one is assumed to happen now.
    pub(crate) fn allows(&self, interval: Duration) -> bool {
        let mut previous = self.0.lock();
        let is_due = previous.is_none_or(|time| time.elapsed() >= interval);
        if is_due {
            *previous = Some(Instant::now());
        }
        is_due
    }
}
