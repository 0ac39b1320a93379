//! Interface between a build and the pod in which its commands run. CRI has no such calls.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use bytes::Bytes;
use futures::channel::mpsc;
use futures::future::BoxFuture;

use crate::{AuthConfig, IdMapping, RuntimeError};

/// Image of the only container of a build's pod. Every node has it, and its process only waits for a signal.
pub const PAUSE_IMAGE: &str = "orlop.dev/pause:1";

/// Command of a `RUN` instruction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StepConfig {
    /// Unpacked layers of the root file system, lowest first. May be empty.
    pub layers: Vec<PathBuf>,
    /// Path that does not exist, in the data directory of the node. After a command that has succeeded, it is the upper
    /// directory of the overlay. Owners in it are ids of the host: see [`BuildPod::id_mapping`]. It also has the mount
    /// points that the runtime has created.
    pub changes: PathBuf,
    /// Program and arguments.
    pub args: Vec<String>,
    /// Environment. `HOME` defaults to the home directory of the user.
    pub env: Vec<(String, String)>,
    /// `USER`, as written there. Empty for root.
    pub user: String,
    /// Absolute working directory.
    pub working_dir: String,
    /// Further mounts.
    pub mounts: Vec<StepMount>,
    /// Run in a network namespace that has only a loopback interface.
    pub without_network: bool,
}

/// Mount of a `RUN` instruction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepMount {
    /// Source of the mount.
    pub source: StepMountSource,
    /// Absolute path in the container.
    pub target: PathBuf,
}

/// Content of a [`StepMount`]. Owners of files are ids as the container sees them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StepMountSource {
    /// File or directory of the node. No container may be able to replace it or one of its parents.
    Path {
        /// Absolute path.
        path: PathBuf,
        /// Whether the command cannot change it.
        read_only: bool,
    },
    /// Read-only files of unpacked layers.
    Layers {
        /// Directories, lowest first.
        layers: Vec<PathBuf>,
        /// File or directory in them, relative to their root.
        sub_path: PathBuf,
    },
    /// Read-only file that is only in memory.
    Secret {
        /// Content.
        data: Bytes,
        /// Owner.
        uid: u32,
        /// Group.
        gid: u32,
        /// Permission bits.
        mode: u32,
    },
    /// Empty directory in memory.
    Tmpfs {
        /// Maximum size in bytes.
        size: Option<u64>,
    },
}

/// How a command has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StepExit {
    /// Exit status, or 128 + signal.
    pub code: i32,
    /// Whether the kernel has killed it for lack of memory.
    pub oom_killed: bool,
}

/// Root file system and image of a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerFiles {
    /// Unpacked layers of the image, lowest first.
    pub layers: Vec<PathBuf>,
    /// Upper directory of the overlay. No other container, also no later one of the same name, has this path.
    pub upper: PathBuf,
    /// Ids of the pod's user namespace. `None` if it uses the host's ids.
    pub id_mapping: Option<IdMapping>,
    /// Absolute paths in the container at which volumes and files are mounted.
    pub mount_targets: Vec<PathBuf>,
    /// Configuration of the image, as JSON.
    pub config: Vec<u8>,
    /// Name of the image with its digest, if it has one.
    pub reference: Option<String>,
}

/// Running pod of a build.
pub trait BuildPod: Send + Sync {
    /// Returns the namespace of the pod.
    fn namespace(&self) -> &str;
    /// Returns the ids of the pod's user namespace. `None` if it uses the host's ids.
    fn id_mapping(&self) -> Option<IdMapping>;
    /// Runs a command in a container of the pod, and sends its standard output and error to `output`. Several can run at
    /// once. If the future is dropped, or the agent is killed, the container is killed and removed.
    fn run(
        &self,
        step: StepConfig,
        output: mpsc::Sender<Bytes>,
    ) -> BoxFuture<'_, Result<StepExit, RuntimeError>>;
    /// Adds lines to the log of the build.
    fn log(&self, _text: &str, _has_secrets: bool) {}
    /// Returns which memory limit has killed a command, and what the user can do about it.
    fn memory_advice(&self) -> String;
    /// Returns the credentials for an image from the pod's pull secrets, in the order in which to try them.
    fn pull_credentials<'a>(&'a self, image: &'a str) -> BoxFuture<'a, Vec<AuthConfig>>;
    /// Returns the name servers of the pod.
    fn name_servers(&self) -> Vec<SocketAddr>;
    /// Returns the path of the pod's network namespace.
    fn network_namespace(&self) -> io::Result<PathBuf>;
}
