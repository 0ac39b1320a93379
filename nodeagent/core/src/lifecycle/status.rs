//! Computes the pod's status (phase, conditions, readiness gates, container states) and sends it to
//! the API.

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

/// Delay of the status after a change of an image. The kubelet replaces the container within one
/// sync and reports the result after its next relist, so clients expect that a quick replacement
/// leaves the pod ready.
const IMAGE_CHANGE_DELAY: Duration = Duration::from_secs(1);
/// Minimum time between two patches that restore the condition `Ready`. This is a rate limit: the
/// node lifecycle controller clears the condition again for as long as the node is not ready.
const RESTORE_READY_INTERVAL: Duration = Duration::from_secs(3);

/// Returns whether `status` restores a condition `Ready` that another client has cleared. The agent
/// itself always gives a reason.
fn restores_readiness(reported: &PodStatus, status: &PodStatus) -> bool {
    fn ready(status: &PodStatus) -> Option<&PodCondition> {
        let mut conditions = status.conditions.iter().flatten();
        conditions.find(|condition| condition.type_ == "Ready")
    }

    match (ready(reported), ready(status)) {
        (Some(before), Some(after)) => {
            !before.is_true() && before.reason.is_none() && after.is_true()
        }
        _ => false,
    }
}

impl PodStateMachine {
    /// Returns whether the agent is in a position to write the pod's status.
    fn may_report_status(&self) -> bool {
        let is_gone = self.removed_from_api || self.state == PodWorkerState::Removed;
        // The API has not confirmed the pod yet, or the runtime has not listed its containers.
        let is_unknown = self.is_unconfirmed || self.state == PodWorkerState::Restoring;
        // The pods of a stopped local cluster keep their status, so that they run again later.
        let is_frozen = self.suspended && !self.is_deleted();

        !is_gone && !is_unknown && !is_frozen
    }

    /// Sends the status if it differs from the one in the API.
    pub(super) fn sync_status(&mut self, now: Timestamp) {
        if !self.may_report_status() || self.patch.is_in_flight() {
            return;
        }

        // The API already has the final status of such a pod, which must stay as it is.
        if self.finished_before_agent_start && self.state == PodWorkerState::Terminated {
            self.is_status_current = true;
            return;
        }

        let status = self.status(now);
        let reported = self.reported_status();
        let Some(body) = status_patch(self.pod.uid(), reported, &status) else {
            self.is_status_current = true;
            return;
        };
        self.is_status_current = false;

        if let Some(changed_at) = self.image_changed_at {
            let delayed_until = saturating_time::saturating_add(changed_at, IMAGE_CHANGE_DELAY);
            if saturating_time::is_deadline_pending(delayed_until, now, IMAGE_CHANGE_DELAY) {
                self.wake_at(delayed_until);
                return;
            }
        }

        let is_restoring = restores_readiness(self.reported_status(), &status);
        if is_restoring && let Some(restored_at) = self.ready_restored_at {
            let delayed_until =
                saturating_time::saturating_add(restored_at, RESTORE_READY_INTERVAL);
            if saturating_time::is_deadline_pending(delayed_until, now, RESTORE_READY_INTERVAL) {
                self.wake_at(delayed_until);
                return;
            }
        }

        if self.patch.try_begin(&mut self.wake, now) {
            if is_restoring {
                self.ready_restored_at = Some(now);
            }
            self.status_in_flight = Some(Box::new(status));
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

                // Until the watch delivers this revision, patches are computed against the sent
                // status.
                let is_in_cache = self.pod.revision().is_some_and(|cached| cached >= revision);
                self.acknowledged = match self.status_in_flight.take() {
                    Some(status) if !is_in_cache => Some((revision, status)),
                    _ => None,
                };
            }
            Err(StatusPatchError::Gone) => self.removed_from_api = true,
            Err(StatusPatchError::Transient) => self.patch.fail(now),
        }
    }

    /// Returns the status that the API has.
    pub(super) fn reported_status(&self) -> &PodStatus {
        match &self.acknowledged {
            Some((_, status)) => status,
            None => pod::status(&self.pod),
        }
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
                // A rejected pod never ran, so it has no addresses or containers to report.
                status.phase = match &self.terminal_phase {
                    Some(terminal) => Some(terminal.phase.clone()),
                    None => Some("Failed".into()),
                };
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

        for managed in &self.containers {
            let statuses = match managed.role {
                ContainerType::Init | ContainerType::Sidecar => &mut status.init_container_statuses,
                ContainerType::App => &mut status.container_statuses,
                ContainerType::Ephemeral => &mut status.ephemeral_container_statuses,
            };
            statuses
                .get_or_insert_default()
                .push(self.container_status(managed, now));
        }
        // Unlike the other two lists, this list is present even if it is empty.
        status.container_statuses.get_or_insert_default();

        // The reported phase lags behind the actual phase while the pod still holds devices.
        let phase = self.actual_phase();
        status.phase = Some(self.phase_to_report(phase, old.phase.as_deref()).to_owned());
        self.set_conditions(&mut status, phase, now);
        self.set_restart_all_condition(status.conditions.get_or_insert_default(), phase, now);
        status
    }

    fn set_addresses(&self, status: &mut PodStatus) {
        let ips: Vec<_> = if pod::host_network(&self.pod) {
            self.settings.host_ips.clone()
        } else if let Some(sandbox) = self.sandboxes.last().filter(|sandbox| sandbox.status.ready) {
            sandbox.status.ips.clone()
        } else if self.state == PodWorkerState::Syncing {
            Vec::new()
        } else {
            // A finished pod keeps its IPs.
            self.reported_status()
                .pod_ips
                .iter()
                .flatten()
                .filter_map(|pod_ip| pod_ip.ip.parse().ok())
                .collect()
        };

        if !ips.is_empty() {
            status.pod_ip = ips.first().map(ToString::to_string);
            status.pod_ips = Some(ips.iter().map(|ip| PodIP { ip: ip.to_string() }).collect());
        }
    }

    /// Returns the phase that the pod has reached. A pod never leaves a terminal phase, whoever has
    /// set it (`generateAPIPodStatus` in the kubelet).
    fn actual_phase(&self) -> &str {
        if let Some(terminal) = &self.terminal_phase {
            return &terminal.phase;
        }

        if self.is_stopped() {
            let failed = self.failure.is_some()
                || self.containers.iter().any(|managed| match managed.role {
                    ContainerType::Sidecar | ContainerType::Ephemeral => false,
                    ContainerType::App => !managed.has_succeeded(),
                    ContainerType::Init => managed.has_failed(),
                });
            return if failed { "Failed" } else { "Succeeded" };
        }

        let app_containers = || self.containers_with_role(ContainerType::App);
        if !app_containers().all(ManagedContainer::has_ever_started) {
            return "Pending";
        }

        // The pod is pending again while its init containers are rerun, as in a new sandbox.
        let has_init_containers = self
            .containers_with_role(ContainerType::Init)
            .next()
            .is_some();
        let is_initializing =
            !self.is_initialized() && !app_containers().any(ManagedContainer::is_running);
        if has_init_containers && is_initializing && self.state == PodWorkerState::Syncing {
            return "Pending";
        }
        "Running"
    }

    fn initialized_condition(&self, phase: &str) -> PodCondition {
        if phase == "Succeeded" {
            return self.new_condition("Initialized", true, Some("PodCompleted"), None);
        }

        // A pod that failed during initialization keeps `Initialized: False`, because users look
        // there for the reason.
        let has_init = self.containers.iter().any(ManagedContainer::is_init);
        let app_ran = self
            .containers_with_role(ContainerType::App)
            .any(ManagedContainer::has_ever_started);
        let failed_after_init = phase == "Failed" && (!has_init || app_ran);
        if self.is_initialized() || failed_after_init {
            return self.new_condition("Initialized", true, None, None);
        }

        let incomplete =
            self.container_names(|managed| managed.is_init() && !self.is_init_done(managed));
        let message = format!("containers with incomplete status: [{incomplete}]");
        self.new_condition(
            "Initialized",
            false,
            Some("ContainersNotInitialized"),
            Some(&message),
        )
    }

    fn containers_ready_condition(&self, phase: &str) -> PodCondition {
        const KIND: &str = "ContainersReady";

        let unready = self.container_names(|managed| managed.affects_readiness() && !managed.ready);
        match phase {
            "Succeeded" => self.new_condition(KIND, false, Some("PodCompleted"), None),
            "Failed" => self.new_condition(KIND, false, Some("PodFailed"), None),
            _ if unready.is_empty() => self.new_condition(KIND, true, None, None),
            _ => {
                let message = format!("containers with unready status: [{unready}]");
                self.new_condition(KIND, false, Some("ContainersNotReady"), Some(&message))
            }
        }
    }

    /// Returns the condition `Ready`, which equals `ContainersReady` unless a readiness gate is
    /// unmet.
    fn ready_condition(&self, containers_ready: &PodCondition) -> PodCondition {
        // The node lifecycle controller marks the pods of a node that shuts down as not ready. If
        // the agent restored the condition, both would write it in a loop until the pod has ended.
        if self.kill_deadline.is_some() && containers_ready.is_true() {
            for reported in self.reported_status().conditions.iter().flatten() {
                if reported.type_ == "Ready" && reported.status == "False" {
                    return reported.clone();
                }
            }
        }

        let unmet_gates = self.unmet_readiness_gates();
        if containers_ready.is_true() && !unmet_gates.is_empty() {
            let message = unmet_gates.join(", ");
            return self.new_condition(
                "Ready",
                false,
                Some("ReadinessGatesNotReady"),
                Some(&message),
            );
        }

        PodCondition {
            type_: "Ready".to_owned(),
            ..containers_ready.clone()
        }
    }

    fn set_conditions(&self, status: &mut PodStatus, phase: &str, now: Timestamp) {
        let conditions = status.conditions.get_or_insert_default();

        let has_sandbox = self.current_sandbox().is_some() && !self.is_stopped();
        let ready_to_start =
            self.new_condition("PodReadyToStartContainers", has_sandbox, None, None);
        let containers_ready = self.containers_ready_condition(phase);
        condition::set(conditions, ready_to_start, now);
        condition::set(conditions, self.initialized_condition(phase), now);
        condition::set(conditions, self.ready_condition(&containers_ready), now);
        condition::set(conditions, containers_ready, now);

        // After the clock was set back, `minReadySeconds` would count from a time in the future.
        // `set` keeps the transition time of an unchanged condition, so `insert` must overwrite it.
        if let Some(ready) = condition::find(conditions, "Ready")
            && ready.is_true()
            && ready.transition_time().is_some_and(|time| time > now)
        {
            let corrected = ready.clone().changed_at(now);
            condition::insert(conditions, corrected);
        }

        self.set_resize_conditions(conditions, now);

        // An existing condition, such as from the Eviction API, keeps its reason.
        if condition::find(conditions, "DisruptionTarget").is_none()
            && let Some(target) = self.disruption_target(now)
        {
            conditions.push(target);
        }

        let generation = self.pod.metadata.generation;
        if let Some(scheduled) = conditions
            .iter_mut()
            .find(|condition| condition.type_ == "PodScheduled")
        {
            // The scheduler is done with a bound pod, so the node keeps this condition current.
            scheduled.observed_generation = generation.or(scheduled.observed_generation);
        } else {
            conditions.push(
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

    /// Returns the names of the matching containers, separated by spaces.
    fn container_names(&self, matches: impl Fn(&ManagedContainer) -> bool) -> String {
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
            _ => !managed.superseded && managed.has_succeeded(),
        }
    }

    /// Returns a message for each readiness gate whose condition is missing or not true.
    pub(super) fn unmet_readiness_gates(&self) -> Vec<String> {
        let mut missing = Vec::new();
        for gate in pod::spec(&self.pod).readiness_gates.iter().flatten() {
            match self.pod.condition(&gate.condition_type) {
                Some(condition) if condition.is_true() => {}
                Some(condition) => missing.push(format!(
                    "the status of pod readiness gate \"{}\" is not \"True\", but {}",
                    gate.condition_type, condition.status
                )),
                None => missing.push(format!(
                    "corresponding condition of pod readiness gate \"{}\" does not exist.",
                    gate.condition_type
                )),
            }
        }
        missing
    }

    fn container_status(&self, managed: &ManagedContainer, now: Timestamp) -> ApiStatus {
        let spec_image = managed
            .spec(&self.pod)
            .and_then(|spec| spec.image.clone())
            .unwrap_or_default();
        let current = managed.current.as_ref();
        let status = current.map(|instance| &instance.status);
        let (state, last_state) = self.container_states(managed, now);

        // The container's UID and groups become known just before it runs. Hold them back while it
        // is waiting, so that they need no status patch of their own.
        let user = if state.waiting.is_none() {
            managed.user.clone()
        } else {
            None
        };
        let started = match managed.role {
            ContainerType::Ephemeral => None,
            _ => Some(managed.started),
        };
        let resources = managed.resize.actuated.as_ref().map(|size| &size.container);

        ApiStatus {
            container_id: current.and_then(container_id),
            image: status
                .map(|status| status.image.clone())
                .filter(|image| !image.is_empty())
                .unwrap_or(spec_image),
            image_id: status
                .map(|status| status.image_id.clone())
                .unwrap_or_default(),
            allocated_resources: resources.and_then(|resources| resources.requests.clone()),
            resources: resources.cloned(),
            last_state: Some(last_state),
            name: managed.name.to_string(),
            ready: match managed.role {
                ContainerType::Init => self.is_init_done(managed),
                ContainerType::Ephemeral => false,
                ContainerType::App | ContainerType::Sidecar => managed.ready,
            },
            restart_count: status.map_or(0, |status| {
                i32::try_from(status.attempt).unwrap_or(i32::MAX)
            }),
            started,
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
            return (self.waiting_to_start(managed), previous());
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
            ContainerState::Created => (self.waiting_to_start(managed), previous()),
            ContainerState::Exited {
                exit_code,
                finished_at,
                ..
            } => {
                let exited_at = managed.shifted_exit_time.unwrap_or(*finished_at);
                match self.waiting_for_restart(managed, *exit_code, exited_at, now) {
                    Some(waiting) => (waiting, terminated_state(current)),
                    None => (terminated_state(current), previous()),
                }
            }
        }
    }

    /// Returns the waiting state of an exited container whose restart is delayed. `None` means that
    /// the container is reported as terminated.
    fn waiting_for_restart(
        &self,
        managed: &ManagedContainer,
        exit_code: i32,
        exited_at: Timestamp,
        now: Timestamp,
    ) -> Option<ApiState> {
        if self.state != PodWorkerState::Syncing
            || !managed.restarts_after_exit(&self.pod, exit_code)
        {
            return None;
        }
        if managed.restarts_for_resize {
            return Some(self.waiting_to_start(managed));
        }

        if managed
            .crash_backoff
            .backoff_until(exited_at, now)
            .is_some()
        {
            let message = format!(
                "back-off {} restarting failed container={} pod={}",
                formats::units::format_duration(managed.crash_backoff.delay()),
                managed.name,
                pod::full_name(&self.pod)
            );
            return Some(waiting_state("CrashLoopBackOff", message));
        }

        if managed.start_error.is_some() || matches!(managed.pull, ImagePull::Failed { .. }) {
            return Some(self.waiting_to_start(managed));
        }
        if managed.superseded {
            let message = restart_all::WAITING_MESSAGE.to_owned();
            return Some(waiting_state(restart_all::WAITING_REASON, message));
        }
        None
    }

    /// Returns the state of a container that has not started, with any error that holds it up.
    fn waiting_to_start(&self, managed: &ManagedContainer) -> ApiState {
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
        let reason = if has_init {
            "PodInitializing"
        } else {
            "ContainerCreating"
        };
        waiting_state(reason, String::new())
    }

    /// Returns why a container that was never created has no log. The text starts like the
    /// kubelet's message (`validateContainerLogStatus`), and continues with the cause.
    pub fn missing_log_reason(&self, container: &str) -> String {
        let subject = format!("container {container:?} in pod {:?}", self.pod.name());
        if let Some(failure) = &self.failure {
            return format!("{subject} is not available: {}", failure.message);
        }
        let Some(managed) = self
            .containers
            .iter()
            .find(|managed| *managed.name == *container)
        else {
            return format!("{subject} is not available");
        };

        let waiting = self.waiting_to_start(managed).waiting.unwrap_or_default();
        let reason = match waiting.reason.as_deref().unwrap_or_default() {
            "ErrImagePull" => format!(
                "image can't be pulled: failed to pull image {:?}",
                managed.pull_image
            ),
            "ImagePullBackOff" => "trying and failing to pull image".to_owned(),
            other => other.to_owned(),
        };

        let is_set_up = self.volumes_were_mounted && !self.sandboxes.is_empty();
        let mut cause = waiting.message.as_deref();
        if cause.is_none() && !is_set_up {
            cause = self.set_up_error.as_deref();
        }
        match cause {
            Some(cause) => format!("{subject} is waiting to start: {reason}: {cause}"),
            None => format!("{subject} is waiting to start: {reason}"),
        }
    }
}

/// Returns the ID of an instance as the API shows it, or `None` if the ID is empty.
pub(super) fn container_id(instance: &Instance) -> Option<String> {
    let id = &instance.status.id.0;
    if id.is_empty() {
        return None;
    }
    Some(format!("orlop://{id}"))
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

    let reason = if *oom_killed {
        "OOMKilled"
    } else if !reason.is_empty() {
        reason.as_str()
    } else if *exit_code == 0 {
        "Completed"
    } else {
        "Error"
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
