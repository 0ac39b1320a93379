//! In-place resize of running containers: changes CPU and memory, and restarts the container if its
//! `resizePolicy` requires that.
//!
//! A *size* is a set of requests and limits. The *requested* size is in the spec, and the
//! *actuated* size is in effect in the cgroups.
//!
//! If the node cannot provide the resources, the condition `PodResizePending` says why: a
//! `Deferred` resize is retried, an `Infeasible` one only after the spec changes. During the
//! resize, the pod has the condition `PodResizeInProgress`.
//!
//! A container that must restart is admitted first, and stopped once the API has that condition.
//! Then the limits of the pod change, and the container starts again at once, whatever its exit
//! code was.
//!
//! The limits of the pod are updated whenever a container is resized. A container without a limit
//! of its own inherits the pod's limit, and is resized when that limit changes. If only the pod's
//! size changes, the resize is requested for one of its running containers.
//!
//! <https://kubernetes.io/docs/tasks/configure-pod-container/resize-container-resources/>

use std::collections::BTreeMap;
use std::sync::Arc;

use api_typed::condition::{self, Condition as _, HasConditions as _};
use api_typed::pod::container_statuses;
use client_core::event_correlator::EventType;
use cri::SandboxId;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodCondition, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use super::container::ManagedContainer;
use super::retry::RetryState;
use super::status::container_id;
use super::{PodAction, PodStateMachine, ResizeError};
use crate::admission::RESIZE_PENDING;
use crate::pod;

type Amounts = BTreeMap<String, Quantity>;

/// Resources that can be changed in a running container.
const RESIZABLE_RESOURCES: [&str; 2] = ["cpu", "memory"];
const IN_PROGRESS: &str = "PodResizeInProgress";

/// Requests and limits of a container, and of its whole pod at the same time.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Size {
    pub(super) container: ResourceRequirements,
    pod: Arc<ResourceRequirements>,
}

/// Actual and requested resources of one container.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ResizeState {
    /// Resources of the current instance. `None` if unknown.
    pub(super) actuated: Option<Size>,
    /// Resources of the latest resize request.
    requested: Option<Size>,
    error: Option<ResizeError>,
    pub(super) retry: RetryState,
    step: Step,
    /// Whether the cgroups of the container or the pod may differ from `actuated`, for example
    /// after a failed resize.
    is_incomplete: bool,
}

/// Purpose of the latest resize request.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Step {
    /// The request changes the running container.
    #[default]
    InPlace,
    /// The request only checks that the node has the resources, because the container must restart.
    Admitting,
    /// The node has the resources, and the container can be stopped.
    Admitted,
    /// The request changes the pod before an exited container is replaced.
    BeforeRestart,
}

// === impl Size ===

impl Size {
    /// Returns the resources of the container, with the limits of the pod where it has none.
    pub(super) fn with_inherited_limits(&self) -> ResourceRequirements {
        let mut limits = self.pod.limits.clone().unwrap_or_default();
        limits.extend(self.container.limits.clone().unwrap_or_default());
        ResourceRequirements {
            limits: Some(limits),
            ..self.container.clone()
        }
    }

    /// Returns the container's request and its own or inherited limit of one resource.
    fn amounts<'s>(&'s self, name: &str) -> [Option<&'s Quantity>; 2] {
        let find = |list: &'s Option<Amounts>| list.as_ref()?.get(name);
        [
            find(&self.container.requests),
            find(&self.container.limits).or(find(&self.pod.limits)),
        ]
    }
}

// === impl ResizeState ===

impl ResizeState {
    /// Returns the size that the next instance must keep because the node has no room for the
    /// requested size. `None` means that the spec applies.
    pub(super) fn kept_size(&self) -> Option<&Size> {
        if self.is_pending() && self.step == Step::BeforeRestart {
            self.actuated.as_ref()
        } else {
            None
        }
    }

    /// Returns whether the latest request was refused because the node has no room for it.
    fn is_pending(&self) -> bool {
        self.error.as_ref().is_some_and(ResizeError::is_pending)
    }

    /// Returns the state for a new instance, which is created with [`Self::kept_size`] if there is
    /// one, and otherwise with the `requested` size.
    pub(super) fn after_creation(&self, requested: Size) -> ResizeState {
        let actuated = Some(self.kept_size().cloned().unwrap_or(requested));
        ResizeState {
            actuated,
            is_incomplete: self.is_incomplete,
            ..ResizeState::default()
        }
    }

    /// Takes over the size that a previous agent has reported for the container and its `pod`.
    pub(super) fn restore(&mut self, status: &ContainerStatus, pod: &Arc<ResourceRequirements>) {
        self.actuated = status.resources.clone().map(|container| Size {
            container,
            pod: pod.clone(),
        });
    }

    /// Returns whether the requested CPU and memory are in effect. An unknown size counts as equal.
    fn is_actuated(&self, requested: &Size) -> bool {
        if self.is_incomplete {
            return false;
        }
        let Some(actuated) = &self.actuated else {
            return true;
        };
        RESIZABLE_RESOURCES
            .iter()
            .all(|name| actuated.amounts(name) == requested.amounts(name))
    }
}

// === impl ManagedContainer ===

impl ManagedContainer {
    /// Returns the size in the spec. `total` holds the requests and limits of the whole pod.
    pub(super) fn requested_size(&self, pod: &Pod, total: &Arc<ResourceRequirements>) -> Size {
        let container = self
            .spec(pod)
            .and_then(|spec| spec.resources.clone())
            .unwrap_or_default();
        Size {
            container,
            pod: total.clone(),
        }
    }

    /// Returns whether the `resizePolicy` requires a restart to get the size `new`.
    fn resize_requires_restart(&self, pod: &Pod, new: &Size) -> bool {
        // Only regular containers and sidecars are restarted for a resize.
        if !self.affects_readiness() {
            return false;
        }
        let Some(spec) = self.spec(pod) else {
            return false;
        };
        let Some(old) = &self.resize.actuated else {
            return false;
        };

        spec.resize_policy
            .iter()
            .flatten()
            .filter(|policy| policy.restart_policy == "RestartContainer")
            .any(|policy| old.amounts(&policy.resource_name) != new.amounts(&policy.resource_name))
    }
}

// === impl PodStateMachine ===

impl PodStateMachine {
    /// Returns whether each container that runs, or will run again, has the size in the spec.
    fn are_containers_resized(&self) -> bool {
        self.containers.iter().all(|managed| {
            managed.has_finished(&self.pod)
                || managed
                    .resize
                    .is_actuated(&managed.requested_size(&self.pod, &self.desired_total))
        })
    }

    /// Requests a resize if the running container or its pod differs from the spec.
    pub(super) fn resize(&mut self, index: usize, now: Timestamp) {
        let conditions = self
            .reported_status()
            .conditions
            .as_deref()
            .unwrap_or_default();
        let api_shows_in_progress =
            condition::find(conditions, IN_PROGRESS).is_some_and(|condition| condition.is_true());
        let is_only_pod_outdated =
            self.actuated_total != self.desired_total && self.are_containers_resized();
        let managed = &mut self.containers[index];
        if managed.resize.retry.is_in_flight() {
            return;
        }

        // If only the pod's size has changed, force a request for this container, which also
        // updates the pod's cgroup.
        managed.resize.is_incomplete |= is_only_pod_outdated;
        let requested = managed.requested_size(&self.pod, &self.desired_total);
        let admit_only = managed.resize_requires_restart(&self.pod, &requested);
        if !admit_only {
            managed.restarts_for_resize = false;
        }

        let resize = &mut managed.resize;
        if resize.is_actuated(&requested) {
            *resize = ResizeState {
                actuated: Some(requested),
                ..ResizeState::default()
            };
            return;
        }

        // The spec has changed since the latest request, so start over.
        if resize.requested.as_ref() != Some(&requested) {
            resize.requested = Some(requested);
            resize.error = None;
            resize.step = Step::InPlace;
            resize.retry.reset();
        }

        if resize.step == Step::Admitted {
            // Stop the container only when the API has the condition. If the agent restarts, the
            // condition tells it that the container did not exit on its own.
            if api_shows_in_progress {
                managed.restarts_for_resize = true;
                let message = format!("Container {} resize requires restart", managed.name);
                let reason = "resizePolicy requires a restart for the resize".to_owned();
                self.notify_container_stop(index, reason);
                self.request_restart(
                    index,
                    pod::termination_grace_period(&self.pod),
                    message,
                    now,
                );
            }
            return;
        }

        if matches!(resize.error, Some(ResizeError::Infeasible(_))) {
            return;
        }
        let Some(id) = managed.id().cloned() else {
            return;
        };
        if managed.resize.retry.try_begin(&mut self.wake, now) {
            managed.resize.step = if admit_only {
                Step::Admitting
            } else {
                Step::InPlace
            };
            self.actions.push_back(PodAction::Resize {
                container: managed.name.to_string(),
                id,
                admit_only,
            });
        }
    }

    /// Adapts the limits of the pod to the next instance of an exited container. Returns whether
    /// the instance can be created now. A failed resize does not prevent that: it is retried while
    /// the instance runs.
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

        // A new sandbox is created with the limits in the spec, so it needs no resize.
        let current = managed
            .current
            .as_ref()
            .filter(|instance| instance.status.sandbox == *sandbox);
        let Some(id) = current.map(|instance| instance.status.id.clone()) else {
            return true;
        };

        let requested = managed.requested_size(&self.pod, &self.desired_total);
        let resize = &mut managed.resize;
        // A success would have reset the step, so this request was already made and has failed.
        let has_failed =
            resize.step == Step::BeforeRestart && resize.requested.as_ref() == Some(&requested);
        if has_failed || resize.is_actuated(&requested) {
            return true;
        }

        resize.requested = Some(requested);
        resize.step = Step::BeforeRestart;
        resize.retry.reset();
        if resize.retry.try_begin(&mut self.wake, now) {
            let container = managed.name.to_string();
            self.actions.push_back(PodAction::Resize {
                container,
                id,
                admit_only: false,
            });
        }
        false
    }

    /// Continues the restarts that a previous agent has begun for a resize, according to the pod's
    /// status.
    pub(super) fn restore_resize_restarts(&mut self) {
        if self.pod.true_condition(IN_PROGRESS).is_none() {
            return;
        }

        for reported in container_statuses(&self.pod) {
            let was_running = reported
                .state
                .as_ref()
                .is_some_and(|state| state.running.is_some());
            let last = reported
                .last_state
                .as_ref()
                .and_then(|state| state.terminated.as_ref());
            for managed in self
                .containers
                .iter_mut()
                .filter(|managed| *managed.name == *reported.name)
            {
                let Some(id) = managed.current.as_ref().and_then(container_id) else {
                    continue;
                };

                let requested = managed.requested_size(&self.pod, &self.desired_total);
                let was_stopping = was_running
                    && reported.container_id.as_ref() == Some(&id)
                    && managed.resize_requires_restart(&self.pod, &requested);
                let was_waiting =
                    last.is_some_and(|state| state.container_id.as_ref() == Some(&id));
                managed.restarts_for_resize = was_stopping || was_waiting;
            }
        }
    }

    /// Handles the result of [`PodAction::Resize`].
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
                managed.resize.step = Step::Admitted;
                managed.resize.error = None;
                managed.resize.retry.reset();
                return;
            }
            Ok(()) => {
                let actuated = managed.resize.requested.take();
                let total = actuated.as_ref().map(|size| size.pod.clone());
                managed.resize = ResizeState {
                    actuated,
                    ..ResizeState::default()
                };
                let message = format!("Container {} resized", managed.name);
                if let Some(total) = total
                    && self.are_containers_resized()
                {
                    self.actuated_total = total;
                }
                self.record_event(EventType::Normal, "ResizeCompleted", message, Some(index));
                return;
            }
            Err(error) => error,
        };

        if !error.is_pending() {
            // The runtime may have changed some of the cgroups before it failed.
            managed.resize.is_incomplete = true;
        }
        if managed.is_running() {
            managed.restarts_for_resize = false;
        }
        match &error {
            ResizeError::Infeasible(_) => managed.resize.retry.reset(),
            ResizeError::Deferred(_) | ResizeError::Failed(_) => managed.resize.retry.fail(now),
        }

        // Record an event, unless the previous attempt failed in the same way.
        let is_repeated_error = managed.resize.error.as_ref() == Some(&error);
        let (reason, message) = error.reason_and_message();
        let reason = format!("Resize{reason}");
        let message = message.to_owned();
        managed.resize.error = Some(error);
        if !is_repeated_error {
            self.record_event(EventType::Warning, reason, message, Some(index));
        }
    }

    /// Sets the resize conditions, and removes those that no longer apply.
    pub(super) fn set_resize_conditions(&self, conditions: &mut Vec<PodCondition>, now: Timestamp) {
        let mut pending = None;
        let mut failed = None;
        let mut in_progress = false;
        for managed in &self.containers {
            let resize = &managed.resize;
            let is_resizing =
                managed.restarts_for_resize || (managed.is_running() && resize.requested.is_some());
            if !is_resizing {
                continue;
            }

            // Each condition shows the error of the first container that has one.
            if resize.is_pending() {
                pending = pending.or(resize.error.as_ref());
            } else {
                in_progress = true;
                failed = failed.or(resize.error.as_ref());
            }
        }

        for (kind, is_true, error) in [
            (RESIZE_PENDING, pending.is_some(), pending),
            (IN_PROGRESS, in_progress && !self.is_stopped(), failed),
        ] {
            if !is_true {
                condition::remove(conditions, kind);
                continue;
            }
            let (reason, message) = error.map(ResizeError::reason_and_message).unzip();
            condition::set_last(
                conditions,
                self.new_condition(kind, true, reason, message),
                now,
            );
        }
    }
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
