//! In-place resize of running containers: changes CPU and memory, and restarts the container if its `resizePolicy`
//! requires that.
//!
//! If the node cannot provide the resources, the condition `PodResizePending` says why: a `Deferred` resize is retried,
//! an `Infeasible` one only after the spec changes. During the resize, the pod has the condition `PodResizeInProgress`.
//!
//! A container that must restart is admitted first, and stopped once the API has that condition. Then the limits of the
//! pod change, and the container starts again at once, whatever its exit code was.
//! <https://kubernetes.io/docs/tasks/configure-pod-container/resize-container-resources/>

use std::collections::BTreeMap;

use api_typed::condition::{self, Condition as _, HasConditions as _};
use api_typed::pod::container_statuses;
use cri::SandboxId;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod, PodCondition, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use super::container::{ContainerType, ManagedContainer};
use super::retry::RetryState;
use super::status::container_id;
use super::{PodAction, PodStateMachine, ResizeError};
use crate::pod;

type Amounts = BTreeMap<String, Quantity>;

/// Resources that can be changed in a running container.
const COMPUTE: [&str; 2] = ["cpu", "memory"];
const PENDING: &str = "PodResizePending";
const IN_PROGRESS: &str = "PodResizeInProgress";

/// Actual and requested resources of one container.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ResizeState {
    /// Resources of the current instance. `None` if unknown.
    pub(super) actuated: Option<ResourceRequirements>,
    /// Resources of the latest resize request.
    requested: Option<ResourceRequirements>,
    error: Option<ResizeError>,
    pub(super) retry: RetryState,
    step: Step,
    /// Whether a resize has failed, so that the cgroups of the container or the pod may differ from `actuated`.
    is_incomplete: bool,
}

/// Purpose of the latest resize request.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Step {
    /// It changes the running container.
    #[default]
    InPlace,
    /// It only checks that the node has the resources, because the container must restart.
    Admitting,
    /// The node has the resources, and the container can be stopped.
    Admitted,
    /// It changes the pod before an exited container is replaced.
    BeforeRestart,
}

// === impl ResizeState ===

impl ResizeState {
    /// Returns the resources that the next instance keeps, because the node does not have those of the spec.
    pub(super) fn kept_resources(&self) -> Option<&ResourceRequirements> {
        let is_pending = self.error.as_ref().is_some_and(ResizeError::is_pending);
        self.actuated.as_ref().filter(|_| is_pending && self.step == Step::BeforeRestart)
    }

    /// Returns the state of a container that was just created from `spec` and the [kept](Self::kept_resources) resources.
    pub(super) fn after_creation(&self, spec: Option<&Container>) -> ResizeState {
        let of_spec = spec.map(|spec| spec.resources.clone().unwrap_or_default());
        let actuated = self.kept_resources().cloned().or(of_spec);
        ResizeState { actuated, is_incomplete: self.is_incomplete, ..ResizeState::default() }
    }

    fn is_actuated(&self, requested: &ResourceRequirements) -> bool {
        let is_same = |actuated: &ResourceRequirements| {
            COMPUTE.iter().all(|name| amounts(actuated, name) == amounts(requested, name))
        };
        !self.is_incomplete && self.actuated.as_ref().is_none_or(is_same)
    }
}

// === impl ManagedContainer ===

impl ManagedContainer {
    fn requested_resources(&self, pod: &Pod) -> ResourceRequirements {
        self.spec(pod).and_then(|spec| spec.resources.clone()).unwrap_or_default()
    }

    /// Returns whether the `resizePolicy` requires a restart to get the resources of the spec.
    fn resize_requires_restart(&self, pod: &Pod) -> bool {
        let Some((spec, old)) = self.spec(pod).zip(self.resize.actuated.as_ref()) else { return false };
        self.affects_readiness() && requires_restart(spec, old, &self.requested_resources(pod))
    }
}

// === impl PodStateMachine ===

impl PodStateMachine {
    /// Requests a resize if the running container differs from its spec.
    pub(super) fn resize(&mut self, index: usize, now: Timestamp) {
        let conditions = self.reported_status().conditions.as_deref().unwrap_or_default();
        let is_announced = condition::find(conditions, IN_PROGRESS).is_some_and(|it| it.is_true());
        let managed = &mut self.containers[index];
        if managed.role == ContainerType::Ephemeral || managed.resize.retry.is_in_flight() {
            return;
        }
        let requested = managed.requested_resources(&self.pod);
        let admit_only = managed.resize_requires_restart(&self.pod);
        managed.restarts_for_resize &= admit_only;
        let resize = &mut managed.resize;
        if resize.is_actuated(&requested) {
            *resize = ResizeState { actuated: Some(requested), ..ResizeState::default() };
            return;
        }
        if resize.requested.as_ref() != Some(&requested) {
            (resize.requested, resize.error, resize.step) = (Some(requested), None, Step::InPlace);
            resize.retry.reset();
        }
        if resize.step == Step::Admitted {
            // The condition tells the next agent that the container has not exited on its own.
            if is_announced {
                managed.restarts_for_resize = true;
                let message = format!("Container {} resize requires restart", managed.name);
                self.restart(index, pod::termination_grace_period(&self.pod), message, now);
            }
            return;
        }
        if matches!(resize.error, Some(ResizeError::Infeasible(_))) {
            return;
        }
        let Some(id) = managed.id().cloned() else { return };
        if managed.resize.retry.try_begin(&mut self.wake, now) {
            managed.resize.step = if admit_only { Step::Admitting } else { Step::InPlace };
            self.actions.push_back(PodAction::Resize { container: managed.name.to_string(), id, admit_only });
        }
    }

    /// Adapts the limits of the pod to the next instance of an exited container. Returns whether that can be created.
    /// After a failure it can: the resize is then retried while it runs.
    pub(super) fn resize_before_restart(
        &mut self,
        index: usize,
        sandbox: &SandboxId,
        now: Timestamp,
    ) -> bool {
        let managed = &mut self.containers[index];
        if managed.resize.retry.is_in_flight() {
            return false;
        }
        // A new sandbox has the limits of the spec.
        let current = managed.current.as_ref().filter(|it| it.status.sandbox == *sandbox);
        let Some(id) = current.map(|it| it.status.id.clone()) else { return true };
        let requested = managed.requested_resources(&self.pod);
        let resize = &mut managed.resize;
        let has_failed = resize.step == Step::BeforeRestart && resize.requested.as_ref() == Some(&requested);
        if has_failed || resize.is_actuated(&requested) {
            return true;
        }
        (resize.requested, resize.step) = (Some(requested), Step::BeforeRestart);
        resize.retry.reset();
        if resize.retry.try_begin(&mut self.wake, now) {
            let container = managed.name.to_string();
            self.actions.push_back(PodAction::Resize { container, id, admit_only: false });
        }
        false
    }

    /// Continues the restarts that a previous agent has begun for a resize, according to the pod's status.
    pub(super) fn restore_resize_restarts(&mut self) {
        if self.pod.true_condition(IN_PROGRESS).is_none() {
            return;
        }
        for reported in container_statuses(&self.pod) {
            let was_running = reported.state.as_ref().is_some_and(|it| it.running.is_some());
            let last = reported.last_state.as_ref().and_then(|it| it.terminated.as_ref());
            for managed in self.containers.iter_mut().filter(|it| *it.name == *reported.name) {
                let Some(id) = managed.current.as_ref().and_then(container_id) else { continue };
                let was_stopping = was_running
                    && reported.container_id.as_ref() == Some(&id)
                    && managed.resize_requires_restart(&self.pod);
                let was_waiting = last.is_some_and(|it| it.container_id.as_ref() == Some(&id));
                managed.restarts_for_resize = was_stopping || was_waiting;
            }
        }
    }

    pub(super) fn container_resized(
        &mut self,
        index: usize,
        outcome: Result<(), ResizeError>,
        now: Timestamp,
    ) {
        let managed = &mut self.containers[index];
        let step = managed.resize.step;
        let error = match outcome {
            Ok(()) if step == Step::Admitting => {
                (managed.resize.step, managed.resize.error) = (Step::Admitted, None);
                return managed.resize.retry.reset();
            }
            Ok(()) => {
                let actuated = managed.resize.requested.take();
                managed.resize = ResizeState { actuated, ..ResizeState::default() };
                let message = format!("Container {} resized", managed.name);
                return self.record_event(false, "ResizeCompleted", message, Some(index));
            }
            Err(error) => error,
        };
        managed.resize.is_incomplete |= !error.is_pending();
        managed.restarts_for_resize &= !managed.is_running();
        let reported = managed.resize.error.as_ref() == Some(&error);
        match &error {
            ResizeError::Infeasible(_) => managed.resize.retry.reset(),
            ResizeError::Deferred(_) | ResizeError::Failed(_) => managed.resize.retry.complete(false, now),
        }
        let (reason, message) = error.reason_and_message();
        let reason = format!("Resize{reason}");
        let message = message.to_owned();
        managed.resize.error = Some(error);
        if !reported {
            self.record_event(true, reason, message, Some(index));
        }
    }

    /// Sets the resize conditions, and removes those that no longer apply.
    pub(super) fn resize_conditions(&self, conditions: &mut Vec<PodCondition>, now: Timestamp) {
        let is_resizing = |it: &&ManagedContainer| {
            it.restarts_for_resize || it.is_running() && it.resize.requested.is_some()
        };
        let resizing = || self.containers.iter().filter(is_resizing);
        let errors = || resizing().filter_map(|managed| managed.resize.error.as_ref());
        let pending = errors().find(|error| !matches!(error, ResizeError::Failed(_)));
        let failed = errors().find(|error| matches!(error, ResizeError::Failed(_)));
        let in_progress =
            resizing().any(|managed| !managed.resize.error.as_ref().is_some_and(ResizeError::is_pending));
        for (kind, is_true, error) in
            [(PENDING, pending.is_some(), pending), (IN_PROGRESS, in_progress && !self.is_stopped(), failed)]
        {
            if !is_true {
                condition::remove(conditions, kind);
                continue;
            }
            let (reason, message) = error.map(ResizeError::reason_and_message).unzip();
            condition::set_last(conditions, self.new_condition(kind, true, reason, message), now);
        }
    }
}

/// Returns the request and the limit of one resource.
fn amounts<'r>(resources: &'r ResourceRequirements, name: &str) -> [Option<&'r str>; 2] {
    let find = |list: &'r Option<Amounts>| list.as_ref()?.get(name).map(|quantity| quantity.0.as_str());
    [find(&resources.requests), find(&resources.limits)]
}

/// Returns whether the container's `resizePolicy` requires a restart for this change.
fn requires_restart(spec: &Container, old: &ResourceRequirements, new: &ResourceRequirements) -> bool {
    let policies = spec.resize_policy.iter().flatten();
    let mut restart = policies.filter(|policy| policy.restart_policy == "RestartContainer");
    restart.any(|policy| amounts(old, &policy.resource_name) != amounts(new, &policy.resource_name))
}

// === impl ResizeError ===

impl ResizeError {
    /// Returns whether the node cannot provide the resources, so that the resize is pending.
    fn is_pending(&self) -> bool {
        !matches!(self, ResizeError::Failed(_))
    }

    /// Returns reason and message.
    fn reason_and_message(&self) -> (&'static str, &str) {
        match self {
            ResizeError::Infeasible(message) => ("Infeasible", message),
            ResizeError::Deferred(message) => ("Deferred", message),
            ResizeError::Failed(message) => ("Error", message),
        }
    }
}
