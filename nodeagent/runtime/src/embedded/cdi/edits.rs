//! `containerEdits` of CDI specs, and how they change a container.

use std::path::{Path, PathBuf};

use cri::{ContainerConfig, IdMapping, MountPropagation};
use serde::Deserialize;
use serde_json::{Value, json};

use super::CdiError;
use super::device_node::{DeviceNode, NodeUser};
use super::hooks::Hook;
use crate::shim::bundle::ProcessSpec;

/// Changes to a container. Unknown fields, such as `netDevices` and `intelRdt`, are an error: the
/// container would start without a part of its device.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct ContainerEdits {
    env: Vec<String>,
    device_nodes: Vec<DeviceNode>,
    mounts: Vec<Mount>,
    hooks: Vec<Hook>,
    additional_gids: Vec<u32>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Mount {
    host_path: PathBuf,
    container_path: PathBuf,
    options: Vec<String>,
    /// Type of the file system. Empty for a bind mount.
    r#type: String,
}

// === impl ContainerEdits ===

impl ContainerEdits {
    /// Adds later edits. Their device nodes and mounts replace those at the same path.
    pub(super) fn append(&mut self, later: Self) {
        self.env.extend(later.env);
        for node in later.device_nodes {
            self.device_nodes
                .retain(|earlier| earlier.path != node.path);
            self.device_nodes.push(node);
        }
        for mount in later.mounts {
            self.mounts
                .retain(|earlier| earlier.container_path != mount.container_path);
            self.mounts.push(mount);
        }
        self.hooks.extend(later.hooks);
        self.additional_gids.extend(later.additional_gids);
    }

    /// Returns a source of a bind mount that the host does not have.
    pub(super) fn missing_source(&self) -> Option<PathBuf> {
        self.mounts
            .iter()
            .find(|mount| mount.is_bind() && !mount.host_path.exists())
            .map(|mount| mount.host_path.clone())
    }

    /// Checks the edits, and adds their environment variables, bind mounts and groups. They take
    /// precedence over the settings of the pod, as in containerd.
    pub(in crate::embedded) fn configure(
        &self,
        config: &mut ContainerConfig,
    ) -> Result<(), CdiError> {
        self.hooks.iter().try_for_each(Hook::check)?;
        let mounts = self.mounts.iter().map(|mount| &mount.container_path);
        let sources = self
            .mounts
            .iter()
            .filter(|mount| mount.is_bind())
            .map(|mount| &mount.host_path);
        let mut paths = mounts
            .chain(sources)
            .chain(self.device_nodes.iter().map(|node| &node.path));
        if let Some(path) = paths.find(|path| !path.is_absolute()) {
            return Err(CdiError::RelativePath(path.clone()));
        }

        for pair in &self.env {
            let parts = pair.split_once('=').filter(|(name, _)| !name.is_empty());
            let (name, value) = parts.ok_or_else(|| CdiError::Env(pair.clone()))?;
            config.env.push((name.to_owned(), value.into()));
        }

        for mount in &self.mounts {
            config
                .mounts
                .retain(|existing| existing.container_path != mount.container_path);
            if mount.is_bind() {
                config
                    .mounts
                    .push(mount.as_bind_mount(&config.cdi_devices.node_dirs));
            }
        }

        // The specification ignores the group 0.
        let groups = self.additional_gids.iter().filter(|gid| **gid != 0);
        config
            .security
            .supplemental_groups
            .extend(groups.map(|gid| i64::from(*gid)));
        Ok(())
    }

    /// Adds the device nodes. Nodes that differ from the host's are created in `dir`, the
    /// container's directory.
    pub(in crate::embedded) fn add_device_nodes(
        &self,
        config: &mut ContainerConfig,
        dir: &Path,
        process: &ProcessSpec,
        user_namespace: Option<IdMapping>,
    ) -> Result<(), CdiError> {
        let user = NodeUser::from_process(process, user_namespace);
        for (index, node) in self.device_nodes.iter().enumerate() {
            let device = node
                .provide(
                    &config.cdi_devices.node_dirs,
                    &dir.join(format!("devices/{index}")),
                    user,
                )
                .map_err(|cause| CdiError::DeviceNode {
                    path: node.path.clone(),
                    cause,
                })?;
            config
                .devices
                .retain(|existing| existing.container_path != device.container_path);
            config.devices.push(device);
        }
        Ok(())
    }

    /// Adds the hooks, and the mounts that are not bind mounts, to an OCI runtime spec.
    pub(in crate::embedded) fn complete_spec(&self, spec: &mut Value) {
        for hook in &self.hooks {
            let list = &mut spec["hooks"][hook.stage()];
            match list.as_array_mut() {
                Some(list) => list.push(hook.to_oci()),
                None => *list = json!([hook.to_oci()]),
            }
        }

        let Some(list) = spec["mounts"].as_array_mut() else {
            return;
        };
        for mount in self.mounts.iter().filter(|mount| !mount.is_bind()) {
            let destination =
                |entry: &Value| PathBuf::from(entry["destination"].as_str().unwrap_or_default());
            list.retain(|entry| destination(entry) != mount.container_path);

            // Insert the mount before the mounts inside it, which it would otherwise hide.
            let first_nested = list
                .iter()
                .position(|entry| destination(entry).starts_with(&mount.container_path));
            let entry = json!({
                "destination": mount.container_path,
                "type": mount.r#type,
                "source": mount.host_path,
                "options": mount.options,
            });
            list.insert(first_nested.unwrap_or(list.len()), entry);
        }
    }

    /// Returns the hooks.
    pub(in crate::embedded) fn hooks(&self) -> &[Hook] {
        &self.hooks
    }
}

// === impl Mount ===

impl Mount {
    fn is_bind(&self) -> bool {
        matches!(self.r#type.as_str(), "" | "bind" | "none")
            || self
                .options
                .iter()
                .any(|option| option == "bind" || option == "rbind")
    }

    fn as_bind_mount(&self, node_dirs: &[(PathBuf, PathBuf)]) -> cri::Mount {
        let host_path = cri::host_path(node_dirs, &self.host_path)
            .components()
            .collect();
        let mut mount = cri::Mount::bind(host_path, self.container_path.clone(), false);
        for option in &self.options {
            match option.as_str() {
                "bind" | "rbind" => {}
                "ro" | "rw" => mount.read_only = option == "ro",
                "private" | "rprivate" => mount.propagation = MountPropagation::None,
                "slave" | "rslave" => mount.propagation = MountPropagation::HostToContainer,
                "shared" | "rshared" => mount.propagation = MountPropagation::Bidirectional,
                _ => mount.options.push(option.clone()),
            }
        }
        mount
    }
}
