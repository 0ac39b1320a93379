//! Files in a container's directory through which the agent and the shim exchange data.
//!
//! The agent writes a [`ShimConfig`] when it creates the container. The shim writes a
//! [`StartRecord`] when the program runs, and an [`ExitRecord`] when it has ended. The records let
//! a restarted agent find out what happened in its absence.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use atomic_file::{Access, Durability};
use serde::{Deserialize, Serialize};

use super::user_namespace::UserNamespace;

/// File name of the [`ShimConfig`].
pub const TASK_FILE: &str = "task.json";
/// File name of the [`StartRecord`].
pub const STARTED_FILE: &str = "started.json";
/// File name of the [`ExitRecord`].
pub const EXITED_FILE: &str = "exited.json";
/// File name of the shim's socket.
pub const SOCKET_FILE: &str = "shim.sock";

/// Mount option for volumes of a container in a user namespace: maps the owners of the files into
/// it. The shim does this itself, because libcontainer does not support the option.
pub const MAP_OWNERS: &str = "ridmap";

/// Mount point of a volume with the host's `/dev`, until the init process moves it to `/dev`.
/// libcontainer would try to create its devices and links in it.
pub const HOST_DEV: &str = "/dev/.host";

/// Access to the host's `/dev` as the container's own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HostDev {
    /// Files can be created and removed.
    Writable,
    /// The mount is read-only.
    ReadOnly,
}

/// Configuration with which the shim starts the container.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ShimConfig {
    /// Layers of the root file system, topmost first, relative to `layers_dir`.
    pub layers: Vec<String>,
    /// Directory of the image layers.
    pub layers_dir: PathBuf,
    /// Directories that the image declares with `VOLUME`.
    #[serde(default)]
    pub declared_volumes: Vec<PathBuf>,
    /// Images that are mounted as volumes.
    #[serde(default)]
    pub image_volumes: Vec<ImageVolume>,
    /// The container's init process.
    pub process: ProcessSpec,
    /// Directories of the container's cgroup, one per hierarchy.
    pub cgroups: Vec<PathBuf>,
    /// Cgroup path below the mount point of each hierarchy.
    pub cgroup_path: String,
    /// `oom_score_adj` of the container's processes.
    pub oom_score_adj: Option<i32>,
    /// Path of the log file.
    pub log_path: PathBuf,
    /// Whether stdin is open.
    pub stdin: bool,
    /// Whether stdin closes when the first attach session ends.
    pub stdin_once: bool,
    /// See [`cri::ProcessOptions::foreground`].
    #[serde(default)]
    pub foreground: bool,
    /// Whether a mount has `Bidirectional` propagation.
    pub shared_mounts: bool,
    /// Volume at [`HOST_DEV`].
    pub host_dev: Option<HostDev>,
    /// PID namespace of the container.
    pub pid_namespace: PidNamespace,
    /// Whether the root file system is read-only.
    pub read_only_root: bool,
    /// Whether the cgroup file systems are read-only.
    pub read_only_cgroups: bool,
    /// Whether device nodes in the image can be used.
    pub image_devices: bool,
    /// User namespace of the container, or `None` if it uses the host's namespace.
    pub user_namespace: Option<UserNamespace>,
    /// Boot id of the host.
    pub boot_id: String,
    /// What the container is for.
    #[serde(default)]
    pub purpose: Purpose,
}

/// What a container is for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purpose {
    /// It runs the program of a container of a pod.
    #[default]
    Workload,
    /// It has no program, and only waits for SIGTERM.
    Pause,
    /// It runs a command of a build. The connection that starts it receives all its output, and the
    /// container is killed when that closes. Its layers are absolute paths.
    BuildStep {
        /// Whether it has a new network namespace, instead of the pod's namespace.
        without_network: bool,
    },
}

impl Purpose {
    /// Whether the container runs a command of a build.
    pub fn is_build_step(self) -> bool {
        matches!(self, Purpose::BuildStep { .. })
    }
}

/// Image that is mounted as a volume.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ImageVolume {
    /// Image name, for error messages.
    pub reference: String,
    /// Image id.
    pub id: String,
    /// Layers, like [`ShimConfig::layers`].
    pub layers: Vec<String>,
    /// File or directory in the image. Empty for all of it.
    pub sub_path: PathBuf,
    /// Path in the container's directory at which the shim provides it: the source of a bind mount
    /// in the OCI spec.
    pub source: PathBuf,
}

/// PID namespace of a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PidNamespace {
    /// A new namespace. When its init process exits, the kernel kills all processes in it.
    New,
    /// The host's namespace.
    Host,
    /// The pod's namespace, pinned at this path. Its procfs is next to it, see [`PROCFS_DIR`].
    Pod(PathBuf),
    /// The namespace of another container, which has this directory (`kubectl debug --target`).
    Container(PathBuf),
}

/// Name of the directory at which the shim mounts the procfs of a PID namespace that containers
/// join: next to the pod's pinned namespaces, or in the directory of the joining container.
pub const PROCFS_DIR: &str = "proc";

/// Command, user and privileges of a process in a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessSpec {
    /// Program and arguments.
    #[serde(with = "super::os_strings")]
    pub args: Vec<OsString>,
    /// Environment as `NAME=value`.
    #[serde(with = "super::os_strings")]
    pub env: Vec<OsString>,
    /// Working directory.
    pub cwd: String,
    /// `User` of the image configuration, or what replaces it. Names are resolved in the container.
    pub image_user: String,
    /// Whether the resolved user must not be root.
    #[serde(default)]
    pub non_root: bool,
    /// User id. Default: from `image_user`.
    pub uid: Option<u32>,
    /// Group id. Default: from `image_user`.
    pub gid: Option<u32>,
    /// Supplementary groups.
    pub groups: Vec<u32>,
    /// Further supplementary groups, as names or numbers.
    #[serde(default)]
    pub group_names: Vec<String>,
    /// Whether the process gets only these groups, and none from the container's group file.
    #[serde(default)]
    pub strict_groups: bool,
    /// Resource limits by name.
    #[serde(default)]
    pub rlimits: BTreeMap<String, cri::Rlimit>,
    /// Whether the container's first process only supervises the program.
    #[serde(default)]
    pub init: bool,
    /// Capabilities as a bit mask: the bounding set, and for uid 0 also the effective and permitted
    /// sets.
    pub capabilities: u64,
    /// Whether to set `no_new_privs`.
    pub no_new_privileges: bool,
    /// Compiled seccomp filters, installed in this order.
    pub seccomp: Vec<PathBuf>,
    /// Name of a loaded AppArmor profile. `None` leaves the process unconfined.
    #[serde(default)]
    pub app_armor_profile: Option<String>,
    /// Whether the process gets a TTY.
    pub tty: bool,
}

/// Additional process to run in a running container.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ExecSpec {
    /// Program and arguments.
    pub args: Vec<String>,
    /// Whether stdin is connected.
    pub stdin: bool,
    /// Whether the process gets a TTY.
    pub tty: bool,
    /// Initial columns and rows of the TTY.
    pub terminal_size: Option<(u16, u16)>,
    /// Whether the process is killed when the connection closes.
    pub kill_on_close: bool,
}

/// Written when the init process has started.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StartRecord {
    /// Pid of the init process, on the host.
    pub pid: i32,
    /// Start time of the init process in clock ticks since boot. Detects that the pid was reused.
    pub pid_start: u64,
    /// Pid of the shim.
    pub shim: i32,
    /// Start time of the shim, like `pid_start`.
    pub shim_start: u64,
    /// User and groups of the init process.
    pub user: Option<cri::ContainerUser>,
    /// Unix time in nanoseconds.
    pub at: i64,
    /// Boot id of the host.
    pub boot_id: String,
}

/// Written when the init process has exited or could not be started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitRecord {
    /// Exit code, or 128 + signal.
    pub code: i32,
    /// Unix time in nanoseconds.
    pub at: i64,
    /// Whether the kernel's OOM killer killed a process of the container.
    pub oom_killed: bool,
    /// Why the container could not be started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_error: Option<String>,
    /// Whether the exit code is unknown because the shim was killed.
    #[serde(default)]
    pub lost: bool,
}

impl ExitRecord {
    /// Returns the record of a process that has just exited with `code`.
    pub fn now(code: i32) -> ExitRecord {
        ExitRecord {
            code,
            at: super::syscalls::now_ns(),
            oom_killed: false,
            start_error: None,
            lost: false,
        }
    }
}

/// Writes a record atomically.
pub(crate) fn write<T: Serialize>(path: &Path, record: &T) -> io::Result<()> {
    let bytes = serde_json::to_vec(record).map_err(io::Error::other)?;
    atomic_file::write(path, &bytes, Access::Umask, Durability::Unsynced)
}
