//! Monotonic clock for the state machines of [`gateway_core`].
//!
//! The state machines read no clock themselves. They take each point in time as the duration since
//! an arbitrary epoch, which here is the first use of this module.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::Instant;

static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Returns the current time as the duration since the epoch.
pub(crate) fn now() -> Duration {
    EPOCH.elapsed()
}

/// Converts a time that a state machine returned into an instant for a timer.
pub(crate) fn to_instant(time: Duration) -> Instant {
    *EPOCH + time
}
