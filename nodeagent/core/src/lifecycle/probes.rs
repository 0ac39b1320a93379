//! Starts the probes of a pod's containers, and acts on their results.

use client_core::event_correlator::EventType;
use jiff::Timestamp;

use super::{PodAction, PodStateMachine, PodWorkerState};
use crate::probe_worker::{ProbeResult, ProbeType};
use crate::{pod, saturating_time};

impl PodStateMachine {
    /// Starts the probes that are due.
    pub(super) fn start_due_probes(&mut self, now: Timestamp) {
        let stopping = self.state == PodWorkerState::Terminating;
        for managed in &mut self.containers {
            let Some(id) = managed.id().cloned() else {
                continue;
            };
            if managed.probe_workers.is_empty()
                || !managed.is_running()
                || managed.restarting
                || managed.start_phase.is_in_flight()
            {
                continue;
            }

            // Until the startup probe has succeeded, no other probe runs.
            let starting = !managed.passes_probe(ProbeType::Startup);
            for worker in &mut managed.probe_workers {
                let kind = worker.kind();
                let enabled = match kind {
                    ProbeType::Startup => starting && !stopping,
                    ProbeType::Liveness => !starting && !stopping,
                    ProbeType::Readiness => !starting,
                };
                if !enabled {
                    continue;
                }

                if worker.begin(now) {
                    let container = managed.name.to_string();
                    let timeout = worker.timeout();
                    self.actions.push_back(PodAction::Probe {
                        container,
                        id: id.clone(),
                        kind,
                        timeout,
                    });
                }
                self.wake = saturating_time::earliest(self.wake, worker.next_at());
            }
        }
    }

    /// Records the outcome of a probe run, and stops the container if its liveness or startup probe
    /// has reached the failure threshold.
    pub(super) fn probe_finished(
        &mut self,
        index: usize,
        kind: ProbeType,
        outcome: &ProbeResult,
        now: Timestamp,
    ) {
        let pod = self.pod.clone();
        let managed = &mut self.containers[index];
        let Some(worker) = managed
            .probe_workers
            .iter_mut()
            .find(|worker| worker.kind() == kind)
        else {
            return;
        };

        let has_begun_failing = worker.report(outcome, now) == Some(false);
        let is_retry = worker.is_retry();
        let only_waits = worker.only_waits();
        managed.update_readiness();

        let name = managed.name.clone();
        let needs_restart =
            has_begun_failing && kind != ProbeType::Readiness && !managed.restarting;
        let probe_spec = managed.spec(&pod).and_then(|spec| kind.spec_in(spec));
        let grace = match probe_spec.and_then(|probe| probe.termination_grace_period_seconds) {
            Some(seconds) => pod::seconds(seconds),
            None => pod::termination_grace_period(&pod),
        };

        // Failures are expected while waiting for ports and in the additional runs between two
        // periods, so they cause no event.
        let event = match outcome {
            ProbeResult::Success => None,
            ProbeResult::Warning(detail) => Some(("ProbeWarning", "warning", detail)),
            ProbeResult::Failure(_) | ProbeResult::Unknown(_) if is_retry => None,
            ProbeResult::Failure(detail) => Some(("Unhealthy", "failed", detail)),
            ProbeResult::Unknown(detail) => Some(("ProbeError", "errored", detail)),
        };
        if !only_waits && let Some((reason, verb, detail)) = event {
            let message = format!("{} probe {verb}: {detail}", kind.as_str());
            self.record_event(EventType::Warning, reason, message, Some(index));
        }

        if needs_restart && self.state == PodWorkerState::Syncing {
            let probe_name = kind.as_str().to_lowercase();
            let message = format!("Container {name} failed {probe_name} probe, will be restarted");
            if let ProbeResult::Failure(detail) = outcome {
                self.notify_container_stop(index, format!("{probe_name} probe failed: {detail}"));
            }
            self.request_restart(index, grace, message, now);
        }
    }
}
