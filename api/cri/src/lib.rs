//! Interface of a container runtime: sandboxes, containers and images. Modeled on CRI v1, without its transport.

mod auth;
pub mod build;
mod cdi;
mod exec_options;
pub mod fence;
pub mod metrics;
mod options;
pub mod sysctls;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

pub use auth::{AuthConfig, InvalidAuthField};
pub use cdi::{CdiDevices, NVIDIA_GPU_PREFIX, host_path};
pub use cni_core::{Attachment, NetworkStatus};
pub use exec_options::ExecOptions;
pub use options::{ProcessOptions, Rlimit, VolumeSeed, fs_group_mode};

/// Result of an asynchronous method of a [`ContainerRuntime`].
pub type RuntimeFuture<'a, T> = BoxFuture<'a, Result<T, RuntimeError>>;

/// Configuration of a pod's sandbox: its namespaces and its cgroup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SandboxConfig {
    /// `metadata.uid` of the pod. There is one live sandbox per pod and attempt.
    pub pod_uid: String,
    /// `metadata.name` of the pod.
    pub pod_name: String,
    /// `metadata.namespace` of the pod.
    pub pod_namespace: String,
    /// Number of this sandbox among the sandboxes of the same pod.
    pub attempt: u32,
    /// Host name inside the sandbox.
    pub hostname: String,
    /// Use the node's network namespace.
    pub host_network: bool,
    /// Network namespace that another container runtime has created for the pod. The sandbox then only connects it to the
    /// pod network, and cannot have containers.
    pub foreign_netns: Option<PathBuf>,
    /// Addresses of the pod's previous sandbox. It gets them again if they are free.
    pub previous_ips: Vec<IpAddr>,
    /// Further interfaces, on the LAN. The sandbox is not created unless all of them work.
    pub attachments: Vec<Attachment>,
    /// Use the node's PID namespace.
    pub host_pid: bool,
    /// Use the node's IPC namespace.
    pub host_ipc: bool,
    /// Share one PID namespace between the containers.
    pub share_process_namespace: bool,
    /// User namespace of the pod. `None` means the host's user namespace.
    pub user_namespace: Option<IdMapping>,
    /// Kernel parameters to set in the sandbox, by name.
    pub sysctls: BTreeMap<String, String>,
    /// DNS server that gets the pod's queries to Docker's address 127.0.0.11. Ignored with `host_network`.
    pub docker_dns: Option<Ipv4Addr>,
    /// Parent of the pod's cgroup.
    pub cgroup_parent: CgroupParent,
    /// Resource limits of the whole pod.
    pub resources: CgroupResources,
    /// Labels stored with the sandbox, to recognize it after a restart of the agent.
    pub labels: BTreeMap<String, String>,
}

/// Ids of a pod's user namespace: ids 0 to 65535 in the pod are as many ids of the host from `host_id` on. Users and
/// groups are mapped alike.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdMapping {
    /// Id of the pod's root user on the host.
    pub host_id: u32,
}

impl IdMapping {
    /// Number of ids.
    pub const LENGTH: u32 = 65536;

    /// Returns the id on the host of a user or group of the pod. `None` if the pod does not have it.
    pub fn to_host(self, id: u32) -> Option<u32> {
        (id < Self::LENGTH).then_some(self.host_id + id)
    }

    /// Whether a user or group of the host belongs to the pod.
    pub fn contains_host(self, id: u32) -> bool {
        id.checked_sub(self.host_id)
            .is_some_and(|id| id < Self::LENGTH)
    }
}

/// Parent cgroup of a pod. The kubelet chooses it by the pod's QoS class.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CgroupParent {
    /// `kubepods`, for guaranteed pods.
    Kubepods,
    /// `kubepods/burstable`
    Burstable,
    /// `kubepods/besteffort`
    BestEffort,
    /// `kubepods/besteffort/builds`, for the pods of builds, whatever their class.
    Builds,
}

/// CPU shares of a pod or container that requests no CPU time.
pub const MIN_CPU_SHARES: u64 = 2;

/// cgroup settings. `None` leaves the kernel's default.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CgroupResources {
    /// Relative weight in cgroup v1 units (2..=262144); v2 weights are computed from it.
    pub cpu_shares: Option<u64>,
    /// CFS quota in microseconds per period.
    pub cpu_quota_us: Option<i64>,
    /// CFS period in microseconds.
    pub cpu_period_us: Option<u64>,
    /// Hard memory limit in bytes.
    pub memory_limit_bytes: Option<i64>,
    /// Maximum number of processes and threads.
    pub pids_limit: Option<i64>,
    /// `oom_score_adj` of the first process.
    pub oom_score_adj: Option<i32>,
}

/// Id of a sandbox in its runtime.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SandboxId(pub String);

/// Id of a container in its runtime.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ContainerId(pub String);

/// Status of a sandbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SandboxStatus {
    /// Id in the runtime.
    pub id: SandboxId,
    /// `metadata.uid` of the pod.
    pub pod_uid: String,
    /// `metadata.name` of the pod.
    pub pod_name: String,
    /// `metadata.namespace` of the pod.
    pub pod_namespace: String,
    /// Number of this sandbox among the sandboxes of the same pod.
    pub attempt: u32,
    /// Whether its namespaces exist and its network is set up.
    pub ready: bool,
    /// Creation time.
    pub created_at: Timestamp,
    /// IP addresses; empty with the host's network.
    pub ips: Vec<IpAddr>,
    /// Labels from [`SandboxConfig::labels`].
    pub labels: BTreeMap<String, String>,
}

/// Configuration of a container to create in a sandbox.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContainerConfig {
    /// `name` in the pod's spec.
    pub name: String,
    /// Number of this instance of the container (`restartCount`).
    pub attempt: u32,
    /// Image name from the pod spec. Of several names of the image, the status reports this one.
    pub image: String,
    /// Image id as returned by [`ContainerRuntime::pull_image`] or [`ContainerRuntime::image_status`].
    pub image_id: String,
    /// Replaces the image's entrypoint if not empty.
    pub command: Vec<OsString>,
    /// Replaces the image's arguments if not empty, or if `command` is set.
    pub args: Vec<OsString>,
    /// Working directory. `None` means the image's working directory.
    pub working_dir: Option<String>,
    /// Environment variables in order, already expanded. They override the image's variables.
    pub env: Vec<(String, OsString)>,
    /// Volumes and files mounted into the container.
    pub mounts: Vec<Mount>,
    /// Devices of the node that the container may use, in addition to the default ones.
    pub devices: Vec<Device>,
    /// Devices that CDI specs describe. The container is not created unless it gets all of them.
    pub cdi_devices: CdiDevices,
    /// Path of the log file, which the shim writes in CRI format.
    pub log_path: PathBuf,
    /// Keep standard input open.
    pub stdin: bool,
    /// Close standard input after the first attach session.
    pub stdin_once: bool,
    /// Allocate a terminal.
    pub tty: bool,
    /// Container of the same sandbox whose PID namespace to use. `None`: a separate one.
    pub target_container: Option<String>,
    /// cgroup settings.
    pub resources: CgroupResources,
    /// Security settings.
    pub security: SecurityContext,
    /// Further settings of its process.
    pub process: ProcessOptions,
    /// Labels stored with the container, to recognize it after a restart of the agent.
    pub labels: BTreeMap<String, String>,
}

/// Path of the node, or image, that is mounted into a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mount {
    /// Absolute path on the node. Ignored if `image` is set.
    pub host_path: PathBuf,
    /// Image whose files are mounted, always read-only.
    pub image: Option<ImageMount>,
    /// Absolute path in the container.
    pub container_path: PathBuf,
    /// Mount it read-only.
    pub read_only: bool,
    /// Further options of the bind mount, for example `noexec`.
    pub options: Vec<String>,
    /// `mountPropagation`.
    pub propagation: MountPropagation,
}

impl Mount {
    /// Returns a bind mount of a path of the node, without propagation and further options.
    pub fn bind(host_path: PathBuf, container_path: PathBuf, read_only: bool) -> Mount {
        let propagation = MountPropagation::None;
        Mount {
            host_path,
            image: None,
            container_path,
            read_only,
            options: Vec::new(),
            propagation,
        }
    }
}

/// Block or character device of the node in a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Device {
    /// Absolute path on the node.
    pub host_path: PathBuf,
    /// Absolute path in the container. It need not be in `/dev`.
    pub container_path: PathBuf,
    /// Allowed access: any of the letters `r` (read), `w` (write) and `m` (mknod).
    pub permissions: String,
}

/// Files of an image as the source of a [`Mount`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageMount {
    /// Name or id of an image that the node has.
    pub reference: String,
    /// File or directory in the image. Empty for all of it.
    pub sub_path: PathBuf,
}

/// `mountPropagation` of a volume mount.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MountPropagation {
    /// Private.
    #[default]
    None,
    /// rslave.
    HostToContainer,
    /// rshared.
    Bidirectional,
}

/// Security settings, merged from the `securityContext` of the pod and the container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SecurityContext {
    /// User id. `None`: the user of the image.
    pub run_as_user: Option<i64>,
    /// Group id. `None`: the group of the image.
    pub run_as_group: Option<i64>,
    /// Refuse to start as uid 0.
    pub run_as_non_root: bool,
    /// Supplemental groups (`fsGroup`, `supplementalGroups`).
    pub supplemental_groups: Vec<i64>,
    /// Do not add the groups that `/etc/group` of the image gives the user (`supplementalGroupsPolicy: Strict`).
    pub strict_groups: bool,
    /// Privileged container: all devices and capabilities, no seccomp.
    pub privileged: bool,
    /// Hide no files of `/proc`, and allow writing to it (`procMount: Unmasked`).
    pub unmasked_proc: bool,
    /// Mount the root file system read-only.
    pub read_only_root: bool,
    /// Set `no_new_privs`.
    pub no_new_privileges: bool,
    /// Capabilities added to the runtime's default set, without `CAP_`; `ALL` means all.
    pub capabilities_add: Vec<String>,
    /// Capabilities removed from the runtime's default set; `ALL` means all.
    pub capabilities_drop: Vec<String>,
    /// System call filter.
    pub seccomp: SeccompMode,
    /// Do not apply the runtime's AppArmor profile.
    pub app_armor_unconfined: bool,
}

/// `seccompProfile`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum SeccompMode {
    /// Default profile of the runtime.
    #[default]
    RuntimeDefault,
    /// No filter.
    Unconfined,
    /// Path of a profile on the node, in OCI JSON format.
    Localhost(PathBuf),
}

/// Status of a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerStatus {
    /// Id in the runtime.
    pub id: ContainerId,
    /// Sandbox of the container.
    pub sandbox: SandboxId,
    /// `name` in the pod's spec.
    pub name: String,
    /// Number of this instance of the container.
    pub attempt: u32,
    /// Image name from the pod spec.
    pub image: String,
    /// The image as `name@digest` of its manifest, or its id if it has no name.
    pub image_id: String,
    /// State.
    pub state: ContainerState,
    /// Path of the log file.
    pub log_path: PathBuf,
    /// Labels from [`ContainerConfig::labels`].
    pub labels: BTreeMap<String, String>,
}

/// Identity with which the first process of a container was started, as the container sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerUser {
    /// User id.
    pub uid: u32,
    /// Primary group.
    pub gid: u32,
    /// All groups, including those from the image's `/etc/group`.
    pub groups: Vec<u32>,
}

/// State of a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ContainerState {
    /// Created, but not started.
    Created,
    /// Its main process is running.
    Running {
        /// Start time.
        started_at: Timestamp,
    },
    /// Its main process has exited.
    Exited {
        /// Start time.
        started_at: Option<Timestamp>,
        /// Exit time.
        finished_at: Timestamp,
        /// Exit status, or 128 + signal.
        exit_code: i32,
        /// Killed by the kernel because it was out of memory.
        oom_killed: bool,
        /// `Error`, `Completed`, `OOMKilled`, `StartError`, …
        reason: String,
        /// Human-readable reason why it could not start.
        message: String,
    },
}

/// Notification that containers of a pod have changed. It has no state; the receiver relists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RuntimeEvent {
    /// `metadata.uid` of the pod.
    pub pod_uid: String,
}

/// Result of a command in a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExecSyncResponse {
    /// Exit status.
    pub exit_code: i32,
    /// Standard output, truncated to 16 KiB.
    pub stdout: Bytes,
    /// Standard error, truncated to 16 KiB.
    pub stderr: Bytes,
}

/// Command to run interactively.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExecRequest {
    /// Program and arguments.
    pub command: Vec<String>,
    /// Connect standard input.
    pub stdin: bool,
    /// Allocate a terminal.
    pub tty: bool,
    /// Columns and rows that the terminal has when the command starts.
    pub terminal_size: Option<(u16, u16)>,
}

/// Input of an interactive session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamInput {
    /// Data for standard input.
    Stdin(Bytes),
    /// End of standard input.
    CloseStdin,
    /// New terminal size in characters.
    Resize {
        /// Columns.
        width: u16,
        /// Rows.
        height: u16,
    },
}

/// Output of an interactive session; `Exit` is the last item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamOutput {
    /// Data from standard output (with a terminal: all output).
    Stdout(Bytes),
    /// Data from standard error.
    Stderr(Bytes),
    /// Exit status of the command, or for attach of the container.
    Exit(i32),
}

/// Sink for the input of an interactive session. It is only ready when the session can accept more input.
pub type StreamSink = Pin<Box<dyn futures::Sink<StreamInput, Error = RuntimeError> + Send>>;

/// Interactive session of exec or attach.
pub struct StreamSession {
    /// Input of the process.
    pub input: StreamSink,
    /// Output of the process.
    pub output: BoxStream<'static, Result<StreamOutput, RuntimeError>>,
}

/// Image on the node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Image {
    /// Digest of its configuration, `sha256:…`.
    pub id: String,
    /// `name:tag` references.
    pub tags: Vec<String>,
    /// `name@sha256:…` references.
    pub digests: Vec<String>,
    /// Size on disk in bytes.
    pub size_bytes: u64,
    /// User from the image configuration, as written there.
    pub user: String,
    /// Variables from the image configuration, as `NAME=value`.
    pub env: Vec<String>,
    /// Whether it was loaded from an archive or built on the node, so that it may not exist in any registry.
    pub imported: bool,
    /// Whether garbage collection must keep it, because it could not be pulled again.
    pub pinned: bool,
    /// Time of the pull or the last use by a container. `None`: unknown, treated as the longest ago.
    pub last_used_at: Option<Timestamp>,
}

/// Resource usage of a container at one time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerStats {
    /// Id of the container.
    pub id: ContainerId,
    /// Cumulative CPU time since its start.
    pub cpu_usage: Duration,
    /// Cumulative time for which its CPU limit has stopped it.
    pub cpu_throttled: Duration,
    /// Cumulative periods of its CPU limit.
    pub cpu_periods: CpuPeriods,
    /// Memory that cannot be reclaimed easily, in bytes.
    pub memory_working_set_bytes: u64,
    /// All memory, including the page cache, in bytes.
    pub memory_usage_bytes: u64,
    /// Anonymous memory, in bytes.
    pub memory_rss_bytes: u64,
}

/// Numbers of CFS periods. They are zero without a CPU limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CpuPeriods {
    /// Periods in which the container ran.
    pub total: u64,
    /// Periods in which it reached its quota.
    pub throttled: u64,
}

/// Resource usage of the whole node at one time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeStats {
    /// Cumulative CPU time since a fixed point in time.
    pub cpu_usage: Duration,
    /// Memory that cannot be reclaimed easily, in bytes.
    pub memory_working_set_bytes: u64,
    /// All memory, including the page cache, in bytes.
    pub memory_usage_bytes: u64,
    /// Anonymous memory, in bytes.
    pub memory_rss_bytes: u64,
}

/// Resources that a node may use. `None`: all that the host has, or unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeLimits {
    /// CPU in millicores.
    pub cpu_milli: Option<i64>,
    /// Memory in bytes.
    pub memory_bytes: Option<i64>,
    /// Number of processes and threads.
    pub pids: Option<i64>,
}

/// Error of a container runtime.
#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq)]
pub enum RuntimeError {
    /// The sandbox, container or image does not exist.
    #[error("{what} not found")]
    NotFound {
        /// Name of the missing object.
        what: String,
    },
    /// The image reference cannot be parsed.
    #[error("couldn't parse image name {reference:?}: {detail}")]
    InvalidImageName {
        /// Image reference from the pod spec.
        reference: String,
        /// Parse error.
        detail: String,
    },
    /// No connection can be made to the registry, nor to any of its mirrors.
    #[error("failed to pull image {reference:?}: {detail}")]
    RegistryUnavailable {
        /// Image reference from the pod spec.
        reference: String,
        /// Error from the network.
        detail: String,
    },
    /// The registry rejected the request, or the image is invalid.
    #[error("failed to pull image {reference:?}: {detail}")]
    Pull {
        /// Image reference from the pod spec.
        reference: String,
        /// Error from the registry or the network.
        detail: String,
    },
    /// The configuration from the pod and the image is invalid.
    #[error("{0}")]
    InvalidConfig(String),
    /// The main process could not be started.
    #[error("{0}")]
    Start(String),
    /// The command timed out.
    #[error("command timed out after {0:?}")]
    Timeout(Duration),
    /// The disk, the kernel or a shim failed.
    #[error("{0}")]
    Internal(String),
}

/// Container runtime of a node. Calls are idempotent where they are in CRI.
pub trait ContainerRuntime: Send + Sync {
    /// Returns name and version, for `status.nodeInfo.containerRuntimeVersion`.
    fn version(&self) -> String;
    /// Returns why the pod network is not ready, or `None` if it is.
    fn network_not_ready(&self) -> BoxFuture<'_, Option<String>>;
    /// Creates a sandbox and sets up its network.
    fn run_sandbox(&self, config: SandboxConfig) -> RuntimeFuture<'_, SandboxStatus>;
    /// Kills the remaining processes of the sandbox and tears down its network.
    fn stop_sandbox<'a>(&'a self, id: &'a SandboxId) -> RuntimeFuture<'a, ()>;
    /// Removes the sandbox and its containers.
    fn remove_sandbox<'a>(&'a self, id: &'a SandboxId) -> RuntimeFuture<'a, ()>;
    /// Lists all sandboxes, even if a previous agent process created them.
    fn list_sandboxes(&self) -> RuntimeFuture<'_, Vec<SandboxStatus>>;
    /// Returns the path of the sandbox's network namespace, or `None` if it is the agent's own.
    fn network_namespace<'a>(&'a self, id: &'a SandboxId) -> RuntimeFuture<'a, Option<PathBuf>>;
    /// Returns the names of the node's interfaces that can be the parent of an [`Attachment`].
    fn parent_interfaces(&self) -> RuntimeFuture<'_, Vec<String>>;
    /// Returns the status of all interfaces of a pod's ready sandbox, starting with the interface
    /// of the pod network. Empty if it has none.
    fn network_status(&self, pod_uid: &str) -> Vec<NetworkStatus>;
    /// Creates a container without starting it.
    fn create_container<'a>(
        &'a self,
        sandbox: &'a SandboxId,
        config: ContainerConfig,
    ) -> RuntimeFuture<'a, ContainerId>;
    /// Fills a volume, unless it has data or was filled before. Returns whether it has got files.
    fn seed_volume(&self, seed: VolumeSeed) -> RuntimeFuture<'_, bool>;
    /// Returns the highest value that a container can get for a resource limit such as `nofile`. `None` if unknown.
    fn hard_rlimit(&self, name: &str) -> Option<u64>;
    /// Returns why containers on this host get no AppArmor profile. `None` if they get a profile.
    fn app_armor_obstacle(&self) -> Option<String>;
    /// Starts a created container.
    fn start_container<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, ()>;
    /// Sends the stop signal, waits up to `grace`, then kills the container.
    fn stop_container<'a>(&'a self, id: &'a ContainerId, grace: Duration) -> RuntimeFuture<'a, ()>;
    /// Changes the limits of a pod, and the limits of its container unless the container has
    /// exited.
    fn resize_container<'a>(
        &'a self,
        id: &'a ContainerId,
        container: CgroupResources,
        pod: CgroupResources,
    ) -> RuntimeFuture<'a, ()>;
    /// Removes a stopped container, but not its log.
    fn remove_container<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, ()>;
    /// Lists all containers, even if a previous agent process created them.
    fn list_containers(&self) -> RuntimeFuture<'_, Vec<ContainerStatus>>;
    /// Starts a new log file after rotation.
    fn reopen_log<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, ()>;
    /// Runs a command and waits until it exits.
    fn exec_sync<'a>(
        &'a self,
        id: &'a ContainerId,
        command: Vec<String>,
        timeout: Duration,
    ) -> RuntimeFuture<'a, ExecSyncResponse>;
    /// Starts a command with interactive streams.
    fn exec<'a>(
        &'a self,
        id: &'a ContainerId,
        config: ExecRequest,
    ) -> RuntimeFuture<'a, StreamSession>;
    /// Connects to the streams of the container's main process.
    fn attach<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, StreamSession>;
    /// Runs a command of a build: see [`build::BuildPod::run`]. `files` are the pod's `/etc/hosts` and the like. Its
    /// container is in no list of this trait.
    fn run_build_step<'a>(
        &'a self,
        sandbox: &'a SandboxId,
        step: build::StepConfig,
        files: Vec<Mount>,
        output: futures::channel::mpsc::Sender<Bytes>,
    ) -> RuntimeFuture<'a, build::StepExit>;
    /// Returns the ids of a sandbox's user namespace. `None` if it uses the host's ids.
    fn id_mapping(&self, sandbox: &SandboxId) -> Option<IdMapping>;
    /// Returns the resource usage of all running containers.
    fn stats(&self) -> RuntimeFuture<'_, Vec<ContainerStats>>;
    /// Returns the directory on the node with all files that a container has written outside of its mounts.
    fn container_dir(&self, id: &ContainerId) -> Option<PathBuf>;
    /// Returns the detailed metrics of one container. `None` if it does not run. Blocks.
    fn container_metrics(&self, id: &ContainerId) -> Option<metrics::CgroupMetrics>;
    /// Returns the user of a container that was started. `None` if it is unknown.
    fn container_user(&self, id: &ContainerId) -> Option<ContainerUser>;
    /// Returns the resource usage of the whole node.
    fn node_stats(&self) -> RuntimeFuture<'_, NodeStats>;
    /// Returns the limits of the node, as they were when the runtime started.
    fn node_limits(&self) -> NodeLimits;
    /// Sets the limits of all pods together, and removes those that `resources` does not have.
    fn limit_pods(&self, resources: CgroupResources) -> RuntimeFuture<'_, ()>;
    /// Limits all builds together to the memory that they use and `spare` more bytes, and gives them the lowest CPU
    /// weight. Returns the memory limit. The pod of a build must be running.
    fn limit_builds(&self, spare: u64) -> RuntimeFuture<'_, u64>;
    /// Returns the bytes that are left below the memory limits of the node and of its pods. `None`
    /// without limits.
    fn available_memory(&self) -> Option<u64>;
    /// Returns detailed metrics of the node, and of its ready sandboxes and running containers.
    fn metrics(&self) -> RuntimeFuture<'_, Vec<metrics::CgroupMetrics>>;
    /// Returns a stream of changes. Events can be lost if the receiver is slow; then it must relist all pods.
    fn events(&self) -> BoxStream<'static, RuntimeEvent>;
    /// Returns the image with this name, if the node has it.
    fn image_status<'a>(&'a self, reference: &'a str) -> RuntimeFuture<'a, Option<Image>>;
    /// Pulls an image. Returns the same as [`ContainerRuntime::image_status`].
    fn pull_image<'a>(
        &'a self,
        reference: &'a str,
        auth: Option<AuthConfig>,
    ) -> RuntimeFuture<'a, Image>;
    /// Lists all images on the node.
    fn list_images(&self) -> RuntimeFuture<'_, Vec<Image>>;
    /// Removes an image that no container uses.
    fn remove_image<'a>(&'a self, id: &'a str) -> RuntimeFuture<'a, ()>;
}
