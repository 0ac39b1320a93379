//! Container options that Docker has and CRI lacks: settings of the process, and volumes filled from an image.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// Settings of a container's process. The default changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProcessOptions {
    /// `USER` or `USER:GROUP` instead of the image's. With a group, `/etc/group` adds no further ones.
    pub user: Option<String>,
    /// Further supplementary groups: names in the container's `/etc/group`, or numbers.
    pub groups: Vec<String>,
    /// Resource limits by name, such as `nofile`. The runtime never raises a hard limit.
    pub rlimits: BTreeMap<String, Rlimit>,
    /// Number of the signal that stops the container. `None` means the image's stop signal.
    pub stop_signal: Option<i32>,
    /// Run the program as the child of a process that forwards signals and reaps orphans.
    pub init: bool,
    /// Keep the output for the first client that attaches, pass it on at that client's speed, and log stdout only if it
    /// is a TTY.
    pub foreground: bool,
    /// Let the OOM killer kill one process, instead of all processes of the container.
    pub single_process_oom_kill: bool,
}

/// Resource limit of setrlimit(2). `u64::MAX` means none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rlimit {
    /// Limit that the kernel enforces.
    pub soft: u64,
    /// Maximum to which a process can raise `soft`.
    pub hard: u64,
}

/// Directory of an image with which a volume is filled if it is empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeSeed {
    /// Name or id of an image that the node has.
    pub image: String,
    /// Directory in the image. Its symlinks are resolved inside the image.
    pub path: PathBuf,
    /// Whether it is an error if the image has no such directory.
    pub required: bool,
    /// Directory of the node to fill. Containers may be using it.
    pub target: PathBuf,
    /// Group that gets the files, with [`fs_group_mode`].
    pub fs_group: Option<u32>,
}

/// Returns the permission bits that the `fsGroup` of a pod needs on a file or directory of a volume.
pub fn fs_group_mode(is_directory: bool) -> u32 {
    if is_directory { 0o2770 } else { 0o660 }
}
