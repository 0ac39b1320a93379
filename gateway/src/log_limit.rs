//! Rate limit for warnings that clients can cause.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Minimum time between two warnings.
const INTERVAL: Duration = Duration::from_secs(60);

/// Time of the previous warning of one kind.
#[derive(Default)]
pub(crate) struct LogLimit(Mutex<Option<Instant>>);

impl LogLimit {
    /// Returns whether a warning may be logged now. If so, it is assumed to be.
    pub(crate) fn allows(&self) -> bool {
        let mut previous = self.0.lock();
        let is_due = previous.is_none_or(|time| time.elapsed() >= INTERVAL);
        if is_due {
            *previous = Some(Instant::now());
        }
        is_due
    }
}
