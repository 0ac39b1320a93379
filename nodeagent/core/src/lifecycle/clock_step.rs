//! Keeps the timers of a pod on the monotonic clock.
//!
//! The state machine computes with wall-clock times, because the runtime and the API report those. When that clock is
//! set, each time that a timer depends on moves with it. Times that the pod's status shows stay as they are.

use client_core::clock::{ClockReading, ClockStep};
use jiff::SignedDuration;

use super::PodStateMachine;
use super::container::{ImagePull, ManagedContainer, StopPhase};

/// Smallest step that moves the timers. It is below 128 ms, from which ntpd sets the clock instead of slewing it, and
/// far above the usual time between the readings of the two clocks.
const MIN_STEP: SignedDuration = SignedDuration::from_millis(100);

impl PodStateMachine {
    /// Reads both clocks. Must precede each event, so that a step of the wall clock changes no duration.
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
            &mut self.wake,
        ];
        deadlines
            .into_iter()
            .flatten()
            .for_each(|time| step.shift(time));
        let retries = [
            &mut self.volumes,
            &mut self.release,
            &mut self.unmount,
            &mut self.run_sandbox,
            &mut self.patch,
            &mut self.delete,
        ];
        retries.into_iter().for_each(|retry| retry.shift(step));
        for sandbox in self
            .sandboxes
            .iter_mut()
            .chain(&mut self.replaced_sandboxes)
        {
            step.shift(&mut sandbox.since);
            sandbox.stopped.shift(step);
            sandbox.removed.shift(step);
        }
        self.containers
            .iter_mut()
            .for_each(|managed| managed.shift_timers(step));
    }
}

impl ManagedContainer {
    fn shift_timers(&mut self, step: ClockStep) {
        self.current
            .iter_mut()
            .chain(&mut self.previous)
            .for_each(|it| step.shift(&mut it.since));
        self.restart_deadline
            .iter_mut()
            .for_each(|time| step.shift(time));
        self.shifted_exit = self.exited().map(|(_, time)| time);
        self.shifted_exit
            .iter_mut()
            .for_each(|time| step.shift(time));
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
        self.probe_workers
            .iter_mut()
            .for_each(|worker| worker.shift(step));
    }
}
