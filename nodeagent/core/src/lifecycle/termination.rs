//! Terminates a pod: decides when, stops its containers, and cleans up.
//!
//! Each container runs its preStop hook, receives the stop signal once the proxies have drained the
//! pod's endpoints, and is killed at the *stop deadline*. The deadline can be shortened, but is
//! never extended. When no container runs any more, the sandboxes are stopped, and volumes and
//! devices are released to their drivers. Files are removed only if the pod is deleted or evicted.
//!
//! The drain may take as long as the grace period, and does not use it up: the deadline begins with
//! room for both, and is shortened when the drain ends (ADR 095).

use std::time::Duration;

use api_typed::condition::Condition as _;
use api_typed::object::Object as _;
use client_core::event_correlator::EventType;
use cri::RuntimeError;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PodCondition;

use super::container::{ContainerType, StopPhase};
use super::{
    FailureKind, LifecycleHook, NodeStopReason, PodAction, PodFailure, PodStateMachine,
    PodWorkerState, ReleaseVolumesError,
};
use crate::eviction::{self, Eviction};
use crate::pod::{self, RestartPolicy};
use crate::{dra, saturating_time, volume};

/// Minimum time between SIGTERM and SIGKILL, even if the grace period is over. Containers of a pod
/// that no longer exists in the API get only this time.
/// <https://kubernetes.io/docs/concepts/workloads/pods/pod-lifecycle/#pod-termination-forced>
const MIN_GRACE_PERIOD: Duration = Duration::from_secs(2);
/// Maximum duration of the endpoint drain of a pod with a long grace period. The drain ends with a
/// confirmation; this bound only keeps another node from holding the pod for hours.
const MAX_DRAIN_TIME: Duration = Duration::from_secs(30);
/// Delay before a failed stop of a container is retried.
const STOP_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Amount by which the stop deadline must be shortened for a stop in flight to be requested again.
const MIN_DEADLINE_CHANGE: Duration = Duration::from_secs(1);
/// Reason and message of pods that a host shutdown has ended, as in the kubelet.
const NODE_SHUTDOWN: (&str, &str) = (
    "Terminated",
    "Pod was terminated in response to imminent node shutdown.",
);

impl PodStateMachine {
    /// Changes the state of the pod if necessary.
    pub(super) fn update_state(&mut self, now: Timestamp) {
        let rejected = self
            .failure
            .as_ref()
            .is_some_and(|failure| failure.kind == FailureKind::Rejected);
        if self.state == PodWorkerState::Restoring && rejected {
            self.state = PodWorkerState::Terminated;
        }

        if self.state == PodWorkerState::Syncing {
            self.check_deadline(now);
            if self.has_lost_sandbox() {
                for managed in &mut self.containers {
                    managed.was_interrupted = true;
                }
            }
            if let Some(trigger) = self.find_restart_all_trigger() {
                self.attribute_restart_all(trigger);
                self.restarting_all = true;
            }

            let deleted = self.is_deleted();
            // Other clients can set a terminal phase too. Controllers then replace the pod, so it
            // must stop.
            let finished = self.terminal_phase.is_some() || self.has_completed();
            if deleted || finished || self.failure.is_some() || self.kill_deadline.is_some() {
                self.notify_pod_stop();
                self.begin_stop(deleted, now);
            }
        }

        if self.state == PodWorkerState::Terminating {
            self.shorten_stop_deadline(now);
        }
        if self.state == PodWorkerState::Terminated && self.is_deleted() {
            self.state = PodWorkerState::CleaningUp;
        }
    }

    fn shorten_stop_deadline(&mut self, now: Timestamp) {
        // The pod can be deleted again with a shorter grace period.
        let grace = self.pod.metadata.deletion_grace_period_seconds;
        if grace != self.stop_grace
            && let Some(seconds) = grace
        {
            self.limit_stop_deadline(saturating_time::saturating_add(now, pod::seconds(seconds)));
        }
        self.stop_grace = grace;

        // If the pod was force-deleted while it was terminating, the rest of its grace period does
        // not count.
        if self.removed_from_api {
            self.limit_stop_deadline(saturating_time::saturating_add(now, MIN_GRACE_PERIOD));
        }
        if let Some(kill_deadline) = self.kill_deadline {
            self.limit_stop_deadline(kill_deadline);
        }
    }

    /// Starts the grace period of a pod that has waited for the proxies.
    pub(super) fn endpoints_drained(&mut self, now: Timestamp) {
        if self.drain_until.is_some() {
            self.limit_stop_deadline(saturating_time::saturating_add(now, self.grace_period()));
        }
    }

    /// Returns the time that the containers of a terminating pod have to stop.
    fn grace_period(&self) -> Duration {
        if self.removed_from_api {
            MIN_GRACE_PERIOD
        } else if self.is_deleted()
            && let Some(seconds) = self.stop_grace
        {
            pod::seconds(seconds)
        } else {
            pod::termination_grace_period(&self.pod)
        }
    }

    /// Shortens the deadline. This ends the drain, so that the containers get the remaining time.
    fn limit_stop_deadline(&mut self, latest: Timestamp) {
        self.drain_until = None;
        self.stop_deadline = saturating_time::earliest(self.stop_deadline, Some(latest));
    }

    /// Returns whether the pod is being deleted, or was removed from the API.
    pub(super) fn is_deleted(&self) -> bool {
        self.removed_from_api || self.pod.is_terminating()
    }

    /// Stops the pod because its node stops.
    pub(super) fn node_stopping(
        &mut self,
        reason: NodeStopReason,
        grace: Duration,
        now: Timestamp,
    ) {
        let grace = grace.min(pod::termination_grace_period(&self.pod));
        self.kill_deadline = Some(saturating_time::saturating_add(now, grace));
        if !matches!(
            self.state,
            PodWorkerState::Restoring | PodWorkerState::Syncing
        ) {
            return;
        }

        match reason {
            NodeStopReason::ClusterStop => self.suspended = true,
            NodeStopReason::HostShutdown if self.is_deleted() || pod::is_terminal(&self.pod) => {}
            NodeStopReason::HostShutdown => {
                let (reason, message) = NODE_SHUTDOWN;
                let failure = PodFailure {
                    reason: reason.into(),
                    message: message.into(),
                    kind: FailureKind::Disruption,
                };
                self.failure.get_or_insert(failure);
            }
        }
    }

    /// Stops the pod without its grace period.
    pub(super) fn evict(&mut self, eviction: Eviction, now: Timestamp) {
        if self.is_evicted() || self.is_stopped() {
            return;
        }

        let Eviction {
            message,
            is_disruption,
        } = eviction;
        self.record_event(EventType::Warning, eviction::REASON, message.clone(), None);
        let kind = if is_disruption {
            FailureKind::Disruption
        } else {
            FailureKind::LimitExceeded
        };
        self.failure = Some(PodFailure {
            reason: eviction::REASON.into(),
            message,
            kind,
        });
        self.kill_deadline = Some(now);
    }

    /// Returns whether this or a previous agent process has evicted the pod.
    pub fn is_evicted(&self) -> bool {
        match &self.failure {
            Some(failure) => failure.reason == eviction::REASON,
            None => pod::status(&self.pod).reason.as_deref() == Some(eviction::REASON),
        }
    }

    /// Returns whether the pod's containers, logs and volumes are removed.
    pub fn has_released_resources(&self) -> bool {
        let mut sandboxes = self.sandboxes.iter().chain(&self.replaced_sandboxes);
        self.unmount.is_done() && sandboxes.all(|sandbox| sandbox.removed.is_done())
    }

    /// Returns the condition `DisruptionTarget` of a pod that a host shutdown or node pressure has
    /// ended.
    pub(super) fn disruption_target(&self, now: Timestamp) -> Option<PodCondition> {
        let failure = self.failure.as_ref()?;
        if failure.kind != FailureKind::Disruption {
            return None;
        }

        let reason = Some("TerminationByKubelet");
        let target = self.new_condition(
            "DisruptionTarget",
            true,
            reason,
            Some(failure.message.as_str()),
        );
        Some(target.changed_at(now))
    }

    /// Fails the pod if it has exceeded its `activeDeadlineSeconds`.
    fn check_deadline(&mut self, now: Timestamp) {
        let Some(limit) = pod::spec(&self.pod).active_deadline_seconds else {
            return;
        };
        let deadline = saturating_time::saturating_add(self.active_since, pod::seconds(limit));
        if deadline > now {
            self.wake_at(deadline);
            return;
        }

        let message = "Pod was active on the node longer than the specified deadline".to_owned();
        self.record_event(EventType::Normal, "DeadlineExceeded", message.clone(), None);
        self.failure = Some(PodFailure {
            reason: "DeadlineExceeded".into(),
            message,
            kind: FailureKind::LimitExceeded,
        });
    }

    /// Returns whether the pod's containers have exited and none will be restarted.
    fn has_completed(&self) -> bool {
        if self.restarting_all
            || self
                .containers
                .iter()
                .any(|managed| managed.start_phase.is_in_flight())
        {
            return false;
        }

        let pod = &self.pod;
        let app_containers = || self.containers_with_role(ContainerType::App);
        if app_containers().next().is_some()
            && app_containers().all(|managed| managed.has_finished(pod))
        {
            return true;
        }

        let init_failed = self
            .containers_with_role(ContainerType::Init)
            .any(|managed| managed.has_failed() && managed.has_finished(pod));
        if init_failed {
            return true;
        }

        // A new sandbox would run the containers a second time, which `Never` forbids.
        self.has_lost_sandbox()
            && pod::restart_policy(pod) == RestartPolicy::Never
            && app_containers().any(|managed| managed.current.is_some())
    }

    pub(super) fn has_lost_sandbox(&self) -> bool {
        !self.sandboxes.is_empty() && self.sandboxes.iter().all(|sandbox| !sandbox.status.ready)
    }

    fn begin_stop(&mut self, deleted: bool, now: Timestamp) {
        self.state = PodWorkerState::Terminating;
        self.stop_grace = self.pod.metadata.deletion_grace_period_seconds;
        let grace = self.grace_period();
        self.stop_deadline = Some(saturating_time::saturating_add(now, grace));

        // A ready pod may still receive requests, so its stop signal waits for the proxies.
        let is_ready = self
            .containers
            .iter()
            .any(|managed| managed.ready && managed.is_running());
        let drain = MAX_DRAIN_TIME.min(grace);
        if deleted && !self.removed_from_api && is_ready && !drain.is_zero() {
            let drain_until = saturating_time::saturating_add(now, drain);
            self.drain_until = Some(drain_until);
            self.stop_deadline = Some(saturating_time::saturating_add(drain_until, grace));
            self.actions
                .push_back(PodAction::WaitForEndpointDrain { timeout: drain });
        }
    }

    /// Stops all containers except sidecars at once, then the sidecars in reverse order.
    pub(super) fn stop_containers(&mut self, now: Timestamp) {
        let deadline = self.stop_deadline.unwrap_or(now);
        let drain_until = self.drain_until;

        // Whether anything still runs or is being set up. Each sidecar waits for that, and so does
        // the end of the termination.
        let mut must_wait = self.run_sandbox.is_in_flight() || self.mount.is_in_flight();
        for index in 0..self.containers.len() {
            let managed = &self.containers[index];
            must_wait |= managed.start_phase.is_in_flight();
            if managed.role != ContainerType::Sidecar && managed.may_have_process() {
                must_wait = true;
                if !managed.start_phase.is_in_flight() {
                    self.stop_container(index, deadline, drain_until, now);
                }
            }
        }

        for index in (0..self.containers.len()).rev() {
            let managed = &self.containers[index];
            if managed.role == ContainerType::Sidecar && managed.may_have_process() {
                // After the deadline, sidecars do not wait for other containers any more.
                if (!must_wait || deadline <= now) && !managed.start_phase.is_in_flight() {
                    self.stop_container(index, deadline, drain_until, now);
                } else {
                    self.wake_at(deadline);
                }
                must_wait = true;
            }
        }

        if !must_wait {
            self.state = if self.is_deleted() {
                PodWorkerState::CleaningUp
            } else {
                PodWorkerState::Terminated
            };
        }
    }

    /// Stops one container: preStop hook, then the stop signal, then the kill at `deadline`.
    pub(super) fn stop_container(
        &mut self,
        index: usize,
        deadline: Timestamp,
        drain_until: Option<Timestamp>,
        now: Timestamp,
    ) {
        let pod = self.pod.clone();
        let managed = &mut self.containers[index];
        let Some(id) = managed.id().cloned() else {
            return;
        };

        managed.was_interrupted = true;

        // The first call starts the preStop hook, if there is time for it.
        if managed.stop_phase == StopPhase::NotStopping {
            let pre_stop = managed
                .spec(&pod)
                .and_then(|spec| spec.lifecycle.as_ref()?.pre_stop.as_ref());
            let runs_hook = pre_stop.is_some() && managed.is_running() && deadline > now;
            managed.stop_phase = if runs_hook {
                StopPhase::Hook
            } else {
                StopPhase::Ready
            };
            let container = managed.name.to_string();
            if !managed.restarting {
                self.record_event(
                    EventType::Normal,
                    "Killing",
                    format!("Stopping container {container}"),
                    Some(index),
                );
            }
            if runs_hook {
                let timeout = saturating_time::saturating_since(now, deadline);
                self.actions.push_back(PodAction::RunHook {
                    container,
                    id: id.clone(),
                    hook: LifecycleHook::PreStop,
                    timeout,
                });
            }
        }

        // Wait for the hook, for a retry, or for a stop that is already in flight.
        let managed = &mut self.containers[index];
        match managed.stop_phase {
            StopPhase::Hook if deadline > now => return self.wake_at(deadline),
            StopPhase::RetryAt(at) if at > now => return self.wake_at(at),
            StopPhase::Signalled(kill_at)
                if saturating_time::saturating_since(deadline, kill_at) < MIN_DEADLINE_CHANGE =>
            {
                return;
            }
            _ => {}
        }
        if let Some(until) = drain_until
            && now < until
        {
            self.wake_at(until);
            return;
        }

        managed.stop_phase = StopPhase::Signalled(deadline);
        let grace = saturating_time::saturating_since(now, deadline).max(MIN_GRACE_PERIOD);
        self.actions
            .push_back(PodAction::StopContainer { id, grace });
    }

    pub(super) fn container_stopped(
        &mut self,
        index: usize,
        outcome: Result<(), RuntimeError>,
        now: Timestamp,
    ) {
        let managed = &mut self.containers[index];
        match outcome {
            // Usually a relist has delivered the real exit status, which `mark_killed` keeps.
            Ok(()) => managed.mark_killed(("Error", ""), now),
            Err(error) => {
                if managed.may_have_process() {
                    let retry_at = saturating_time::saturating_add(now, STOP_RETRY_DELAY);
                    managed.stop_phase = StopPhase::RetryAt(retry_at);
                }
                self.record_event(
                    EventType::Warning,
                    "FailedKillPod",
                    format!("error killing pod: {error}"),
                    Some(index),
                );
            }
        }
    }

    pub(super) fn stop_sandboxes(&mut self, now: Timestamp) {
        for sandbox in self
            .sandboxes
            .iter_mut()
            .chain(&mut self.replaced_sandboxes)
        {
            if sandbox.stopped.try_begin(&mut self.wake, now) {
                self.actions
                    .push_back(PodAction::StopSandbox(sandbox.status.id.clone()));
            }
        }
    }

    /// Stops the sandboxes and releases what drivers provide. If the pod is deleted or evicted,
    /// also removes sandboxes and volumes.
    pub(super) fn clean_up(&mut self, now: Timestamp) {
        self.stop_sandboxes(now);
        let all_stopped = self
            .sandboxes
            .iter()
            .chain(&self.replaced_sandboxes)
            .all(|sandbox| sandbox.stopped.is_done());
        let is_released = self.release.is_done() || !self.needs_release();
        if all_stopped && !is_released && self.release.try_begin(&mut self.wake, now) {
            self.actions.push_back(PodAction::ReleaseVolumes);
        }

        // A pod that has only finished keeps its logs and files.
        if self.state != PodWorkerState::CleaningUp && !self.is_evicted() {
            return;
        }
        for sandbox in self
            .sandboxes
            .iter_mut()
            .chain(&mut self.replaced_sandboxes)
        {
            if sandbox.stopped.is_done() && sandbox.removed.try_begin(&mut self.wake, now) {
                self.actions
                    .push_back(PodAction::RemoveSandbox(sandbox.status.id.clone()));
            }
        }
        if all_stopped && is_released && self.unmount.try_begin(&mut self.wake, now) {
            self.actions.push_back(PodAction::UnmountVolumes);
        }
    }

    /// Returns whether the pod has volumes or devices that must be given back to their drivers.
    pub(super) fn needs_release(&self) -> bool {
        volume::uses_drivers(&self.pod) || dra::uses_claims(&self.pod)
    }

    /// Returns the phase to report, given the actual `phase` and the phase `reported` so far. The
    /// ResourceClaims of a finished pod are deallocated, so it does not count as finished until
    /// they are unprepared.
    pub(super) fn phase_to_report<'a>(&self, phase: &'a str, reported: Option<&'a str>) -> &'a str {
        let holds_devices = dra::uses_claims(&self.pod) && !self.release.is_done();
        if holds_devices && self.terminal_phase.is_none() && matches!(phase, "Succeeded" | "Failed")
        {
            return reported.unwrap_or("Pending");
        }
        phase
    }

    pub(super) fn volumes_released(
        &mut self,
        outcome: Result<(), ReleaseVolumesError>,
        now: Timestamp,
    ) {
        self.release.complete(outcome.is_ok(), now);
        if let Err(error) = outcome {
            let reason = match error {
                ReleaseVolumesError::ResourceClaims(_) => "FailedUnprepareDynamicResources",
                _ => "FailedUnMount",
            };
            self.record_event(EventType::Warning, reason, error.to_string(), None);
        }
    }

    /// Deletes the pod from the API when everything else is removed.
    pub(super) fn finish_deletion(&mut self, now: Timestamp) {
        if !self.unmount.is_done() {
            return;
        }

        if !self.removed_from_api
            && self.is_status_current
            && self.delete.try_begin(&mut self.wake, now)
        {
            self.actions.push_back(PodAction::DeletePod {
                uid: self.pod.uid().to_owned(),
            });
        }
        if self.has_released_resources() && (self.removed_from_api || self.delete.is_done()) {
            self.state = PodWorkerState::Removed;
        }
    }
}
