//! Clocks of a simulated process. The wall clock may be wrong and may jump; the monotonic clock may run too fast or too
//! slow.

use std::cell::Cell;
use std::time::Duration;

use client_core::clock::ClockReading;
use jiff::Timestamp;

use crate::event_loop::Sim;

/// Correct wall-clock time at the start of each run, in milliseconds since the Unix epoch.
const START_MS: i64 = 1_800_000_000_000;

/// Wall clock and monotonic clock of one process.
pub struct Clock {
    sim: Sim,
    offset_ms: Cell<i64>,
    /// Drift of the monotonic clock in ppm. Positive means too fast.
    drift: Cell<i64>,
}

// === impl Clock ===

impl Clock {
    /// Creates clocks that are correct.
    pub fn new(sim: &Sim) -> Self {
        Self {
            sim: sim.clone(),
            offset_ms: Cell::new(0),
            drift: Cell::new(0),
        }
    }

    /// Sets the error of the wall clock.
    pub fn jump(&self, offset_ms: i64) {
        self.offset_ms.set(offset_ms);
    }

    /// Sets the drift of the monotonic clock in ppm.
    pub fn drift(&self, ppm: i64) {
        self.drift.set(ppm);
    }

    /// Returns the wall-clock time in milliseconds since the Unix epoch.
    pub fn wall_ms(&self) -> i64 {
        START_MS + (self.sim.now() / 1000).cast_signed() + self.offset_ms.get()
    }

    /// Returns the wall-clock time.
    pub fn wall(&self) -> Timestamp {
        Timestamp::from_millisecond(self.wall_ms()).unwrap_or(Timestamp::UNIX_EPOCH)
    }

    /// Returns the time of both clocks.
    pub fn now(&self) -> ClockReading {
        let elapsed = self.sim.now();
        let error = (elapsed.cast_signed() / 1_000_000) * self.drift.get();
        ClockReading {
            moment: Duration::from_micros(elapsed.saturating_add_signed(error)),
            wall: self.wall(),
        }
    }
}
