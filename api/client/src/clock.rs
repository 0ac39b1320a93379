//! Clocks of the process, as input for the core crates.

use std::sync::OnceLock;
use std::time::Instant;

use client_core::clock::{ClockReading, MonotonicTime};

/// Returns the monotonic time since the first call in this process.
pub fn monotonic_now() -> MonotonicTime {
    static ORIGIN: OnceLock<Instant> = OnceLock::new();
    ORIGIN.get_or_init(Instant::now).elapsed()
}

/// Returns the values of both clocks.
pub fn now() -> ClockReading {
    ClockReading { moment: monotonic_now(), wall: jiff::Timestamp::now() }
}

/// Sleeps until the given time, or forever if there is none.
pub async fn sleep_until(at: Option<MonotonicTime>) {
    match at {
        Some(at) => tokio::time::sleep(at.saturating_sub(monotonic_now())).await,
        None => std::future::pending().await,
    }
}
