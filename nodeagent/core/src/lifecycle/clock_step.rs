//! Keeps the timers of a pod on the monotonic clock.
//!
//! The state machine computes with wall-clock times, because the runtime and the API report such
//! times. A *step* is a jump of the wall clock, for example when NTP sets it. After a step, all
//! deadlines are shifted by the same amount, so that their remaining durations stay the same. The
//! times in the pod's status are not shifted.

use client_core::clock::{ClockReading, ClockStep};
use jiff::SignedDuration;

use super::PodStateMachine;
use super::container::{ImagePull, ManagedContainer, StopPhase};

/// Smallest step that moves the timers. It is below 128 ms, from which ntpd sets the clock instead
/// of slewing it, and far above the usual time between the readings of the two clocks.
const MIN_STEP: SignedDuration = SignedDuration::from_millis(100);

impl PodStateMachine {
    /// Reads both clocks. Must precede each event, so that a step of the wall clock changes no
    /// duration.
    pub fn observe_clock(&mut self, now: ClockReading) {
        if let Some(step) = self.clock.observe_at_least(now, MIN_STEP) {
            self.shift_timers(step);
        }
    }

    fn shift_timers(&mut self, step: ClockStep) {
        step.shift(&mut self.active_since);
        let deadlines = [
            &mut self.drain_until,
            &mut self.stop_deadline,
            &mut self.kill_deadline,
            &mut self.image_changed_at,
            &mut self.ready_restored_at,
            &mut self.wake,
        ];
        for deadline in deadlines.into_iter().flatten() {
            step.shift(deadline);
        }

        let retries = [
            &mut self.mount,
            &mut self.release,
            &mut self.unmount,
            &mut self.run_sandbox,
            &mut self.patch,
            &mut self.delete,
        ];
        for retry in retries {
            retry.shift(step);
        }

        for sandbox in self
            .sandboxes
            .iter_mut()
            .chain(&mut self.replaced_sandboxes)
        {
            step.shift(&mut sandbox.since);
            sandbox.stopped.shift(step);
            sandbox.removed.shift(step);
        }
        for managed in &mut self.containers {
            managed.shift_timers(step);
        }
    }
}

impl ManagedContainer {
    fn shift_timers(&mut self, step: ClockStep) {
        if let Some(current) = &mut self.current {
            step.shift(&mut current.since);
        }
        if let Some(previous) = &mut self.previous {
            step.shift(&mut previous.since);
        }

        // The status shows the original exit time, so the backoff uses a shifted copy.
        self.shifted_exit_time = self.exited().map(|(_, time)| time);
        if let Some(exited_at) = &mut self.shifted_exit_time {
            step.shift(exited_at);
        }

        if let Some(deadline) = &mut self.restart_deadline {
            step.shift(deadline);
        }
        if let StopPhase::Signalled(time) | StopPhase::RetryAt(time) = &mut self.stop_phase {
            step.shift(time);
        }
        if let ImagePull::Failed {
            shown_until,
            retry_at,
            ..
        } = &mut self.pull
        {
            step.shift(shown_until);
            step.shift(retry_at);
        }

        self.create.shift(step);
        self.resize.retry.shift(step);
        self.crash_backoff.shift(step);
        for worker in &mut self.probe_workers {
            worker.shift(step);
        }
    }
}
