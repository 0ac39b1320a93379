//! Events and actions of the pod state machine.

use std::borrow::Cow;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use cri::{ContainerId, ContainerStatus, Image, RuntimeError, SandboxId, SandboxStatus};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, ResourceRequirements};
use serde_json::Value;

use super::action_errors::{
    Cause, CreateContainerError, HookError, ImagePullError, MountVolumesError, ReleaseVolumesError,
    RunSandboxError, StatusPatchError,
};
use super::notice::PodNotice;
use crate::admission::{AdmitRejection, ResizeError};
use crate::eviction::Eviction;
use crate::probe_worker::{ProbeResult, ProbeType};

/// Node settings for the pod state machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeSettings {
    /// `status.hostIPs`, primary address first.
    pub host_ips: Vec<IpAddr>,
}

/// State of a pod on its node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PodWorkerState {
    /// The runtime has not been listed yet. Until then, nothing is started, because a previous
    /// agent may have started it already.
    #[default]
    Restoring,
    /// The pod should run.
    Syncing,
    /// Its containers are being stopped.
    Terminating,
    /// All containers have stopped; sandbox and volumes are being removed.
    CleaningUp,
    /// The pod has finished. Its status and logs stay until it is deleted.
    Terminated,
    /// Everything is removed; the state machine can be dropped.
    Removed,
}

/// Reason why a node stops its pods, which decides what becomes of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeStopReason {
    /// The host shuts down. The pods fail, so that their controllers replace them on other nodes.
    HostShutdown,
    /// The local cluster stops with all its nodes. The pods keep their status, and run again when
    /// it starts again.
    ClusterStop,
}

/// Input of the state machine.
#[derive(Clone, Debug)]
pub enum PodEvent {
    /// The pod was changed in the API.
    PodUpdated(Arc<Pod>),
    /// The pod was removed from the API.
    PodRemoved,
    /// Result of listing the pod's sandboxes and containers.
    Relisted(RuntimePodStatus),
    /// The eviction manager evicted the pod, so the pod is stopped and fails.
    Evicted(Eviction),
    /// The content of the pod's volumes may have changed.
    VolumesOutdated,
    /// Result of [`PodAction::MountVolumes`].
    VolumesMounted(Result<(), MountVolumesError>),
    /// Result of [`PodAction::ReleaseVolumes`].
    VolumesReleased(Result<(), ReleaseVolumesError>),
    /// Result of [`PodAction::UnmountVolumes`].
    Unmounted(Result<(), Arc<io::Error>>),
    /// The image is not on the node and is being pulled. Can precede [`PodEvent::ImagePulled`].
    Pulling {
        /// Name of the container.
        container: String,
    },
    /// Result of [`PodAction::PullImage`].
    ImagePulled {
        /// Name of the container.
        container: String,
        /// The image, and the duration of the pull if there was one.
        outcome: Result<(Image, Option<Duration>), ImagePullError>,
    },
    /// Result of [`PodAction::RunSandbox`].
    SandboxStarted(Result<SandboxStatus, RunSandboxError>),
    /// Result of [`PodAction::StopSandbox`].
    SandboxStopped(SandboxId, Result<(), RuntimeError>),
    /// Result of [`PodAction::RemoveSandbox`].
    SandboxRemoved(SandboxId, Result<(), RuntimeError>),
    /// Result of [`PodAction::CreateContainer`].
    Created {
        /// Name of the container.
        container: String,
        /// Container id.
        outcome: Result<ContainerId, CreateContainerError>,
    },
    /// Result of [`PodAction::StartContainer`].
    Started {
        /// Name of the container.
        container: String,
        /// Whether the main process was started.
        outcome: Result<(), RuntimeError>,
    },
    /// Result of [`PodAction::RunHook`].
    HookFinished {
        /// Container id.
        id: ContainerId,
        /// Type of the hook.
        hook: LifecycleHook,
        /// Whether the hook succeeded.
        outcome: Result<(), HookError>,
    },
    /// Result of [`PodAction::StopContainer`].
    Stopped {
        /// Container id.
        id: ContainerId,
        /// Whether the container has stopped.
        outcome: Result<(), RuntimeError>,
    },
    /// Result of [`PodAction::Probe`].
    ProbeFinished {
        /// Container id.
        id: ContainerId,
        /// Type of the probe.
        kind: ProbeType,
        /// Outcome of the probe.
        outcome: ProbeResult,
    },
    /// The user of a container is known. Precedes [`PodEvent::Started`].
    UserResolved {
        /// Container id.
        id: ContainerId,
        /// User and groups of its first process.
        user: cri::ContainerUser,
    },
    /// Result of [`PodAction::Resize`].
    Resized {
        /// Container id.
        id: ContainerId,
        /// Whether the resources were changed.
        outcome: Result<(), ResizeError>,
    },
    /// Result of [`PodAction::WaitForEndpointDrain`]: no proxy routes to the pod any more, or the
    /// timeout is over.
    EndpointsDrained,
    /// Result of [`PodAction::PatchStatus`]: the new resource version of the pod.
    StatusPatched(Result<u64, StatusPatchError>),
    /// Result of [`PodAction::DeletePod`].
    Deleted(Result<(), Cause>),
    /// Node admission has rejected the pod.
    Rejected(AdmitRejection),
    /// The node stops all its pods. Can be sent again with a shorter grace period.
    NodeStopping {
        /// Why the node stops.
        reason: NodeStopReason,
        /// Maximum time for the containers to exit, if the pod's own grace period is not shorter.
        grace: Duration,
    },
    /// An API server is available after an outage. Failed actions are retried at once, and the
    /// volumes are updated.
    ServerReturned,
    /// The time of [`PodStateMachine::poll_timeout`](super::PodStateMachine::poll_timeout) has
    /// come.
    Tick,
}

/// Sandboxes and containers of one pod in the runtime.
#[derive(Clone, Debug)]
pub struct RuntimePodStatus {
    /// Start time of the listing: later changes may be missing.
    pub began: Timestamp,
    /// Sandboxes of the pod.
    pub sandboxes: Vec<SandboxStatus>,
    /// Containers of the pod.
    pub containers: Vec<ContainerStatus>,
}

/// Type of a lifecycle hook.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LifecycleHook {
    /// Runs right after the start.
    PostStart,
    /// Runs before the stop signal.
    PreStop,
}

/// Output of the state machine: an action to execute. The [`PodEvent`] variant that refers to an
/// action reports its result.
#[derive(Clone, Debug, PartialEq)]
#[allow(clippy::large_enum_variant)] // Actions are few and short-lived.
pub enum PodAction {
    /// Create the pod's directories and mount its volumes, or update their content.
    MountVolumes,
    /// Give the volumes and the devices of ResourceClaims back to their drivers, so that other pods
    /// and nodes can use them.
    ReleaseVolumes,
    /// Unmount the pod's volumes and remove its directories.
    UnmountVolumes,
    /// Provide the images of a container and of its volumes, according to their pull policies.
    PullImage {
        /// Name of the container.
        container: String,
    },
    /// Create a sandbox.
    RunSandbox {
        /// Number of the pod's sandbox.
        attempt: u32,
    },
    /// Stop all processes of a sandbox and tear down its network.
    StopSandbox(SandboxId),
    /// Remove a sandbox and its containers.
    RemoveSandbox(SandboxId),
    /// Create a container. Only requested when volumes, sandbox and image are ready.
    CreateContainer {
        /// Name of the container.
        container: String,
        /// Number of the container's instance.
        attempt: u32,
        /// Sandbox of the container.
        sandbox: SandboxStatus,
        /// Image of the container.
        image: Image,
        /// Requests and limits to use instead of those in the spec, while a resize is pending.
        resources: Option<ResourceRequirements>,
    },
    /// Start a created container.
    StartContainer {
        /// Name of the container.
        container: String,
        /// Container id.
        id: ContainerId,
    },
    /// Run a lifecycle hook of a container.
    RunHook {
        /// Name of the container.
        container: String,
        /// Container id.
        id: ContainerId,
        /// Type of the hook.
        hook: LifecycleHook,
        /// Time limit.
        timeout: Duration,
    },
    /// Stop a container.
    StopContainer {
        /// Container id.
        id: ContainerId,
        /// Time between the stop signal and the kill.
        grace: Duration,
    },
    /// Remove an exited container and its log. Has no result event.
    RemoveContainer {
        /// Container id.
        id: ContainerId,
    },
    /// Run a probe once.
    Probe {
        /// Name of the container.
        container: String,
        /// Container id.
        id: ContainerId,
        /// Type of the probe.
        kind: ProbeType,
        /// Time limit.
        timeout: Duration,
    },
    /// Apply the CPU and memory in the spec to a container and its pod, if the node has room for
    /// them.
    Resize {
        /// Name of the container.
        container: String,
        /// Container id.
        id: ContainerId,
        /// Only check that the node has room, because the container is restarted next.
        admit_only: bool,
    },
    /// Wait until no proxy routes to the pod any more.
    WaitForEndpointDrain {
        /// Time after which the containers get the stop signal anyway.
        timeout: Duration,
    },
    /// Send this strategic merge patch for the pod's status. It includes the uid as a precondition.
    PatchStatus(Value),
    /// Delete the pod in the API with grace period 0, if it still has this uid.
    DeletePod {
        /// `metadata.uid`.
        uid: String,
    },
    /// Record a Kubernetes event. Has no result event.
    RecordEvent(PodEventInfo),
    /// Write a notice to the agent's log. Has no result event.
    Log(PodNotice),
}

/// Kubernetes event about a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodEventInfo {
    /// Whether the event type is `Warning`.
    pub warning: bool,
    /// Reason, one word in CamelCase.
    pub reason: Cow<'static, str>,
    /// Human-readable message.
    pub message: String,
    /// For example `spec.containers{web}`; empty for events about the whole pod.
    pub field_path: String,
}
