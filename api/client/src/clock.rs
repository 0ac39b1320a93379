//! Clocks of the process, as input for the core crates.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use client_core::clock::{ClockReading, ClockStep, MonotonicTime, StepDetector};

/// Interval at which a task that depends on the wall clock reads it: timers do not follow that clock when it is set.
pub const WALL_CLOCK_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the monotonic time since the first call in this process.
pub fn monotonic_now() -> MonotonicTime {
    static ORIGIN: OnceLock<Instant> = OnceLock::new();
    ORIGIN.get_or_init(Instant::now).elapsed()
}

/// Returns the values of both clocks.
pub fn now() -> ClockReading {
    ClockReading {
        moment: monotonic_now(),
        wall: jiff::Timestamp::now(),
    }
}

/// Sleeps until the given time, or forever if there is none.
pub async fn sleep_until(at: Option<MonotonicTime>) {
    match at {
        Some(at) => tokio::time::sleep(at.saturating_sub(monotonic_now())).await,
        None => std::future::pending().await,
    }
}

/// Waits until `detector` reports a step of the wall clock.
pub async fn next_step(detector: &mut StepDetector) -> ClockStep {
    loop {
        if let Some(step) = detector.observe(now()) {
            return step;
        }
        tokio::time::sleep(WALL_CLOCK_INTERVAL).await;
    }
}
