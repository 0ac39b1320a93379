//! State machine for the lifecycle of one pod on its node. Input: events. Output: actions to execute.
//!
//! It is level-triggered: every event updates the known state, then the machine compares that with the desired state
//! and requests the missing actions. An action is not requested again while it is in flight.

mod action_errors;
mod clock_step;
mod container;
mod interface;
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
use cri::{ContainerStatus, SandboxId, SandboxStatus};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodStatus, ResourceRequirements};

pub use self::action_errors::{
    Cause, CreateContainerError, HookError, ImagePullError, MountVolumesError, ReleaseVolumesError,
    RunSandboxError, StatusPatchError,
};
use self::container::ManagedContainer;
pub use self::interface::{
    LifecycleHook, NodeSettings, NodeStopReason, PodAction, PodEvent, PodEventInfo, PodWorkerState,
    RuntimePodStatus,
};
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
    /// The node has ended the pod for a reason of its own.
    Disruption,
}

/// Terminal phase that a pod has had in the API, with its explanation.
#[derive(Debug)]
struct TerminalPhase {
    phase: String,
    reason: Option<String>,
    message: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Sandbox {
    status: SandboxStatus,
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
    /// First terminal phase in the API. It is remembered, because a patch that was in flight can overwrite it.
    terminal_phase: Option<Box<TerminalPhase>>,
    /// Whether the pod had finished before this agent process saw it. Its status then stays as it is.
    had_finished: bool,
    volumes: RetryState,
    /// Whether the volumes were set up once. Later updates do not delay containers.
    has_volumes: bool,
    /// Whether the content of the volumes may have changed since their last update began.
    volumes_outdated: bool,
    /// Last error of setting up the volumes or the sandbox.
    set_up_error: Option<Box<str>>,
    release: RetryState,
    unmount: RetryState,
    run_sandbox: RetryState,
    /// Sandboxes, oldest first. The last one is the current one if it is ready.
    sandboxes: Vec<Sandbox>,
    /// Replaced sandboxes. They are stopped, but stay for the logs of their containers.
    replaced_sandboxes: Vec<Sandbox>,
    next_sandbox: u32,
    containers: Vec<ManagedContainer>,
    /// Requests and limits of the whole pod according to its spec.
    desired_total: Arc<ResourceRequirements>,
    /// Requests and limits of the whole pod that are in effect. They change when a resize is complete.
    actuated_total: Arc<ResourceRequirements>,
    /// Whether all containers are being stopped because of a restart rule.
    restarting_all: bool,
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
    /// Whether the pod is stopped only until its cluster starts again. Its status then stays as it is.
    suspended: bool,
    /// Status that the API has accepted, with its revision, until the watch delivers it.
    acknowledged: Option<(u64, Box<PodStatus>)>,
    /// Status of the patch that is in flight.
    sent: Option<Box<PodStatus>>,
    patch: RetryState,
    delete: RetryState,
    /// Whether the API has the current status.
    reported: bool,
    /// Time at which a container was last stopped because its image has changed.
    image_changed_at: Option<Timestamp>,
    actions: VecDeque<PodAction>,
    /// Time of the next [`PodEvent::Tick`].
    wake: Option<Timestamp>,
}

// === impl TerminalPhase ===

impl TerminalPhase {
    fn of(pod: &Pod) -> Option<Box<Self>> {
        let status = pod::status(pod);
        let phase = status
            .phase
            .as_ref()
            .filter(|_| pod::is_terminal(pod))?
            .clone();
        Some(Box::new(Self {
            phase,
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

        Self {
            terminal_phase: TerminalPhase::of(&pod),
            had_finished: pod::is_terminal(&pod),
            actuated_total: pod::status(&pod)
                .resources
                .clone()
                .map_or_else(|| desired_total.clone(), Arc::new),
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

    /// Returns whether the first attempt to release the pod's volumes and devices has not ended yet.
    pub fn awaits_volume_release(&self) -> bool {
        self.needs_release() && !self.release.has_completed()
    }

    /// Returns whether the API knows the pod's status, or need not know it.
    pub fn is_reported(&self) -> bool {
        self.reported
            || self.suspended && !self.is_deleted()
            || self.removed_from_api
            || self.is_unconfirmed
    }

    /// Returns the latest version of the pod.
    pub fn pod(&self) -> &Arc<Pod> {
        &self.pod
    }

    /// Returns the current and the previous instance of a container.
    pub fn container_instances(
        &self,
        container: &str,
    ) -> Option<(Option<&ContainerStatus>, Option<&ContainerStatus>)> {
        let managed = self
            .containers
            .iter()
            .find(|managed| *managed.name == *container)?;
        Some((
            managed.current.as_ref().map(|it| &it.status),
            managed.previous.as_ref().map(|it| &it.status),
        ))
    }

    /// Returns the previous and current instances of all containers.
    pub fn all_instances(&self) -> impl Iterator<Item = &ContainerStatus> {
        self.containers
            .iter()
            .flat_map(|it| it.previous.iter().chain(&it.current))
            .map(|it| &it.status)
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

    /// Sends the changed status to the API. Must follow the last [`apply_event`](Self::apply_event).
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
            self.probe(now);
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
            PodEvent::EndpointsDrained => self.drain_until = self.drain_until.map(|_| now),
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
        let known = self
            .containers
            .iter()
            .filter(|managed| managed.role == container::ContainerType::Ephemeral);
        self.containers
            .extend(container::ephemeral(&pod, known.count()));

        // The downward API has labels, annotations and resources. The generation counts changes of the latter.
        let old = &self.pod.metadata;
        let new = &pod.metadata;
        let has_changed = old.labels != new.labels
            || old.annotations != new.annotations
            || old.generation != new.generation;
        self.volumes_outdated |= has_changed && pod::spec(&pod).volumes.is_some();

        // Another image or other resources may end the crashes, so they are tried at once.
        for managed in &mut self.containers {
            let [old, new] =
                [&self.pod, &pod].map(|pod| managed.spec(pod).map(|it| (&it.image, &it.resources)));
            if old != new {
                managed.crash_backoff = CrashLoopBackoff::default();
            }
        }

        self.desired_total = Arc::new(qos::pod_requirements(&pod));
        self.terminal_phase = self
            .terminal_phase
            .take()
            .or_else(|| TerminalPhase::of(&pod));
        self.pod = pod;
    }

    fn reject(&mut self, AdmitRejection { reason, message }: AdmitRejection) {
        self.record_event(true, reason.clone(), message.clone(), None);
        self.failure = Some(PodFailure {
            reason,
            message,
            kind: FailureKind::Rejected,
        });
    }

    fn volumes_mounted(&mut self, outcome: Result<(), MountVolumesError>, now: Timestamp) {
        self.volumes.complete(outcome.is_ok(), now);
        self.has_volumes |= outcome.is_ok();
        if let Err(error) = outcome {
            let message = error.to_string();
            self.set_up_error = Some(message.as_str().into());
            self.record_event(true, "FailedMount", message, None);
        }
    }

    fn sandbox_started(&mut self, outcome: Result<SandboxStatus, RunSandboxError>, now: Timestamp) {
        match outcome {
            Ok(status) => {
                self.run_sandbox = RetryState::default();
                self.add_sandbox(status, now);
            }
            Err(error) => {
                self.run_sandbox.complete(false, now);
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
                self.record_event(true, reason, message, None);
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

        self.next_sandbox = self.next_sandbox.max(status.attempt.saturating_add(1));
        // Few pods ever get a second sandbox.
        self.sandboxes.reserve_exact(1);
        self.sandboxes.push(Sandbox {
            status,
            since,
            stopped: RetryState::default(),
            removed: RetryState::default(),
        });
        self.sandboxes.sort_by_key(|sandbox| sandbox.status.attempt);
    }

    fn current_sandbox(&self) -> Option<&Sandbox> {
        self.sandboxes
            .last()
            .filter(|sandbox| sandbox.status.ready && sandbox.stopped.is_pending())
    }

    /// Records an event of the pod, or of the container with this index.
    fn record_event(
        &mut self,
        warning: bool,
        reason: impl Into<Cow<'static, str>>,
        message: String,
        container: Option<usize>,
    ) {
        let reason = reason.into();
        let field_path =
            container.map_or_else(String::new, |index| self.containers[index].field_path());
        self.actions.push_back(PodAction::RecordEvent(PodEventInfo {
            warning,
            reason,
            message,
            field_path,
        }));
    }

    fn wake_at(&mut self, at: Timestamp) {
        self.wake = saturating_time::earliest(self.wake, Some(at));
    }
}
