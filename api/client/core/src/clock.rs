//! Time as an input of the core crates: monotonic time for delays, wall-clock time for timestamps in objects.

/// Monotonic time since an arbitrary start. It is only meaningful within one process.
pub type MonotonicTime = std::time::Duration;

/// Values of both clocks at the same moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockReading {
    /// Monotonic time, for delays and timeouts.
    pub moment: MonotonicTime,
    /// Wall-clock time, for timestamps in objects.
    pub wall: jiff::Timestamp,
}
