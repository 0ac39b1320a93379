//! Devices of the Container Device Interface (CDI) in the configuration of a container.

use std::path::{Path, PathBuf};

/// Start of the names of the devices in the spec that `nvidia-ctk cdi generate` writes.
pub const NVIDIA_GPU_PREFIX: &str = "nvidia.com/gpu=";

/// CDI devices of a container. The runtime finds what they consist of in the node's CDI specs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CdiDevices {
    /// Fully qualified names, such as `nvidia.com/gpu=0`.
    pub names: Vec<String>,
    /// Directories of a node that shares its host: the path that drivers use, and the path on the host.
    pub node_dirs: Vec<(PathBuf, PathBuf)>,
}

impl CdiDevices {
    /// Adds the devices that the container does not have yet.
    pub fn add(&mut self, names: impl IntoIterator<Item = String>) {
        for name in names {
            if !self.names.contains(&name) {
                self.names.push(name);
            }
        }
    }
}

/// Returns where a path of a node is on the host. `node_dirs` is as in [`CdiDevices::node_dirs`].
pub fn host_path(node_dirs: &[(PathBuf, PathBuf)], path: &Path) -> PathBuf {
    let on_host = node_dirs
        .iter()
        .find_map(|(dir, own)| Some(own.join(path.strip_prefix(dir).ok()?)));
    on_host.unwrap_or_else(|| path.to_owned())
}
