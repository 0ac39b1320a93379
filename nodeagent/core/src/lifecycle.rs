//! State machine for the lifecycle of one pod on its node.
//!
//! # Terms
//!
//! - A *sandbox* holds the namespaces, the cgroup and the IP addresses that the containers of a pod
//!   share. It is *lost* when the runtime no longer reports it as ready, as after a reboot.
//! - An *instance* is one run of a container. Each restart creates a new instance.
//! - A *relist* asks the runtime for its sandboxes and containers. That is how exits are detected.
//!
//! # Flow
//!
//! The machine is level-triggered. Each [`PodEvent`] updates the known state. The machine then
//! compares the known state with the pod's spec, and queues a [`PodAction`] for whatever is
//! missing. The caller executes the actions, and passes their results back as events.
//!
//! ```text
//! Restoring -> Syncing -> Terminating -> Terminated -> CleaningUp -> Removed
//! ```
//!
//! A pod that is deleted while it runs skips `Terminated`. A pod that is rejected, or that finished
//! under a previous agent process, goes there directly.
//!
//! # Guarantees
//!
//! - Nothing is started before the first relist, so a restarted agent adopts running containers.
//! - An action is not requested again while it is in flight. The exception is a stop, which is
//!   repeated if its grace period is shortened.
//! - The pod is deleted from the API only after its containers have stopped, its volumes are
//!   unmounted, and its final status is reported.
//!
//! # Assumptions
//!
//! The caller eventually reports the result of each action, in any order, and sends
//! [`PodEvent::Tick`] at the time that [`PodStateMachine::poll_timeout`] returns.

mod action_errors;
mod clock_step;
mod container;
mod interface;
mod notice;
mod offline;
mod probes;
mod relist;
mod resize;
mod restart_all;
mod retry;
mod status;
mod status_patch;
mod sync;
mod termination;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::Arc;

use api_typed::object::Object as _;
use client_core::clock::StepDetector;
use client_core::event_correlator::EventType;
use cri::{ContainerStatus, SandboxId, SandboxStatus};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodStatus, ResourceRequirements};

pub use self::action_errors::{
    Cause, CreateContainerError, HookError, ImagePullError, MountVolumesError, ReleaseVolumesError,
    RunSandboxError, StatusPatchError,
};
use self::container::{ContainerType, ManagedContainer};
pub use self::interface::{
    LifecycleHook, NodeSettings, NodeStopReason, PodAction, PodEvent, PodEventInfo, PodWorkerState,
    RuntimePodStatus,
};
pub use self::notice::PodNotice;
use self::retry::RetryState;
pub use self::status_patch::{status_patch, strategic_list};
use crate::admission::AdmitRejection;
pub use crate::admission::ResizeError;
use crate::backoff::CrashLoopBackoff;
use crate::{pod, qos, saturating_time};

/// Failure of the whole pod that does not come from its containers.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PodFailure {
    reason: String,
    message: String,
    kind: FailureKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FailureKind {
    /// The node has not admitted the pod.
    Rejected,
    /// The pod has exceeded one of its own limits.
    LimitExceeded,
    /// The node ended the pod because of node pressure or a shutdown of the host.
    Disruption,
}

/// Terminal phase that a pod has had in the API, with its explanation.
#[derive(Debug)]
struct TerminalPhase {
    phase: String,
    reason: Option<String>,
    message: Option<String>,
}

/// Sandbox of the pod, with the progress of stopping and removing it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Sandbox {
    status: SandboxStatus,
    /// Time at which the sandbox became known. A listing that began earlier may not contain it.
    since: Timestamp,
    stopped: RetryState,
    removed: RetryState,
}

/// State machine of one pod.
#[derive(Debug, Default)]
pub struct PodStateMachine {
    pod: Arc<Pod>,
    settings: Arc<NodeSettings>,
    state: PodWorkerState,
    /// Whether the pod was removed from the API.
    removed_from_api: bool,
    /// Whether the pod comes from the disk cache, and the API has not confirmed it yet.
    is_unconfirmed: bool,
    failure: Option<PodFailure>,
    /// First terminal phase in the API. It is remembered, because a patch that was in flight can
    /// overwrite it.
    terminal_phase: Option<Box<TerminalPhase>>,
    /// Whether the pod had finished before this agent process saw it. Its status then stays as it
    /// is.
    finished_before_agent_start: bool,

    /// Progress of [`PodAction::MountVolumes`].
    mount: RetryState,
    /// Whether the volumes were set up once. Later updates do not delay containers.
    volumes_were_mounted: bool,
    /// Whether the content of the volumes may have changed since their last update began.
    volumes_outdated: bool,
    /// Last error of setting up the volumes or the sandbox.
    set_up_error: Option<Box<str>>,
    /// Progress of [`PodAction::ReleaseVolumes`].
    release: RetryState,
    /// Progress of [`PodAction::UnmountVolumes`].
    unmount: RetryState,

    /// Progress of [`PodAction::RunSandbox`].
    run_sandbox: RetryState,
    /// Sandboxes, oldest first. The last one is the current one if it is ready.
    sandboxes: Vec<Sandbox>,
    /// Replaced sandboxes. They are stopped, but stay for the logs of their containers.
    replaced_sandboxes: Vec<Sandbox>,
    /// Attempt number of the next sandbox.
    next_sandbox_attempt: u32,

    /// Init containers and sidecars, then regular containers, then ephemeral containers.
    containers: Vec<ManagedContainer>,
    /// Requests and limits of the whole pod according to its spec.
    desired_total: Arc<ResourceRequirements>,
    /// Requests and limits of the whole pod that are in effect. They change when a resize is
    /// complete.
    actuated_total: Arc<ResourceRequirements>,
    /// Whether all containers are being stopped because of a restart rule.
    restarting_all: bool,

    /// Value of `status.startTime`.
    started_at: Timestamp,
    /// Start of `activeDeadlineSeconds`: `started_at`, moved by the steps of the clock since then.
    active_since: Timestamp,
    clock: StepDetector,
    /// Containers get no stop signal before this time, unless the endpoints are drained earlier.
    drain_until: Option<Timestamp>,
    /// Time at which the containers of a terminating pod are killed.
    stop_deadline: Option<Timestamp>,
    /// Deletion grace period that `stop_deadline` was computed from.
    stop_grace: Option<i64>,
    /// Time at which an eviction, or a node that stops, kills the containers.
    kill_deadline: Option<Timestamp>,
    /// Whether the pod is stopped only until its cluster starts again. Its status then stays as it
    /// is.
    suspended: bool,

    /// Status that the API has accepted, with its revision, until the watch delivers it.
    acknowledged: Option<(u64, Box<PodStatus>)>,
    /// Status of the patch that is in flight.
    status_in_flight: Option<Box<PodStatus>>,
    /// Progress of [`PodAction::PatchStatus`].
    patch: RetryState,
    /// Progress of [`PodAction::DeletePod`].
    delete: RetryState,
    /// Whether the API has the current status.
    is_status_current: bool,
    /// Time at which a container was last stopped because its image has changed.
    image_changed_at: Option<Timestamp>,
    /// Time at which the agent last restored a condition `Ready` that another client had cleared.
    ready_restored_at: Option<Timestamp>,

    actions: VecDeque<PodAction>,
    /// Time of the next [`PodEvent::Tick`].
    wake: Option<Timestamp>,
}

// === impl TerminalPhase ===

impl TerminalPhase {
    /// Returns `None` if the pod has neither succeeded nor failed.
    fn from_pod(pod: &Pod) -> Option<Box<Self>> {
        if !pod::is_terminal(pod) {
            return None;
        }

        let status = pod::status(pod);
        Some(Box::new(Self {
            phase: status.phase.clone()?,
            reason: status.reason.clone(),
            message: status.message.clone(),
        }))
    }
}

// === impl PodStateMachine ===

impl PodStateMachine {
    /// Creates the state machine of a pod that is bound to this node.
    pub fn new(pod: Arc<Pod>, settings: Arc<NodeSettings>, now: Timestamp) -> Self {
        let started_at = pod::status(&pod)
            .start_time
            .as_ref()
            .map_or(now, |time| time.0);
        let containers = container::managed_containers(&pod);
        let desired_total = Arc::new(qos::pod_requirements(&pod));
        let actuated_total = match &pod::status(&pod).resources {
            Some(reported) => Arc::new(reported.clone()),
            None => desired_total.clone(),
        };

        Self {
            terminal_phase: TerminalPhase::from_pod(&pod),
            finished_before_agent_start: pod::is_terminal(&pod),
            actuated_total,
            desired_total,
            pod,
            settings,
            containers,
            started_at,
            active_since: started_at.min(now),
            ..Self::default()
        }
    }

    /// Returns the state of the pod.
    pub fn state(&self) -> PodWorkerState {
        self.state
    }

    /// Returns whether all containers have stopped and will not be started again.
    pub fn is_stopped(&self) -> bool {
        matches!(
            self.state,
            PodWorkerState::Terminated | PodWorkerState::CleaningUp | PodWorkerState::Removed
        )
    }

    /// Returns whether the first attempt to release the pod's volumes and devices has not ended
    /// yet.
    pub fn awaits_volume_release(&self) -> bool {
        self.needs_release() && !self.release.has_result()
    }

    /// Returns whether the API knows the pod's status, or need not know it.
    pub fn is_reported(&self) -> bool {
        self.is_status_current
            || (self.suspended && !self.is_deleted())
            || self.removed_from_api
            || self.is_unconfirmed
    }

    /// Returns the latest version of the pod.
    pub fn pod(&self) -> &Arc<Pod> {
        &self.pod
    }

    /// Returns the current and the previous instance of a container, or `None` if the pod has no
    /// container with this name.
    pub fn container_instances(
        &self,
        container: &str,
    ) -> Option<(Option<&ContainerStatus>, Option<&ContainerStatus>)> {
        let managed = self
            .containers
            .iter()
            .find(|managed| *managed.name == *container)?;
        Some((
            managed.current.as_ref().map(|instance| &instance.status),
            managed.previous.as_ref().map(|instance| &instance.status),
        ))
    }

    /// Returns the previous and current instances of all containers.
    pub fn all_instances(&self) -> impl Iterator<Item = &ContainerStatus> {
        self.containers
            .iter()
            .flat_map(|managed| managed.previous.iter().chain(&managed.current))
            .map(|instance| &instance.status)
    }

    /// Processes an event and sends the resulting status change.
    pub fn handle(&mut self, event: PodEvent, now: Timestamp) {
        self.apply_event(event, now);
        self.flush_status(now);
    }

    /// Processes an event without sending the status, if more events follow immediately. Call
    /// [`flush_status`](Self::flush_status) after the last one.
    pub fn apply_event(&mut self, event: PodEvent, now: Timestamp) {
        self.process_event(event, now);
        self.reconcile(now);
    }

    /// Sends the changed status to the API. Must follow the last
    /// [`apply_event`](Self::apply_event).
    pub fn flush_status(&mut self, now: Timestamp) {
        self.sync_status(now);
        if self.state == PodWorkerState::CleaningUp {
            self.finish_deletion(now);
        }
    }

    /// Returns the next action to execute.
    pub fn poll_action(&mut self) -> Option<PodAction> {
        let next = self.actions.pop_front();
        if next.is_none() {
            // The queue is empty most of the time: free its memory.
            self.actions = VecDeque::new();
        }
        next
    }

    /// Returns when the machine needs [`PodEvent::Tick`], unless another event comes first.
    pub fn poll_timeout(&self) -> Option<Timestamp> {
        self.wake
    }

    /// Advances the state, queues the actions that are missing, and recomputes the next wake-up.
    fn reconcile(&mut self, now: Timestamp) {
        self.wake = None;
        self.update_state(now);

        match self.state {
            PodWorkerState::Restoring | PodWorkerState::Removed => {}
            PodWorkerState::Syncing => self.sync_running_pod(now),
            PodWorkerState::Terminating => self.stop_containers(now),
            PodWorkerState::CleaningUp | PodWorkerState::Terminated => {}
        }

        // The step above may have changed the state.
        if matches!(
            self.state,
            PodWorkerState::CleaningUp | PodWorkerState::Terminated
        ) {
            self.clean_up(now);
        }
        if matches!(
            self.state,
            PodWorkerState::Syncing | PodWorkerState::Terminating
        ) {
            self.start_due_probes(now);
        }
    }

    fn process_event(&mut self, event: PodEvent, now: Timestamp) {
        match event {
            PodEvent::PodUpdated(pod) => self.pod_updated(pod),
            PodEvent::PodRemoved => self.removed_from_api = true,
            PodEvent::Rejected(rejection) => self.reject(rejection),
            PodEvent::Evicted(eviction) => self.evict(eviction, now),
            PodEvent::Relisted(relist) => self.relisted(relist, now),
            PodEvent::VolumesMounted(outcome) => self.volumes_mounted(outcome, now),
            PodEvent::VolumesOutdated => self.volumes_outdated = true,
            PodEvent::VolumesReleased(outcome) => self.volumes_released(outcome, now),
            PodEvent::Unmounted(outcome) => self.unmount.complete(outcome.is_ok(), now),
            PodEvent::SandboxStarted(outcome) => self.sandbox_started(outcome, now),
            PodEvent::SandboxStopped(id, outcome) => {
                if let Some(sandbox) = self.find_sandbox_mut(&id) {
                    sandbox.stopped.complete(outcome.is_ok(), now);
                }
            }
            PodEvent::SandboxRemoved(id, outcome) => {
                if let Some(sandbox) = self.find_sandbox_mut(&id) {
                    sandbox.removed.complete(outcome.is_ok(), now);
                }
            }
            PodEvent::EndpointsDrained => self.endpoints_drained(now),
            PodEvent::StatusPatched(outcome) => self.status_patched(outcome, now),
            PodEvent::Deleted(outcome) => self.delete.complete(outcome.is_ok(), now),
            PodEvent::NodeStopping { reason, grace } => self.node_stopping(reason, grace, now),
            PodEvent::ServerReturned => self.server_returned(),
            PodEvent::Tick => {}
            event => self.container_event(event, now),
        }
    }

    /// Returns the sandbox with this ID, also if it was replaced.
    fn find_sandbox_mut(&mut self, id: &SandboxId) -> Option<&mut Sandbox> {
        let mut sandboxes = self
            .sandboxes
            .iter_mut()
            .chain(&mut self.replaced_sandboxes);
        sandboxes.find(|sandbox| sandbox.status.id == *id)
    }

    fn pod_updated(&mut self, pod: Arc<Pod>) {
        self.confirm(&pod);

        // The cache has caught up with the last status that the API server acknowledged.
        if let Some((revision, _)) = self.acknowledged
            && pod.revision().is_none_or(|seen| seen >= revision)
        {
            self.acknowledged = None;
        }

        // Ephemeral containers are only ever appended.
        let known_count = self.containers_with_role(ContainerType::Ephemeral).count();
        self.containers
            .extend(container::ephemeral_containers(&pod, known_count));

        // Volumes of the downward API show labels, annotations and resources. A change of the
        // resources increments the generation.
        let old = &self.pod.metadata;
        let new = &pod.metadata;
        let has_changed = old.labels != new.labels
            || old.annotations != new.annotations
            || old.generation != new.generation;
        self.volumes_outdated |= has_changed && pod::spec(&pod).volumes.is_some();

        // Another image or other resources may end the crashes, so they are tried at once.
        for managed in &mut self.containers {
            let old = managed
                .spec(&self.pod)
                .map(|spec| (&spec.image, &spec.resources));
            let new = managed
                .spec(&pod)
                .map(|spec| (&spec.image, &spec.resources));
            if old != new {
                managed.crash_backoff = CrashLoopBackoff::default();
            }
        }

        self.desired_total = Arc::new(qos::pod_requirements(&pod));
        if self.terminal_phase.is_none() {
            self.terminal_phase = TerminalPhase::from_pod(&pod);
        }
        self.pod = pod;
    }

    fn reject(&mut self, AdmitRejection { reason, message }: AdmitRejection) {
        self.record_event(EventType::Warning, reason.clone(), message.clone(), None);
        self.failure = Some(PodFailure {
            reason,
            message,
            kind: FailureKind::Rejected,
        });
    }

    fn volumes_mounted(&mut self, outcome: Result<(), MountVolumesError>, now: Timestamp) {
        self.mount.complete(outcome.is_ok(), now);
        self.volumes_were_mounted |= outcome.is_ok();
        if let Err(error) = outcome {
            let message = error.to_string();
            self.set_up_error = Some(message.as_str().into());
            self.record_event(EventType::Warning, "FailedMount", message, None);
        }
    }

    fn sandbox_started(&mut self, outcome: Result<SandboxStatus, RunSandboxError>, now: Timestamp) {
        match outcome {
            Ok(status) => {
                self.run_sandbox = RetryState::default();
                self.add_sandbox(status, now);
            }
            Err(error) => {
                self.run_sandbox.fail(now);
                if self.state != PodWorkerState::Syncing {
                    return;
                }

                let (reason, message) = match error {
                    RunSandboxError::ResourceClaims(_) => {
                        ("FailedPrepareDynamicResources", error.to_string())
                    }
                    _ => (
                        "FailedCreatePodSandBox",
                        format!("Failed to create pod sandbox: {error}"),
                    ),
                };
                self.set_up_error = Some(message.as_str().into());
                self.record_event(EventType::Warning, reason, message, None);
            }
        }
    }

    fn add_sandbox(&mut self, status: SandboxStatus, since: Timestamp) {
        if self
            .sandboxes
            .iter()
            .any(|sandbox| sandbox.status.id == status.id)
        {
            return;
        }

        self.next_sandbox_attempt = self
            .next_sandbox_attempt
            .max(status.attempt.saturating_add(1));
        // Few pods ever need a second sandbox, so spare capacity would be wasted.
        self.sandboxes.reserve_exact(1);
        self.sandboxes.push(Sandbox {
            status,
            since,
            stopped: RetryState::default(),
            removed: RetryState::default(),
        });
        self.sandboxes.sort_by_key(|sandbox| sandbox.status.attempt);
    }

    fn containers_with_role(&self, role: ContainerType) -> impl Iterator<Item = &ManagedContainer> {
        self.containers
            .iter()
            .filter(move |managed| managed.role == role)
    }

    /// Returns the newest sandbox, unless it is lost or is being stopped.
    fn current_sandbox(&self) -> Option<&Sandbox> {
        self.sandboxes
            .last()
            .filter(|sandbox| sandbox.status.ready && sandbox.stopped.is_pending())
    }

    /// Records an event of the pod, or of the container with this index.
    fn record_event(
        &mut self,
        event_type: EventType,
        reason: impl Into<Cow<'static, str>>,
        message: String,
        container: Option<usize>,
    ) {
        let reason = reason.into();
        let field_path = match container {
            Some(index) => self.containers[index].field_path(),
            None => String::new(),
        };
        self.actions.push_back(PodAction::RecordEvent(PodEventInfo {
            warning: matches!(event_type, EventType::Warning),
            reason,
            message,
            field_path,
        }));
    }

    /// Requests a [`PodEvent::Tick`] no later than `at`.
    fn wake_at(&mut self, at: Timestamp) {
        self.wake = saturating_time::earliest(self.wake, Some(at));
    }
}
