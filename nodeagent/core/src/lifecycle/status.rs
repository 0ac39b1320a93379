//! Computes the pod's status (phase, conditions, readiness gates, container states) and sends it to the API.

use std::time::Duration;

use api_typed::condition::{self, Condition as _, HasConditions as _};
use api_typed::object::Object as _;
use api_typed::time::to_api_time;
use cri::ContainerState;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    ContainerState as ApiState, ContainerStateRunning, ContainerStateTerminated,
    ContainerStateWaiting, ContainerStatus as ApiStatus, ContainerUser, HostIP, PodCondition,
    PodIP, PodStatus,
};

use super::container::{ContainerType, ImagePull, Instance, ManagedContainer};
use super::{
    PodAction, PodStateMachine, PodWorkerState, StatusPatchError, restart_all, status_patch,
};
use crate::{pod, qos, saturating_time};

/// Delay of the status after a change of an image. The kubelet replaces the container within one sync and reports the
/// result after its next relist, so clients expect that a quick replacement leaves the pod ready.
const IMAGE_CHANGE_DELAY: Duration = Duration::from_secs(1);

impl PodStateMachine {
    /// Sends the status if it differs from the one in the API.
    pub(super) fn sync_status(&mut self, now: Timestamp) {
        if self.removed_from_api
            || self.is_unconfirmed
            || matches!(
                self.state,
                PodWorkerState::Restoring | PodWorkerState::Removed
            )
            || self.suspended && !self.is_deleted()
            || self.patch.is_in_flight()
        {
            return;
        }
        if self.had_finished && self.state == PodWorkerState::Terminated {
            self.reported = true;
            return;
        }
        let status = self.status(now);
        let reported = self.reported_status();
        let Some(body) = status_patch(self.pod.uid(), reported, &status) else {
            self.reported = true;
            return;
        };
        self.reported = false;
        let delayed_until = self
            .image_changed_at
            .map(|at| saturating_time::saturating_add(at, IMAGE_CHANGE_DELAY));
        if delayed_until
            .is_some_and(|at| saturating_time::is_plausible_deadline(at, now, IMAGE_CHANGE_DELAY))
        {
            self.wake = saturating_time::earliest(self.wake, delayed_until);
        } else if self.patch.try_begin(&mut self.wake, now) {
            self.sent = Some(Box::new(status));
            self.actions.push_back(PodAction::PatchStatus(body));
        }
    }

    pub(super) fn status_patched(
        &mut self,
        outcome: Result<u64, StatusPatchError>,
        now: Timestamp,
    ) {
        match outcome {
            Ok(revision) => {
                self.patch.reset();
                let seen = self.pod.revision().is_some_and(|seen| seen >= revision);
                self.acknowledged = self
                    .sent
                    .take()
                    .filter(|_| !seen)
                    .map(|status| (revision, status));
            }
            Err(StatusPatchError::Gone) => self.removed_from_api = true,
            Err(StatusPatchError::Transient) => self.patch.complete(false, now),
        }
    }

    /// Returns the status that the API has.
    pub(super) fn reported_status(&self) -> &PodStatus {
        self.acknowledged
            .as_ref()
            .map_or_else(|| pod::status(&self.pod), |(_, status)| &**status)
    }

    /// Returns the current status.
    pub fn status(&self, now: Timestamp) -> PodStatus {
        let old = self.reported_status();
        let mut status = PodStatus {
            conditions: old.conditions.clone(),
            host_ip: self.settings.host_ips.first().map(ToString::to_string),
            host_ips: Some(
                self.settings
                    .host_ips
                    .iter()
                    .map(|ip| HostIP { ip: ip.to_string() })
                    .collect(),
            ),
            observed_generation: self.pod.metadata.generation,
            qos_class: Some(
                old.qos_class
                    .clone()
                    .unwrap_or_else(|| qos::qos_class(&self.pod).as_str().into()),
            ),
            start_time: Some(to_api_time(self.started_at)),
            ..PodStatus::default()
        };
        if let Some(failure) = &self.failure {
            status.reason = Some(failure.reason.clone());
            status.message = Some(failure.message.clone());
            if failure.kind == super::FailureKind::Rejected {
                status.phase = Some(
                    self.terminal_phase
                        .as_ref()
                        .map_or("Failed", |it| &it.phase)
                        .into(),
                );
                return status;
            }
        } else if let Some(terminal) = &self.terminal_phase {
            status.reason.clone_from(&terminal.reason);
            status.message.clone_from(&terminal.message);
        }
        self.set_addresses(&mut status);
        status
            .allocated_resources
            .clone_from(&self.actuated_total.requests);
        status.resources = Some(self.actuated_total.as_ref().clone());
        let statuses = |roles: &[ContainerType]| -> Vec<ApiStatus> {
            let containers = self.containers.iter().filter(|it| roles.contains(&it.role));
            containers
                .map(|it| self.container_status(it, now))
                .collect()
        };
        let non_empty = |list: Vec<ApiStatus>| (!list.is_empty()).then_some(list);
        status.init_container_statuses =
            non_empty(statuses(&[ContainerType::Init, ContainerType::Sidecar]));
        status.container_statuses = Some(statuses(&[ContainerType::App]));
        status.ephemeral_container_statuses = non_empty(statuses(&[ContainerType::Ephemeral]));
        let phase = self.phase();
        status.phase = Some(self.phase_to_report(phase, old.phase.as_deref()).to_owned());
        self.set_conditions(&mut status, phase, now);
        self.set_restart_all_condition(status.conditions.get_or_insert_default(), phase, now);
        status
    }

    fn set_addresses(&self, status: &mut PodStatus) {
        let ips: Vec<_> = if pod::host_network(&self.pod) {
            self.settings.host_ips.clone()
        } else if let Some(sandbox) = self.sandboxes.last().filter(|it| it.status.ready) {
            sandbox.status.ips.clone()
        } else if self.state == PodWorkerState::Syncing {
            Vec::new()
        } else {
            // A finished pod keeps its IPs.
            self.reported_status()
                .pod_ips
                .iter()
                .flatten()
                .filter_map(|it| it.ip.parse().ok())
                .collect()
        };
        if !ips.is_empty() {
            status.pod_ip = ips.first().map(ToString::to_string);
            status.pod_ips = Some(ips.iter().map(|ip| PodIP { ip: ip.to_string() }).collect());
        }
    }

    /// Returns `status.phase`. A pod never leaves a terminal phase, whoever has set it (`generateAPIPodStatus` in the
    /// kubelet).
    fn phase(&self) -> &str {
        if let Some(terminal) = &self.terminal_phase {
            return &terminal.phase;
        }
        if self.is_stopped() {
            let failed = self.failure.is_some()
                || self.containers.iter().any(|managed| match managed.role {
                    ContainerType::Sidecar | ContainerType::Ephemeral => false,
                    ContainerType::App => managed.exited().is_none_or(|(code, _)| code != 0),
                    ContainerType::Init => managed.exited().is_some_and(|(code, _)| code != 0),
                });
            return if failed { "Failed" } else { "Succeeded" };
        }
        let of_type = |role: ContainerType| {
            self.containers
                .iter()
                .filter(move |managed| managed.role == role)
        };
        let never_started = |managed: &ManagedContainer| {
            !matches!(
                managed.state(),
                Some(ContainerState::Running { .. } | ContainerState::Exited { .. })
            ) && managed.previous.is_none()
        };
        if of_type(ContainerType::App).any(never_started) {
            return "Pending";
        }
        let initializing = !self.is_initialized()
            && of_type(ContainerType::App).all(|managed| !managed.is_running());
        if initializing
            && of_type(ContainerType::Init).next().is_some()
            && self.state == PodWorkerState::Syncing
        {
            return "Pending";
        }
        "Running"
    }

    fn set_conditions(&self, status: &mut PodStatus, phase: &str, now: Timestamp) {
        let generation = self.pod.metadata.generation;
        let finished = matches!(phase, "Succeeded" | "Failed");
        let sandbox = self.current_sandbox().is_some() && !self.is_stopped();
        let succeeded = phase == "Succeeded";
        // A pod that failed during initialization keeps `Initialized: False`, because users look there for the reason.
        let app_ran = || {
            let mut apps = self
                .containers
                .iter()
                .filter(|managed| managed.role == ContainerType::App);
            apps.any(|managed| {
                managed.is_running() || managed.exited().is_some() || managed.previous.is_some()
            })
        };
        let has_no_init = || self.containers.iter().all(|managed| !managed.is_init());
        let initialized =
            succeeded || self.is_initialized() || finished && (has_no_init() || app_ran());
        let list = status.conditions.get_or_insert_default();
        let mut set = |kind: &str, ok: bool, reason: Option<&str>, message: Option<String>| {
            let reason = reason.filter(|_| !ok || succeeded);
            let message = message.as_deref().filter(|_| !ok);
            condition::set(list, self.new_condition(kind, ok, reason, message), now);
        };
        set("PodReadyToStartContainers", sandbox, None, None);
        let uninitialized =
            self.names_of(|managed| managed.is_init() && !self.is_init_done(managed));
        let detail = format!("containers with incomplete status: [{uninitialized}]");
        let reason = if succeeded {
            "PodCompleted"
        } else {
            "ContainersNotInitialized"
        };
        set("Initialized", initialized, Some(reason), Some(detail));

        let unready = self.names_of(|managed| managed.affects_readiness() && !managed.ready);
        let containers_ready = unready.is_empty() && !finished;
        let reason = match phase {
            "Succeeded" => "PodCompleted",
            "Failed" => "PodFailed",
            _ => "ContainersNotReady",
        };
        let detail = (!finished).then(|| format!("containers with unready status: [{unready}]"));
        let (readiness_gates, gates_message) = self.readiness_gates();
        let ready = containers_ready && readiness_gates;
        if containers_ready && !readiness_gates {
            set(
                "Ready",
                false,
                Some("ReadinessGatesNotReady"),
                gates_message,
            );
        } else {
            set("Ready", ready, Some(reason), detail.clone());
        }
        set("ContainersReady", containers_ready, Some(reason), detail);
        // After the clock was set back, `minReadySeconds` would count from a time in the future.
        let is_future = |it: &&PodCondition| {
            it.is_true() && it.transition_time().is_some_and(|time| time > now)
        };
        if let Some(ready) = condition::find(list, "Ready").filter(is_future).cloned() {
            condition::insert(list, ready.changed_at(now));
        }
        self.resize_conditions(list, now);
        if condition::find(list, "DisruptionTarget").is_none() {
            list.extend(self.disruption_target(now));
        }
        if let Some(scheduled) = list.iter_mut().find(|it| it.type_ == "PodScheduled") {
            // The scheduler is done with a bound pod, so the node keeps this condition current.
            scheduled.observed_generation = generation.or(scheduled.observed_generation);
        } else {
            list.push(
                self.new_condition("PodScheduled", true, None, None)
                    .changed_at(now),
            );
        }
    }

    /// Returns a condition for the current generation of the pod, without a transition time.
    pub(super) fn new_condition(
        &self,
        kind: &str,
        is_true: bool,
        reason: Option<&str>,
        message: Option<&str>,
    ) -> PodCondition {
        PodCondition {
            message: message.map(str::to_owned),
            observed_generation: self.pod.metadata.generation,
            reason: reason.map(str::to_owned),
            status: if is_true { "True" } else { "False" }.to_owned(),
            type_: kind.to_owned(),
            ..PodCondition::default()
        }
    }

    fn names_of(&self, matches: impl Fn(&ManagedContainer) -> bool) -> String {
        let names: Vec<_> = self
            .containers
            .iter()
            .filter(|managed| matches(managed))
            .map(|managed| &*managed.name)
            .collect();
        names.join(" ")
    }

    fn is_init_done(&self, managed: &ManagedContainer) -> bool {
        match managed.role {
            ContainerType::Sidecar => managed.started,
            _ => !managed.superseded && managed.exited().is_some_and(|(code, _)| code == 0),
        }
    }

    pub(super) fn readiness_gates(&self) -> (bool, Option<String>) {
        let mut missing = Vec::new();
        for gate in pod::spec(&self.pod).readiness_gates.iter().flatten() {
            match self.pod.condition(&gate.condition_type) {
                Some(it) if it.is_true() => {}
                Some(it) => missing.push(format!(
                    "the status of pod readiness gate \"{}\" is not \"True\", but {}",
                    gate.condition_type, it.status
                )),
                None => missing.push(format!(
                    "corresponding condition of pod readiness gate \"{}\" does not exist.",
                    gate.condition_type
                )),
            }
        }
        (
            missing.is_empty(),
            (!missing.is_empty()).then(|| missing.join(", ")),
        )
    }

    fn container_status(&self, managed: &ManagedContainer, now: Timestamp) -> ApiStatus {
        let spec_image = managed
            .spec(&self.pod)
            .and_then(|it| it.image.clone())
            .unwrap_or_default();
        let current = managed.current.as_ref();
        let status = current.map(|it| &it.status);
        let (state, last_state) = self.container_states(managed, now);
        // The user is reported together with the start, which saves a write.
        let user = managed.user.clone().filter(|_| state.waiting.is_none());
        let resources = managed.resize.actuated.as_ref().map(|size| &size.container);
        ApiStatus {
            container_id: current.and_then(container_id),
            image: status
                .map(|it| it.image.clone())
                .filter(|image| !image.is_empty())
                .unwrap_or(spec_image),
            image_id: status.map(|it| it.image_id.clone()).unwrap_or_default(),
            allocated_resources: resources.and_then(|it| it.requests.clone()),
            resources: resources.cloned(),
            last_state: Some(last_state),
            name: managed.name.to_string(),
            ready: match managed.role {
                ContainerType::Init => self.is_init_done(managed),
                ContainerType::Ephemeral => false,
                ContainerType::App | ContainerType::Sidecar => managed.ready,
            },
            restart_count: status.map_or(0, |it| i32::try_from(it.attempt).unwrap_or(i32::MAX)),
            started: (managed.role != ContainerType::Ephemeral).then_some(managed.started),
            state: Some(state),
            user: user.map(|user| ContainerUser { linux: Some(user) }),
            ..ApiStatus::default()
        }
    }

    /// Returns `state` and `lastState`.
    fn container_states(&self, managed: &ManagedContainer, now: Timestamp) -> (ApiState, ApiState) {
        let previous = || {
            managed
                .previous
                .as_ref()
                .map(terminated_state)
                .unwrap_or_default()
        };
        let Some(current) = &managed.current else {
            return (self.waiting_reason(managed), previous());
        };
        match &current.status.state {
            ContainerState::Running { started_at } => {
                let running = ContainerStateRunning {
                    started_at: Some(to_api_time(*started_at)),
                };
                (
                    ApiState {
                        running: Some(running),
                        ..ApiState::default()
                    },
                    previous(),
                )
            }
            ContainerState::Created => (self.waiting_reason(managed), previous()),
            ContainerState::Exited {
                exit_code,
                finished_at,
                ..
            } => {
                let exited_at = managed.shifted_exit.unwrap_or(*finished_at);
                let will_restart = self.state == PodWorkerState::Syncing
                    && managed.restarts(&self.pod, *exit_code);
                let in_backoff = will_restart
                    && !managed.restarts_for_resize
                    && managed
                        .crash_backoff
                        .backoff_until(exited_at, now)
                        .is_some();
                if in_backoff {
                    let message = format!(
                        "back-off {} restarting failed container={} pod={}",
                        formats::units::format_duration(managed.crash_backoff.delay()),
                        managed.name,
                        pod::full_name(&self.pod)
                    );
                    (
                        waiting_state("CrashLoopBackOff", message),
                        terminated_state(current),
                    )
                } else if will_restart
                    && (managed.restarts_for_resize
                        || managed.start_error.is_some()
                        || matches!(managed.pull, ImagePull::Failed { .. }))
                {
                    (self.waiting_reason(managed), terminated_state(current))
                } else if will_restart && managed.superseded {
                    let (reason, message) = restart_all::WAITING;
                    (
                        waiting_state(reason, message.to_owned()),
                        terminated_state(current),
                    )
                } else {
                    (terminated_state(current), previous())
                }
            }
        }
    }

    fn waiting_reason(&self, managed: &ManagedContainer) -> ApiState {
        if let Some((reason, message)) = &managed.start_error {
            return waiting_state(reason, message.clone());
        }
        if let ImagePull::Failed {
            reason, message, ..
        } = &managed.pull
        {
            return waiting_state(reason, message.clone());
        }
        if let Some((reason, message)) = &managed.previous_pull_error {
            return waiting_state(reason, message.clone());
        }
        let has_init = self.containers.iter().any(ManagedContainer::is_init);
        waiting_state(
            if has_init {
                "PodInitializing"
            } else {
                "ContainerCreating"
            },
            String::new(),
        )
    }

    /// Returns why a container that was never created has no log. The text starts like that of the kubelet
    /// (`validateContainerLogStatus`), and continues with the cause.
    pub fn missing_log_reason(&self, container: &str) -> String {
        let subject = format!("container {container:?} in pod {:?}", self.pod.name());
        if let Some(failure) = &self.failure {
            return format!("{subject} is not available: {}", failure.message);
        }
        let Some(managed) = self.containers.iter().find(|it| *it.name == *container) else {
            return format!("{subject} is not available");
        };
        let waiting = self.waiting_reason(managed).waiting.unwrap_or_default();
        let reason = match waiting.reason.as_deref().unwrap_or_default() {
            "ErrImagePull" => format!(
                "image can't be pulled: failed to pull image {:?}",
                managed.pull_image
            ),
            "ImagePullBackOff" => "trying and failing to pull image".to_owned(),
            other => other.to_owned(),
        };
        let is_set_up = self.has_volumes && !self.sandboxes.is_empty();
        match waiting
            .message
            .as_deref()
            .or(self.set_up_error.as_deref().filter(|_| !is_set_up))
        {
            Some(cause) => format!("{subject} is waiting to start: {reason}: {cause}"),
            None => format!("{subject} is waiting to start: {reason}"),
        }
    }
}

pub(super) fn container_id(instance: &Instance) -> Option<String> {
    let id = &instance.status.id.0;
    (!id.is_empty()).then(|| format!("orlop://{id}"))
}

fn waiting_state(reason: &str, message: String) -> ApiState {
    let message = (!message.is_empty()).then_some(message);
    ApiState {
        waiting: Some(ContainerStateWaiting {
            message,
            reason: Some(reason.to_owned()),
        }),
        ..ApiState::default()
    }
}

fn terminated_state(instance: &Instance) -> ApiState {
    let ContainerState::Exited {
        started_at,
        finished_at,
        exit_code,
        oom_killed,
        reason,
        message,
    } = &instance.status.state
    else {
        return ApiState::default();
    };
    let reason = match reason.as_str() {
        _ if *oom_killed => "OOMKilled",
        "" if *exit_code == 0 => "Completed",
        "" => "Error",
        reason => reason,
    };
    ApiState {
        terminated: Some(ContainerStateTerminated {
            container_id: container_id(instance),
            exit_code: *exit_code,
            finished_at: Some(to_api_time(*finished_at)),
            message: (!message.is_empty()).then(|| message.clone()),
            reason: Some(reason.to_owned()),
            signal: None,
            // Clients compute durations from it, also for a container that never ran.
            started_at: Some(to_api_time(started_at.unwrap_or(*finished_at))),
        }),
        ..ApiState::default()
    }
}
