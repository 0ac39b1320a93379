//! Time as an input of the core crates: monotonic time for delays, wall-clock time for timestamps in objects.

use jiff::{SignedDuration, Timestamp};

/// Smallest step that [`StepDetector::observe`] reports. The two clocks are never read at exactly the same moment.
const MIN_STEP: SignedDuration = SignedDuration::from_secs(1);

/// Monotonic time since an arbitrary start. It is only meaningful within one process.
pub type MonotonicTime = std::time::Duration;

/// Values of both clocks at the same moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockReading {
    /// Monotonic time, for delays and timeouts.
    pub moment: MonotonicTime,
    /// Wall-clock time, for timestamps in objects.
    pub wall: Timestamp,
}

/// Step of the wall clock: it was set, or the host was suspended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockStep {
    /// Time that the clock would have shown without the step, when the step was detected.
    pub from: Timestamp,
    /// Size of the step. Negative if the clock was set back.
    pub size: SignedDuration,
}

/// Detects steps of the wall clock by comparing it with the monotonic clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct StepDetector {
    last: Option<ClockReading>,
}

// === impl ClockStep ===

impl ClockStep {
    /// Converts a time that was computed before the step, so that its distance from the current time stays the same.
    pub fn shift(&self, time: &mut Timestamp) {
        *time = time.saturating_add(self.size).unwrap_or(*time);
    }
}

// === impl StepDetector ===

impl StepDetector {
    /// Returns the step since the previous reading, if it is at least a second. Readings out of order are ignored.
    pub fn observe(&mut self, now: ClockReading) -> Option<ClockStep> {
        self.observe_at_least(now, MIN_STEP)
    }

    /// Returns the step since the previous reading, if it is at least `min_step` in either direction.
    pub fn observe_at_least(
        &mut self,
        now: ClockReading,
        min_step: SignedDuration,
    ) -> Option<ClockStep> {
        let last = *self.last.get_or_insert(now);
        let elapsed = now.moment.checked_sub(last.moment)?;
        self.last = Some(now);
        let from = last.wall.saturating_add(elapsed).ok()?;
        let size = now.wall.duration_since(from);
        (size.abs() >= min_step).then_some(ClockStep { from, size })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_are_reported_once_in_both_directions() {
        let mut detector = StepDetector::default();
        let mut check = |moment: u64, wall: i64, expected: Option<i64>| {
            let moment = MonotonicTime::from_secs(moment);
            let wall = Timestamp::from_second(wall).unwrap();
            let step = detector.observe(ClockReading { moment, wall });
            assert_eq!(step.map(|step| step.size.as_secs()), expected, "{moment:?}");
        };
        check(0, 5000, None);
        check(100, 5100, None);
        check(101, 8701, Some(3600));
        check(100, 5100, None);
        check(102, 8702, None);
        check(103, 3, Some(-8700));
    }
}
