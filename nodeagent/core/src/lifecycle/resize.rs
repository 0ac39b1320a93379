//! In-place resize of running containers: changes CPU and memory, and restarts the container if its `resizePolicy`
//! requires that.
//!
//! If the node cannot provide the resources, the condition `PodResizePending` says why: a `Deferred` resize is retried,
//! an `Infeasible` one only after the spec changes. During the resize, the pod has the condition `PodResizeInProgress`.
//! <https://kubernetes.io/docs/tasks/configure-pod-container/resize-container-resources/>

use std::collections::BTreeMap;

use api_typed::condition;
use cri::ContainerId;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, PodCondition, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use super::container::ContainerType;
use super::retry::RetryState;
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
}

// === impl ResizeState ===

impl ResizeState {
    /// Returns the state of a container that was just created from `spec`.
    pub(super) fn from_created(spec: Option<&Container>) -> ResizeState {
        let actuated = spec.map(|spec| spec.resources.clone().unwrap_or_default());
        ResizeState { actuated, ..ResizeState::default() }
    }
}

impl PodStateMachine {
    /// Requests a resize if the running container differs from its spec.
    pub(super) fn resize(&mut self, index: usize, now: Timestamp) {
        let pod = self.pod.clone();
        let managed = &mut self.containers[index];
        if matches!(managed.role, ContainerType::Init | ContainerType::Ephemeral) {
            return;
        }
        let requested = managed.spec(&pod).and_then(|spec| spec.resources.clone()).unwrap_or_default();
        let resize = &mut managed.resize;
        let actuated = resize.actuated.get_or_insert_with(|| requested.clone());
        if COMPUTE.iter().all(|name| amounts(actuated, name) == amounts(&requested, name)) {
            let actuated = Some(requested);
            *resize = ResizeState { actuated, ..ResizeState::default() };
            return;
        }
        if resize.retry.is_in_flight() {
            return;
        }
        if resize.requested.as_ref() != Some(&requested) {
            (resize.requested, resize.error) = (Some(requested), None);
            resize.retry.reset();
        }
        if matches!(resize.error, Some(ResizeError::Infeasible(_))) {
            return;
        }
        let Some(id) = managed.current.as_ref().map(|it| it.status.id.clone()) else { return };
        if managed.resize.retry.try_begin(&mut self.wake, now) {
            self.actions.push_back(PodAction::Resize { container: managed.name.to_string(), id });
        }
    }

    pub(super) fn container_resized(
        &mut self,
        id: &ContainerId,
        outcome: Result<(), ResizeError>,
        now: Timestamp,
    ) {
        let Some(index) = self.find_instance(id) else { return };
        let (pod, managed) = (self.pod.clone(), &mut self.containers[index]);
        let path = managed.field_path();
        let error = match outcome {
            Ok(()) => {
                let old = managed.resize.actuated.take().unwrap_or_default();
                let new = managed.resize.requested.take().unwrap_or_default();
                let restart = managed.spec(&pod).is_some_and(|spec| requires_restart(spec, &old, &new));
                managed.resize = ResizeState { actuated: Some(new), ..ResizeState::default() };
                let name = managed.name.clone();
                self.record_event(false, "ResizeCompleted", format!("Container {name} resized"), path);
                if restart && !self.containers[index].restarting {
                    let message = format!("Container {name} resize requires restart");
                    self.restart(index, pod::termination_grace_period(&pod), message, now);
                }
                return;
            }
            Err(error) => error,
        };
        let reported = managed.resize.error.as_ref() == Some(&error);
        match &error {
            ResizeError::Infeasible(_) => managed.resize.retry.reset(),
            ResizeError::Deferred(_) | ResizeError::Failed(_) => managed.resize.retry.complete(false, now),
        }
        let (reason, message) = error.reason_and_message();
        let (reason, message) = (format!("Resize{reason}"), message.to_owned());
        managed.resize.error = Some(error);
        if !reported {
            self.record_event(true, reason, message, path);
        }
    }

    /// Sets the resize conditions, and removes those that no longer apply.
    pub(super) fn resize_conditions(&self, conditions: &mut Vec<PodCondition>, now: Timestamp) {
        let resizing = || self.containers.iter().filter(|managed| managed.resize.requested.is_some());
        let errors = || resizing().filter_map(|managed| managed.resize.error.as_ref());
        let pending = errors().find(|error| !matches!(error, ResizeError::Failed(_)));
        let failed = errors().find(|error| matches!(error, ResizeError::Failed(_)));
        let in_progress =
            resizing().any(|managed| !managed.resize.error.as_ref().is_some_and(ResizeError::is_pending));
        for (kind, is_true, error) in
            [(PENDING, pending.is_some(), pending), (IN_PROGRESS, in_progress && !self.is_terminal(), failed)]
        {
            if !is_true {
                condition::remove(conditions, kind);
                continue;
            }
            let details = error.map(ResizeError::reason_and_message);
            let resize = PodCondition {
                message: details.map(|(_, message)| message.to_owned()),
                observed_generation: self.pod.metadata.generation,
                reason: details.map(|(reason, _)| reason.to_owned()),
                status: "True".into(),
                type_: kind.into(),
                ..PodCondition::default()
            };
            condition::set_last(conditions, resize, now);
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
