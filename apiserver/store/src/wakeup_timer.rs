//! Wake-up timer of the store thread.
//!
//! Creating a timer, or setting one to an earlier time than all others, costs a system call. So one
//! timer is reused and never moved to a later time: an occasional early wake-up is cheaper than a
//! new timer per batch.

use std::pin::Pin;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

/// Initial duration: no caller waits this long.
const NEVER: Duration = Duration::from_secs(86_400);

/// Reusable timer.
pub(crate) struct WakeupTimer(Pin<Box<Sleep>>);

impl WakeupTimer {
    /// Creates a timer that is not set. Must be called on the runtime that waits for it.
    pub(crate) fn new() -> Self {
        Self(Box::pin(sleep(NEVER)))
    }

    /// Sets the timer to fire after this duration at the latest. It may fire earlier, because it is
    /// never moved to a later time.
    pub(crate) fn set(&mut self, within: Duration) {
        let deadline = Instant::now() + within;
        if self.0.is_elapsed() || deadline < self.0.deadline() {
            self.0.as_mut().reset(deadline);
        }
    }

    /// Waits until the timer fires.
    pub(crate) async fn fired(&mut self) {
        self.0.as_mut().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn fires_at_earliest_time() {
        let mut timer = WakeupTimer::new();
        let start = Instant::now();
        timer.set(3 * MINUTE);
        timer.set(MINUTE);
        let at = timer.0.deadline();
        assert!(at < start + 2 * MINUTE, "moved to the earlier time");
        timer.set(4 * MINUTE);
        assert_eq!(timer.0.deadline(), at, "not moved to a later time");
        timer.set(Duration::ZERO);
        timer.fired().await;
        timer.set(4 * MINUTE);
        assert!(
            timer.0.deadline() > start + 3 * MINUTE,
            "can be set again after it has fired"
        );
    }
}
