//! Syncs a running pod: volumes, sandbox, images, then containers in order, and their restarts.

use std::time::Duration;

use client_core::event_correlator::EventType;
use cri::{ContainerId, ContainerState, ContainerStatus, Image, RuntimeError, SandboxStatus};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::LinuxContainerUser;

use super::container::{ContainerType, ImagePull, Instance, StartPhase, StopPhase};
use super::resize::Size;
use super::{
    CreateContainerError, HookError, ImagePullError, LifecycleHook, PodAction, PodEvent,
    PodStateMachine, PodWorkerState,
};
use crate::{backoff, pod, saturating_time};

/// How long `ErrImagePull` is shown before it changes to `ImagePullBackOff`.
const PULL_ERROR_DISPLAY_TIME: Duration = Duration::from_secs(2);
/// Time limit of a postStart hook.
const POST_START_TIMEOUT: Duration = Duration::from_secs(3600);
/// Exit code of a container whose process could not be started.
const START_ERROR_EXIT_CODE: i32 = 128;

impl PodStateMachine {
    /// Requests the next actions to reach the desired state of a running pod.
    pub(super) fn sync_running_pod(&mut self, now: Timestamp) {
        self.replace_lost_sandbox(now);

        if self.volumes_outdated && !self.mount.is_in_flight() {
            self.volumes_outdated = false;
            self.mount.repeat();
        }
        if self.mount.try_begin(&mut self.wake, now) {
            self.actions.push_back(PodAction::MountVolumes);
        }

        let sandbox = self.current_sandbox().map(|sandbox| sandbox.status.clone());
        if sandbox.is_none()
            && self.sandboxes.is_empty()
            && self.run_sandbox.try_begin(&mut self.wake, now)
        {
            self.actuated_total = self.desired_total.clone();
            self.actions.push_back(PodAction::RunSandbox {
                attempt: self.next_sandbox_attempt,
            });
        }

        if self.restarting_all && !self.stop_all_for_restart(now) {
            return;
        }

        // Init containers and sidecars start one after the other, and regular containers after
        // them.
        let initialized = self.is_initialized();
        let mut earlier_inits_done = true;
        for index in 0..self.containers.len() {
            match self.containers[index].role {
                ContainerType::Init if initialized => {}
                ContainerType::Init => {
                    let done = sandbox
                        .as_ref()
                        .is_some_and(|sandbox| self.containers[index].completed_in(&sandbox.id));
                    if earlier_inits_done && !done {
                        self.sync_container(index, sandbox.as_ref(), now);
                        earlier_inits_done = false;
                    }
                }
                ContainerType::Sidecar => {
                    if earlier_inits_done || initialized {
                        self.sync_container(index, sandbox.as_ref(), now);
                        earlier_inits_done &= self.containers[index].started;
                    }
                }
                ContainerType::App if earlier_inits_done || initialized => {
                    self.sync_container(index, sandbox.as_ref(), now)
                }
                ContainerType::App => {}
                ContainerType::Ephemeral => self.sync_container(index, sandbox.as_ref(), now),
            }
        }
    }

    /// Returns whether all init containers have completed and all sidecars have started in the
    /// current sandbox.
    pub(super) fn is_initialized(&self) -> bool {
        let Some(sandbox) = self.sandboxes.last().map(|sandbox| &sandbox.status.id) else {
            return false;
        };

        // Once a regular container has run, a sidecar that restarts does not undo the
        // initialization.
        let app_ran = self
            .containers
            .iter()
            .any(|managed| managed.role == ContainerType::App && managed.ran_in(sandbox));
        app_ran
            || self.containers.iter().all(|managed| match managed.role {
                ContainerType::Init => managed.completed_in(sandbox),
                ContainerType::Sidecar => managed.started,
                ContainerType::App | ContainerType::Ephemeral => true,
            })
    }

    /// Stops and replaces a sandbox that is no longer ready. Its containers have exited.
    fn replace_lost_sandbox(&mut self, now: Timestamp) {
        if self.current_sandbox().is_some() || self.sandboxes.is_empty() {
            return;
        }

        self.end_instances_without_sandbox(now);
        if self
            .sandboxes
            .iter()
            .all(|sandbox| sandbox.stopped.is_pending())
        {
            let message = "Pod sandbox changed, it will be killed and re-created.".to_owned();
            self.record_event(EventType::Normal, "SandboxChanged", message, None);
            self.notify_sandbox_lost();
        }

        self.stop_sandboxes(now);
        if self
            .sandboxes
            .iter()
            .all(|sandbox| sandbox.stopped.is_done())
        {
            // The runtime keeps the old sandbox, with the logs of its containers, until the pod is
            // deleted.
            self.replaced_sandboxes.append(&mut self.sandboxes);
        }
    }

    /// Requests the next step for one container: pull, create, start, or a check while it runs.
    fn sync_container(&mut self, index: usize, sandbox: Option<&SandboxStatus>, now: Timestamp) {
        let managed = &mut self.containers[index];
        if managed.start_phase != StartPhase::None {
            return;
        }

        match managed.state() {
            Some(ContainerState::Running { .. }) => {
                self.check_running_container(index, now);
                return;
            }
            Some(ContainerState::Created) => {
                let Some(id) = managed.id().cloned() else {
                    return;
                };
                managed.start_phase = StartPhase::Starting;
                let container = managed.name.to_string();
                self.actions
                    .push_back(PodAction::StartContainer { container, id });
                return;
            }
            Some(ContainerState::Exited { .. }) | None => {}
        }

        // Apply the restart policy and the crash loop backoff. Neither applies to a restart for a
        // resize, or to an init container that must run again in a new sandbox.
        let mut crashed_at = None;
        if let Some((exit_code, exited_at)) = managed.exited() {
            let in_old_sandbox = match (sandbox, &managed.current) {
                (Some(sandbox), Some(instance)) => instance.status.sandbox != sandbox.id,
                _ => false,
            };
            let reruns_init = managed.role == ContainerType::Init && in_old_sandbox;
            let follows_policy = !reruns_init && !managed.restarts_for_resize;
            if follows_policy && !managed.restarts_after_exit(&self.pod, exit_code) {
                return;
            }
            self.notify_restart(index, reruns_init);

            if follows_policy {
                let managed = &self.containers[index];
                crashed_at = Some(exited_at);
                if let Some(until) = managed.crash_backoff.backoff_until(exited_at, now) {
                    self.wake_at(until);
                    self.record_backoff_event(index);
                    return;
                }
            }
        }

        // The image comes first, so that it is pulled while the volumes and the sandbox are set up.
        let Some(image) = self.ensure_image(index, now) else {
            return;
        };
        if !self.volumes_were_mounted {
            return;
        }
        let Some(sandbox) = sandbox.cloned() else {
            return;
        };
        if !self.resize_before_restart(index, &sandbox.id, now) {
            return;
        }

        let managed = &mut self.containers[index];
        if !managed.create.try_begin(&mut self.wake, now) {
            return;
        }
        if let Some(crashed_at) = crashed_at {
            managed.crash_backoff.record_restart(crashed_at, now);
        }

        managed.start_phase = StartPhase::Creating;
        let resources = managed.resize.kept_size().map(Size::with_inherited_limits);
        managed.resize = managed
            .resize
            .after_creation(managed.requested_size(&self.pod, &self.desired_total));
        let container = managed.name.to_string();
        let attempt = managed.next_attempt;
        self.actions.push_back(PodAction::CreateContainer {
            container,
            attempt,
            sandbox,
            image,
            resources,
        });
    }

    /// Restarts or resizes a running container if its spec requires it.
    fn check_running_container(&mut self, index: usize, now: Timestamp) {
        let pod = self.pod.clone();
        let managed = &mut self.containers[index];
        let image = managed.spec(&pod).and_then(|spec| spec.image.as_deref());
        let current = managed
            .current
            .as_ref()
            .and_then(|instance| instance.status.labels.get(pod::LABEL_IMAGE));
        let image_changed =
            matches!((image, current), (Some(image), Some(current)) if image != current);
        if image_changed && !managed.restarting && !self.is_unconfirmed {
            let message = format!(
                "Container {} definition changed, will be restarted",
                managed.name
            );
            let reason = format!("image changed to {}", image.unwrap_or_default());
            self.notify_container_stop(index, reason);
            self.image_changed_at = Some(now);
            self.request_restart(index, pod::termination_grace_period(&pod), message, now);
        }

        if !self.containers[index].restarting && !self.is_unconfirmed {
            self.resize(index, now);
        }

        let managed = &self.containers[index];
        if managed.restarting
            && let Some(deadline) = managed.restart_deadline
        {
            self.stop_container(index, deadline, None, now);
        }
    }

    /// Marks a running container to be stopped within `grace`. After the exit, `sync_container`
    /// decides whether it starts again.
    pub(super) fn request_restart(
        &mut self,
        index: usize,
        grace: Duration,
        message: String,
        now: Timestamp,
    ) {
        let managed = &mut self.containers[index];
        managed.restarting = true;
        managed.restart_deadline = Some(saturating_time::saturating_add(now, grace));
        self.record_event(EventType::Normal, "Killing", message, Some(index));
    }

    /// Records the event `BackOff`, once for each exited instance.
    fn record_backoff_event(&mut self, index: usize) {
        let managed = &mut self.containers[index];
        if !managed.backoff_event_sent {
            managed.backoff_event_sent = true;
            let name = managed.name.clone();
            let message = format!(
                "Back-off restarting failed container {name} in pod {}",
                pod::full_name(&self.pod)
            );
            self.record_event(EventType::Warning, "BackOff", message, Some(index));
        }
    }

    /// Returns the image of a container if it is ready. Otherwise requests a pull, unless a pull is
    /// in flight or in backoff.
    fn ensure_image(&mut self, index: usize, now: Timestamp) -> Option<Image> {
        let managed = &mut self.containers[index];
        let name = managed.name.to_string();
        let image = managed
            .spec(&self.pod)
            .and_then(|spec| spec.image.clone())
            .unwrap_or_default();
        managed.set_image(&image);

        let mut backoff_message = None;
        match &mut managed.pull {
            ImagePull::Ready(image) => return Some(image.as_ref().clone()),
            ImagePull::Busy => return None,
            ImagePull::None => {}
            ImagePull::Failed {
                reason,
                image,
                message,
                shown_until,
                retry_at,
            } => {
                let is_in_backoff =
                    saturating_time::is_deadline_pending(*retry_at, now, backoff::LIMIT);
                // Once the error has been shown for a while, the status changes to the backoff.
                if *reason == "ErrImagePull"
                    && !saturating_time::is_deadline_pending(
                        *shown_until,
                        now,
                        PULL_ERROR_DISPLAY_TIME,
                    )
                {
                    *reason = "ImagePullBackOff";
                    *message =
                        format!("Back-off pulling image \"{image}\": ErrImagePull: {message}");
                    backoff_message = Some(format!("Back-off pulling image \"{image}\""));
                }

                let wake_at = if *reason == "ErrImagePull" {
                    *shown_until
                } else {
                    *retry_at
                };
                if is_in_backoff {
                    self.wake = saturating_time::earliest(self.wake, Some(wake_at));
                    if let Some(message) = backoff_message {
                        self.record_event(EventType::Normal, "BackOff", message, Some(index));
                        self.record_event(
                            EventType::Warning,
                            "Failed",
                            "Error: ImagePullBackOff".into(),
                            Some(index),
                        );
                    }
                    return None;
                }
            }
        }

        // The status keeps showing the last error during the new pull.
        managed.previous_pull_error = match std::mem::replace(&mut managed.pull, ImagePull::Busy) {
            ImagePull::Failed {
                reason, message, ..
            } => Some((reason, message)),
            _ => None,
        };
        managed.pull_image = image.into();
        self.actions
            .push_back(PodAction::PullImage { container: name });
        None
    }

    /// Handles an event about one container. Events about replaced instances are ignored.
    pub(super) fn container_event(&mut self, event: PodEvent, now: Timestamp) {
        let index = match &event {
            PodEvent::Pulling { container }
            | PodEvent::ImagePulled { container, .. }
            | PodEvent::Created { container, .. }
            | PodEvent::Started { container, .. } => self.find_container(container),
            PodEvent::UserResolved { id, .. }
            | PodEvent::HookFinished { id, .. }
            | PodEvent::Stopped { id, .. }
            | PodEvent::ProbeFinished { id, .. }
            | PodEvent::Resized { id, .. } => self.find_instance(id),
            _ => None,
        };
        let Some(index) = index else { return };

        match event {
            PodEvent::Pulling { .. } => {
                let spec = self.containers[index].spec(&self.pod);
                let image = spec
                    .and_then(|spec| spec.image.as_deref())
                    .unwrap_or_default();
                let message = format!("Pulling image \"{image}\"");
                self.record_event(EventType::Normal, "Pulling", message, Some(index));
            }
            PodEvent::ImagePulled { outcome, .. } => self.on_image_pulled(index, outcome, now),
            PodEvent::Created { outcome, .. } => self.container_created(index, outcome, now),
            PodEvent::Started { outcome, .. } => self.container_started(index, outcome, now),
            PodEvent::UserResolved { user, .. } => {
                self.containers[index].user = Some(LinuxContainerUser {
                    uid: user.uid.into(),
                    gid: user.gid.into(),
                    supplemental_groups: Some(user.groups.into_iter().map(i64::from).collect()),
                });
            }
            PodEvent::HookFinished { hook, outcome, .. } => {
                self.hook_finished(index, hook, outcome, now)
            }
            PodEvent::Stopped { outcome, .. } => self.container_stopped(index, outcome, now),
            PodEvent::ProbeFinished { kind, outcome, .. } => {
                self.probe_finished(index, kind, &outcome, now)
            }
            PodEvent::Resized { outcome, .. } => self.container_resized(index, outcome, now),
            _ => {}
        }
    }

    fn find_container(&self, container: &str) -> Option<usize> {
        self.containers
            .iter()
            .position(|managed| *managed.name == *container)
    }

    fn find_instance(&self, id: &ContainerId) -> Option<usize> {
        self.containers
            .iter()
            .position(|managed| managed.id() == Some(id))
    }

    fn on_image_pulled(
        &mut self,
        index: usize,
        outcome: Result<(Image, Option<Duration>), ImagePullError>,
        now: Timestamp,
    ) {
        let managed = &mut self.containers[index];
        let name = managed
            .spec(&self.pod)
            .and_then(|spec| spec.image.clone())
            .unwrap_or_default();
        managed.previous_pull_error = None;
        if *managed.pull_image != *name {
            // The image name in the spec has changed during the pull: the new image is pulled next.
            managed.pull = ImagePull::None;
            managed.pull_failures = 0;
            return;
        }

        let failure = match outcome {
            Ok((image, duration)) => {
                let message = pulled_message(&name, &image, duration);
                managed.pull = ImagePull::Ready(Box::new(image));
                managed.pull_failures = 0;
                self.record_event(EventType::Normal, "Pulled", message, Some(index));
                return;
            }
            Err(failure) => failure,
        };

        // The container now waits for the image, whatever failed before.
        managed.start_error = None;
        managed.pull_failures = managed.pull_failures.saturating_add(1);
        let retry_at =
            saturating_time::saturating_add(now, backoff::pull_delay(managed.pull_failures));
        let (reason, event, message) = failure.describe(&name);
        let name = if let ImagePullError::Volume { image, .. } = failure {
            image
        } else {
            name
        };
        managed.pull = ImagePull::Failed {
            reason,
            image: name.as_str().into(),
            message: message.clone(),
            shown_until: saturating_time::saturating_add(now, PULL_ERROR_DISPLAY_TIME),
            retry_at,
        };

        let event_message = if event == "Failed" {
            format!("Failed to pull image \"{name}\": {message}")
        } else {
            message
        };
        self.record_event(EventType::Warning, event, event_message, Some(index));
        self.record_event(
            EventType::Warning,
            "Failed",
            format!("Error: {reason}"),
            Some(index),
        );
    }

    fn container_created(
        &mut self,
        index: usize,
        outcome: Result<ContainerId, CreateContainerError>,
        now: Timestamp,
    ) {
        let managed = &mut self.containers[index];
        managed.start_phase = StartPhase::None;
        managed.create.complete(outcome.is_ok(), now);
        let id = match outcome {
            Ok(id) => id,
            Err(failure) => {
                let (reason, message) = match failure {
                    CreateContainerError::Config(message) => {
                        ("CreateContainerConfigError", message)
                    }
                    CreateContainerError::Runtime(message) => {
                        // The image may have been removed since the pull: look it up again.
                        managed.pull = ImagePull::None;
                        ("CreateContainerError", message)
                    }
                };
                managed.start_error = Some((reason, message.clone()));
                self.record_event(
                    EventType::Warning,
                    "Failed",
                    format!("Error: {message}"),
                    Some(index),
                );
                return;
            }
        };

        managed.create.reset();
        managed.start_error = None;
        let image = match std::mem::take(&mut managed.pull) {
            ImagePull::Ready(image) => Some(*image),
            _ => None,
        };
        let Some(sandbox) = self
            .sandboxes
            .last()
            .or(self.replaced_sandboxes.last())
            .map(|sandbox| sandbox.status.id.clone())
        else {
            return;
        };

        // Label the instance with the image that was pulled. If the spec names another image by
        // now, `check_running_container` sees the difference and restarts the container.
        let image_name = String::from(std::mem::take(&mut managed.pull_image));
        let status = ContainerStatus {
            id: id.clone(),
            sandbox,
            name: managed.name.to_string(),
            attempt: managed.next_attempt,
            image: image_name.clone(),
            image_id: image
                .map(|image| image.digests.into_iter().next().unwrap_or(image.id))
                .unwrap_or_default(),
            state: ContainerState::Created,
            log_path: std::path::PathBuf::new(),
            labels: [(pod::LABEL_IMAGE.to_owned(), image_name)].into(),
        };
        let dropped = managed.set_current_instance(Instance { status, since: now });
        if let Some(dropped) = dropped {
            self.actions.push_back(PodAction::RemoveContainer {
                id: dropped.status.id,
            });
        }
        self.record_event(
            EventType::Normal,
            "Created",
            "Container created".into(),
            Some(index),
        );

        if self.state == PodWorkerState::Syncing {
            let managed = &mut self.containers[index];
            managed.start_phase = StartPhase::Starting;
            let container = managed.name.to_string();
            self.actions
                .push_back(PodAction::StartContainer { container, id });
        }
    }

    fn container_started(
        &mut self,
        index: usize,
        outcome: Result<(), RuntimeError>,
        now: Timestamp,
    ) {
        let pod = self.pod.clone();
        let managed = &mut self.containers[index];
        managed.start_phase = StartPhase::None;
        let Some(instance) = &mut managed.current else {
            return;
        };

        // A relist can report the exit of a short-lived process before the result of its start
        // arrives.
        let has_exited = matches!(instance.status.state, ContainerState::Exited { .. });
        if let Err(error) = outcome {
            let message = error.to_string();
            if !has_exited {
                instance.status.state = ContainerState::Exited {
                    started_at: None,
                    finished_at: now,
                    exit_code: START_ERROR_EXIT_CODE,
                    oom_killed: false,
                    reason: "StartError".into(),
                    message: message.clone(),
                };
                managed.reset_phases();
            }
            managed.start_error = Some(("RunContainerError", message.clone()));
            self.record_event(
                EventType::Warning,
                "Failed",
                format!("Error: {message}"),
                Some(index),
            );
            return;
        }

        managed.start_error = None;
        let mut hook = None;
        if !has_exited {
            let started_at = match &instance.status.state {
                ContainerState::Running { started_at } => *started_at,
                _ => now,
            };
            instance.status.state = ContainerState::Running { started_at };
            let id = instance.status.id.clone();
            let post_start = managed
                .spec(&pod)
                .and_then(|spec| spec.lifecycle.as_ref()?.post_start.as_ref());
            if post_start.is_some() {
                managed.start_phase = StartPhase::PostStart;
                hook = Some(PodAction::RunHook {
                    container: managed.name.to_string(),
                    id,
                    hook: LifecycleHook::PostStart,
                    timeout: POST_START_TIMEOUT,
                });
            }
            managed.begin_probes(&pod, started_at);
        }

        self.record_event(
            EventType::Normal,
            "Started",
            "Container started".into(),
            Some(index),
        );
        if let Some(hook) = hook {
            self.actions.push_back(hook);
        }
    }

    fn hook_finished(
        &mut self,
        index: usize,
        hook: LifecycleHook,
        outcome: Result<(), HookError>,
        now: Timestamp,
    ) {
        let grace = pod::termination_grace_period(&self.pod);
        let managed = &mut self.containers[index];
        match hook {
            LifecycleHook::PreStop => {
                if managed.stop_phase == StopPhase::Hook {
                    managed.stop_phase = StopPhase::Ready;
                }
                if let Err(error) = outcome {
                    let message = format!("PreStopHook failed: {error}");
                    self.record_event(
                        EventType::Warning,
                        "FailedPreStopHook",
                        message,
                        Some(index),
                    );
                }
            }
            LifecycleHook::PostStart => {
                if managed.start_phase == StartPhase::PostStart {
                    managed.start_phase = StartPhase::None;
                }
                managed.update_readiness();
                let Err(error) = outcome else { return };
                if !managed.is_running() {
                    return;
                }

                let name = managed.name.clone();
                let message = format!("PostStartHook failed: {error}");
                self.record_event(
                    EventType::Warning,
                    "FailedPostStartHook",
                    message,
                    Some(index),
                );
                if !self.containers[index].restarting {
                    self.notify_container_stop(index, format!("postStart hook failed: {error}"));
                    self.request_restart(
                        index,
                        grace,
                        format!("FailedPostStartHook: container {name}"),
                        now,
                    );
                }
            }
        }
    }
}

/// Returns the message of the event `Pulled`. `pull_duration` is `None` if the image was already on
/// the node.
fn pulled_message(name: &str, image: &Image, pull_duration: Option<Duration>) -> String {
    let Some(duration) = pull_duration else {
        return format!(
            "Container image \"{name}\" already present on machine and can be accessed by the pod"
        );
    };

    let whole_millis = Duration::new(duration.as_secs(), duration.subsec_millis() * 1_000_000);
    let duration = formats::units::format_duration(whole_millis);
    let size = image.size_bytes;
    format!(
        "Successfully pulled image \"{name}\" in {duration} ({duration} including waiting). \
         Image size: {size} bytes."
    )
}
