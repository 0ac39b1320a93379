//! State of one container of the pod: its instances, actions in flight, and reasons for waiting.

use api_typed::app::MAY_COMPLETE;
use api_typed::awaited_ports::AwaitedPorts;
use api_typed::object::Object as _;
use cri::{ContainerId, ContainerState, ContainerStatus, Image, SandboxId};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    Container, ContainerStatus as ApiStatus, LinuxContainerUser, Pod,
};

use super::resize::ResizeState;
use super::retry::RetryState;
use crate::backoff::CrashLoopBackoff;
use crate::pod::{self, RestartPolicy};
use crate::probe_worker::{ProbeType, ProbeWorker};

/// Reason and message of an instance that the runtime no longer has.
pub(super) const NOT_LOCATED: (&str, &str) = (
    "ContainerStatusUnknown",
    "The container could not be located when the pod was terminated",
);

/// Exit code of a process that SIGKILL ended: 128 plus the number of the signal.
const SIGKILL_EXIT_CODE: i32 = 137;

/// Type of a container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ContainerType {
    /// Init container: must exit before the next one starts.
    Init,
    /// Sidecar: init container that keeps running.
    Sidecar,
    /// Regular container.
    #[default]
    App,
    /// Ephemeral container: nothing waits for it, and it is never restarted.
    Ephemeral,
}

/// One instance of a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Instance {
    pub(super) status: ContainerStatus,
    /// Time at which the instance became known. A listing that started earlier may not contain it.
    pub(super) since: Timestamp,
}

/// Progress of starting a container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum StartPhase {
    #[default]
    None,
    Creating,
    Starting,
    PostStart,
}

/// Progress of stopping an instance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum StopPhase {
    #[default]
    NotStopping,
    /// The preStop hook is running.
    Hook,
    /// There is no hook, or it has finished; the stop signal can be sent.
    Ready,
    /// The runtime is stopping the instance, and kills it at this time.
    Signalled(Timestamp),
    /// Stopping failed and is retried at this time.
    RetryAt(Timestamp),
}

/// State of the image of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum ImagePull {
    #[default]
    None,
    /// A pull is in flight.
    Busy,
    Ready(Box<Image>),
    Failed {
        reason: &'static str,
        message: String,
        /// Name of the image that failed. It can belong to the container or to one of its volumes.
        image: Box<str>,
        /// Until then `ErrImagePull` is shown, afterwards `ImagePullBackOff`.
        shown_until: Timestamp,
        retry_at: Timestamp,
    },
}

/// One container of the pod.
#[derive(Debug, Default)]
pub(super) struct ManagedContainer {
    pub(super) name: Box<str>,
    pub(super) role: ContainerType,
    /// Index in the list of its type in the spec.
    pub(super) index: usize,
    /// Spec of an ephemeral container, converted to a regular one.
    ephemeral_spec: Option<Box<Container>>,
    pub(super) current: Option<Instance>,
    pub(super) previous: Option<Instance>,
    /// Restart count that the next instance will have.
    pub(super) next_attempt: u32,
    pub(super) start_phase: StartPhase,
    pub(super) stop_phase: StopPhase,
    /// Whether the current instance is being stopped in order to restart it.
    pub(super) restarting: bool,
    /// End of the grace period of an instance that is `restarting`.
    pub(super) restart_deadline: Option<Timestamp>,
    /// Whether a `RestartAllContainers` rule has discarded the current instance. The container then
    /// runs again, whatever its exit code was.
    pub(super) superseded: bool,
    /// Whether a resize replaces the current instance, regardless of restart policy and backoff.
    pub(super) restarts_for_resize: bool,
    pub(super) pull: ImagePull,
    /// Image name that `pull` refers to. Empty if the image in the spec has changed since.
    pub(super) pull_image: Box<str>,
    /// Reason and message of the previous failed pull, shown during the current one.
    pub(super) previous_pull_error: Option<(&'static str, String)>,
    pub(super) pull_failures: u32,
    /// Progress of creating the next instance.
    pub(super) create: RetryState,
    /// Reason and message of the last failed create or start.
    pub(super) start_error: Option<(&'static str, String)>,
    pub(super) crash_backoff: CrashLoopBackoff,
    /// Exit time of the current instance, moved by the steps of the clock since then. `None`
    /// without such a step.
    pub(super) shifted_exit_time: Option<Timestamp>,
    /// Whether the event for the current backoff was recorded.
    pub(super) backoff_event_sent: bool,
    /// Why the agent stopped the current instance. `None` if it exited on its own or still runs.
    pub(super) stop_reason: Option<Box<str>>,
    /// Whether the current instance did not end by itself, or may not have. Many programs exit
    /// with 0 at their stop signal.
    pub(super) was_interrupted: bool,
    /// Whether the notice about the restart of the current instance was emitted.
    pub(super) restart_notice_sent: bool,
    pub(super) probe_workers: Vec<ProbeWorker>,
    pub(super) resize: ResizeState,
    /// User and groups with which the current instance was started.
    pub(super) user: Option<LinuxContainerUser>,
    /// Whether postStart hook and startup probe have succeeded.
    pub(super) started: bool,
    pub(super) ready: bool,
}

/// Returns the state of all containers of a pod.
pub(super) fn managed_containers(pod: &Pod) -> Vec<ManagedContainer> {
    let init_containers = pod::init_containers(pod);
    let app_containers = &pod::spec(pod).containers;
    let mut containers = Vec::with_capacity(init_containers.len() + app_containers.len());

    for (index, spec) in init_containers.iter().enumerate() {
        let role = if pod::is_sidecar(spec) {
            ContainerType::Sidecar
        } else {
            ContainerType::Init
        };
        containers.push(ManagedContainer::new(spec, role, index));
    }
    for (index, spec) in app_containers.iter().enumerate() {
        containers.push(ManagedContainer::new(spec, ContainerType::App, index));
    }
    containers.extend(ephemeral_containers(pod, 0));
    containers
}

/// Returns the initial state of the pod's ephemeral containers, except for the first `known_count`.
pub(super) fn ephemeral_containers(
    pod: &Pod,
    known_count: usize,
) -> impl Iterator<Item = ManagedContainer> {
    pod::ephemeral_containers(pod)
        .iter()
        .enumerate()
        .skip(known_count)
        .map(|(index, container)| {
            let spec = pod::as_container(container);
            let mut managed = ManagedContainer::new(&spec, ContainerType::Ephemeral, index);
            managed.ephemeral_spec = Some(Box::new(spec));
            managed
        })
}

// === impl ManagedContainer ===

impl ManagedContainer {
    fn new(container: &Container, role: ContainerType, index: usize) -> Self {
        Self {
            name: container.name.as_str().into(),
            role,
            index,
            ..Self::default()
        }
    }

    /// Discards the result of the last pull if it was for another image than `image`. A pull in
    /// flight is marked as outdated, so that its result is discarded when it arrives.
    pub(super) fn set_image(&mut self, image: &str) {
        if *self.pull_image == *image {
            return;
        }
        self.pull_image = Box::default();
        if self.pull != ImagePull::Busy {
            self.pull = ImagePull::None;
            self.pull_failures = 0;
        }
    }

    /// Returns the container's spec.
    pub(super) fn spec<'a>(&'a self, pod: &'a Pod) -> Option<&'a Container> {
        match self.role {
            ContainerType::Ephemeral => self.ephemeral_spec.as_deref(),
            ContainerType::App => pod::spec(pod).containers.get(self.index),
            ContainerType::Init | ContainerType::Sidecar => {
                pod::init_containers(pod).get(self.index)
            }
        }
    }

    /// Returns whether this is an init container or sidecar.
    pub(super) fn is_init(&self) -> bool {
        matches!(self.role, ContainerType::Init | ContainerType::Sidecar)
    }

    /// Returns whether the pod is ready only if this container is.
    pub(super) fn affects_readiness(&self) -> bool {
        matches!(self.role, ContainerType::App | ContainerType::Sidecar)
    }

    /// Returns the path by which events refer to the container, such as `spec.containers{web}`.
    pub(super) fn field_path(&self) -> String {
        match self.role {
            ContainerType::App => format!("spec.containers{{{}}}", self.name),
            ContainerType::Init | ContainerType::Sidecar => {
                format!("spec.initContainers{{{}}}", self.name)
            }
            ContainerType::Ephemeral => format!("spec.ephemeralContainers{{{}}}", self.name),
        }
    }

    /// Returns the id of the current instance.
    pub(super) fn id(&self) -> Option<&ContainerId> {
        self.current.as_ref().map(|instance| &instance.status.id)
    }

    /// Returns whether the main process is running, according to the known state.
    pub(super) fn is_running(&self) -> bool {
        matches!(self.state(), Some(ContainerState::Running { .. }))
    }

    /// Returns whether there may be a running process.
    pub(super) fn may_have_process(&self) -> bool {
        matches!(
            self.state(),
            Some(ContainerState::Running { .. } | ContainerState::Created)
        )
    }

    /// Returns the state of the current instance.
    pub(super) fn state(&self) -> Option<&ContainerState> {
        self.current.as_ref().map(|instance| &instance.status.state)
    }

    /// Returns the exit code and the exit time of the current instance, if it has exited. The time
    /// follows steps of the clock, so it is meant for timers and not for the status.
    pub(super) fn exited(&self) -> Option<(i32, Timestamp)> {
        match self.state()? {
            ContainerState::Exited {
                exit_code,
                finished_at,
                ..
            } => Some((*exit_code, self.shifted_exit_time.unwrap_or(*finished_at))),
            _ => None,
        }
    }

    /// Returns whether the current instance exited with code 0.
    pub(super) fn has_succeeded(&self) -> bool {
        self.exited().is_some_and(|(code, _)| code == 0)
    }

    /// Returns whether the current instance exited with a non-zero code.
    pub(super) fn has_failed(&self) -> bool {
        self.exited().is_some_and(|(code, _)| code != 0)
    }

    /// Returns whether the container has exited and will not be restarted.
    pub(super) fn has_finished(&self, pod: &Pod) -> bool {
        self.exited()
            .is_some_and(|(code, _)| !self.restarts_after_exit(pod, code))
    }

    /// Returns whether any instance of the container got beyond being created.
    pub(super) fn has_ever_started(&self) -> bool {
        self.is_running() || self.exited().is_some() || self.previous.is_some()
    }

    /// Returns whether the current instance belongs to this sandbox and is not superseded.
    pub(super) fn ran_in(&self, sandbox: &SandboxId) -> bool {
        !self.superseded
            && self
                .current
                .as_ref()
                .is_some_and(|instance| instance.status.sandbox == *sandbox)
    }

    /// Returns whether the container exited with code 0 in this sandbox.
    pub(super) fn completed_in(&self, sandbox: &SandboxId) -> bool {
        self.ran_in(sandbox) && self.has_succeeded()
    }

    /// Returns whether the container is restarted after exiting with this code.
    pub(super) fn restarts_after_exit(&self, pod: &Pod, exit_code: i32) -> bool {
        let spec = self.spec(pod);
        if self.superseded
            || self.restarts_for_resize
            || spec.is_some_and(|spec| pod::restart_rule_action(spec, exit_code).is_some())
        {
            return true;
        }

        // A service of an App may end only by itself.
        let is_service = self.role == ContainerType::App
            && pod::restart_policy(pod) == RestartPolicy::Always
            && pod.annotation(MAY_COMPLETE).is_some();
        if is_service && self.was_interrupted {
            return true;
        }

        let policy = match spec {
            Some(spec) => pod::container_restart_policy(pod, spec),
            None => RestartPolicy::Always,
        };
        match (self.role, policy) {
            (ContainerType::Sidecar, _) | (ContainerType::App, RestartPolicy::Always) => true,
            (ContainerType::Ephemeral, _) | (_, RestartPolicy::Never) => false,
            (ContainerType::App | ContainerType::Init, _) => exit_code != 0,
        }
    }

    /// Makes `instance` the current instance. Only two instances are tracked, so this returns the
    /// oldest instance if it must now be removed from the runtime.
    pub(super) fn set_current_instance(&mut self, instance: Instance) -> Option<Instance> {
        self.next_attempt = self
            .next_attempt
            .max(instance.status.attempt.saturating_add(1));
        let dropped = match self.current.replace(instance) {
            Some(replaced) => self.previous.replace(replaced),
            None => None,
        };

        self.reset_phases();
        self.superseded = false;
        self.restarts_for_resize = false;
        self.user = None;
        self.shifted_exit_time = None;
        self.backoff_event_sent = false;
        self.stop_reason = None;
        self.was_interrupted = false;
        self.restart_notice_sent = false;

        // The runtime cannot be asked to remove an instance without an ID.
        dropped.filter(|instance| !instance.status.id.0.is_empty())
    }

    /// Starts the probes of the current instance, which is running since `started`.
    pub(super) fn begin_probes(&mut self, pod: &Pod, started: Timestamp) {
        let Some(container) = self.spec(pod) else {
            return;
        };

        let mut probe_workers = Vec::new();
        if matches!(self.role, ContainerType::App | ContainerType::Sidecar) {
            for kind in [
                ProbeType::Startup,
                ProbeType::Liveness,
                ProbeType::Readiness,
            ] {
                if let Some(probe) = kind.spec_in(container) {
                    probe_workers.push(ProbeWorker::new(kind, probe, started));
                }
            }
        }

        // Waiting for ports stands in for the startup probe of the pod's first container.
        let is_first = self.role == ContainerType::App && self.index == 0;
        if is_first
            && container.startup_probe.is_none()
            && let Some(awaited) = AwaitedPorts::of(pod)
        {
            probe_workers.push(ProbeWorker::awaiting_ports(awaited.seconds, started));
        }

        self.probe_workers = probe_workers;
        self.update_readiness();
    }

    /// Updates `started` and `ready` from container state and probes.
    pub(super) fn update_readiness(&mut self) {
        let is_up = self.is_running() && !self.superseded && self.start_phase == StartPhase::None;
        self.started = is_up && self.passes_probe(ProbeType::Startup);
        self.ready = self.started && self.passes_probe(ProbeType::Readiness);
    }

    /// Returns whether the probe of this type succeeds. A container without such a probe passes.
    pub(super) fn passes_probe(&self, kind: ProbeType) -> bool {
        let worker = self
            .probe_workers
            .iter()
            .find(|worker| worker.kind() == kind);
        worker.is_none_or(|worker| worker.result() == Some(true))
    }

    /// Resets all progress after the current instance has exited, or was replaced.
    pub(super) fn reset_phases(&mut self) {
        self.probe_workers.clear();
        self.stop_phase = StopPhase::NotStopping;
        self.restarting = false;
        self.start_phase = StartPhase::None;
        self.started = false;
        self.ready = false;
    }

    /// Restores an instance that the runtime does not know any more from the pod's status in the
    /// API.
    pub(super) fn restore_from_status(&mut self, status: &ApiStatus, now: Timestamp) {
        let state = status.state.as_ref();
        let terminated = state.and_then(|state| state.terminated.as_ref());
        let running = state.and_then(|state| state.running.as_ref());
        let last_terminated = status
            .last_state
            .as_ref()
            .and_then(|state| state.terminated.as_ref());
        let Some(id) = status.container_id.as_deref().filter(|id| !id.is_empty()) else {
            return;
        };

        let exited = match (terminated, running, last_terminated) {
            // A container that waited for its restart has its exit in `lastState`.
            (Some(terminated), _, _) | (None, None, Some(terminated)) => ContainerState::Exited {
                started_at: terminated.started_at.as_ref().map(|time| time.0),
                finished_at: terminated.finished_at.as_ref().map_or(now, |time| time.0),
                exit_code: terminated.exit_code,
                oom_killed: terminated.reason.as_deref() == Some("OOMKilled"),
                reason: terminated.reason.clone().unwrap_or_default(),
                message: terminated.message.clone().unwrap_or_default(),
            },
            (None, Some(running), _) => killed_state(
                running.started_at.as_ref().map(|time| time.0),
                now,
                NOT_LOCATED,
            ),
            (None, None, None) => return,
        };

        // The API prefixes the ID with the name of the runtime, as in `orlop://ID`.
        let id = id.split_once("://").map_or(id, |(_, id)| id);
        self.set_current_instance(Instance {
            status: ContainerStatus {
                id: ContainerId(id.to_owned()),
                // The status does not name the sandbox. An empty ID matches no sandbox.
                sandbox: SandboxId(String::new()),
                name: status.name.clone(),
                attempt: u32::try_from(status.restart_count).unwrap_or(0),
                image: status.image.clone(),
                image_id: status.image_id.clone(),
                state: exited,
                log_path: std::path::PathBuf::new(),
                labels: std::collections::BTreeMap::new(),
            },
            since: now,
        });
    }

    /// Resets the phases, and marks the current instance as killed with a reason and a message,
    /// unless it has exited.
    pub(super) fn mark_killed(&mut self, cause: (&str, &str), now: Timestamp) {
        self.reset_phases();

        let Some(instance) = &mut self.current else {
            return;
        };
        let started_at = match instance.status.state {
            ContainerState::Exited { .. } => return,
            ContainerState::Running { started_at } => Some(started_at),
            ContainerState::Created => None,
        };
        instance.status.state = killed_state(started_at, now, cause);
    }
}

/// Returns the state of an instance that SIGKILL has ended at `now`.
fn killed_state(
    started_at: Option<Timestamp>,
    now: Timestamp,
    (reason, message): (&str, &str),
) -> ContainerState {
    ContainerState::Exited {
        started_at,
        finished_at: now,
        exit_code: SIGKILL_EXIT_CODE,
        oom_killed: false,
        reason: reason.to_owned(),
        message: message.to_owned(),
    }
}

// === impl StartPhase ===

impl StartPhase {
    /// Returns whether a create or start is in flight.
    pub(super) fn is_in_flight(self) -> bool {
        matches!(self, Self::Creating | Self::Starting)
    }
}
