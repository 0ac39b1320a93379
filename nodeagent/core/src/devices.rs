//! Allocation of the devices that device plugins offer as extended resources.
//! <https://kubernetes.io/docs/concepts/extend-kubernetes/compute-storage-net/device-plugins/>

pub mod nvidia;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use cri::{ContainerConfig, Device, Mount};
use k8s_openapi::api::core::v1::{Container, Pod};
use serde::{Deserialize, Serialize};

use crate::pod;

/// Number of devices of one resource.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeviceCount {
    /// All devices: the capacity of the node.
    pub all: usize,
    /// Healthy devices: the allocatable amount.
    pub healthy: usize,
}

/// Devices of the containers of one pod. They are in use as long as its sandbox is ready.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodDevices {
    /// Id of the sandbox.
    pub sandbox: String,
    /// One entry for each container and resource.
    pub allocations: Vec<Allocation>,
}

/// Devices of one resource for one container, and what the container needs to use them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allocation {
    /// Name of the container.
    pub container: String,
    /// Name of the resource, such as `nvidia.com/gpu`.
    pub resource: String,
    /// Ids of the devices.
    pub ids: Vec<String>,
    /// Environment variables.
    pub env: BTreeMap<String, String>,
    /// Files and directories to mount.
    pub mounts: Vec<NodeFile>,
    /// Device nodes.
    pub devices: Vec<NodeFile>,
    /// Fully qualified names of CDI devices.
    #[serde(default)]
    pub cdi_devices: Vec<String>,
}

/// File of the node that a container gets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFile {
    /// Path on the node.
    pub host_path: PathBuf,
    /// Path in the container.
    pub container_path: PathBuf,
    /// Whether the container must not write to it.
    pub read_only: bool,
}

/// Devices that can be allocated to a container.
#[derive(Debug, PartialEq, Eq)]
pub struct Candidates {
    /// Devices that the pod's init containers have used. They are always selected.
    pub reused: Vec<String>,
    /// Healthy devices that no pod uses.
    pub free: Vec<String>,
    /// Number of devices to select.
    pub count: usize,
}

/// Error of a container for which too few devices are left.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the container requests {count} devices, but only {available} are healthy and not in use")]
pub struct NotEnoughDevices {
    count: usize,
    available: usize,
}

/// Returns the names and amounts of the extended resources of a container.
pub fn requests(container: &Container) -> impl Iterator<Item = (&str, usize)> {
    let limits = container
        .resources
        .iter()
        .flat_map(|resources| resources.limits.iter().flatten());
    limits
        .filter(|(name, _)| name.contains('/'))
        .filter_map(|(name, amount)| {
            let quantity: api::quantity::Quantity = amount.0.parse().ok()?;
            let count = usize::try_from(quantity.value()).ok()?;
            (count > 0).then_some((name.as_str(), count))
        })
}

/// Returns the CDI devices in the annotations of a plugin's response. Plugins named them there
/// before the response had a field for them.
pub fn annotated_cdi_devices(
    annotations: &BTreeMap<String, String>,
) -> impl Iterator<Item = String> {
    let lists = annotations
        .iter()
        .filter(|(key, _)| key.starts_with("cdi.k8s.io/"));
    lists
        .flat_map(|(_, names)| names.split(','))
        .filter(|name| !name.is_empty())
        .map(str::to_owned)
}

// === impl PodDevices ===

impl PodDevices {
    /// Returns the devices that a container got before. It keeps them when it restarts.
    pub fn find(&self, container: &str, resource: &str) -> Option<&Allocation> {
        self.allocations
            .iter()
            .find(|allocation| allocation.container == container && allocation.resource == resource)
    }

    /// Returns the candidates for the next container of this pod. `others` are the devices of all
    /// other pods.
    ///
    /// # Errors
    /// If fewer than `count` devices are healthy and not in use.
    pub fn candidates(
        &self,
        pod: &Pod,
        (resource, count): (&str, usize),
        healthy: &BTreeSet<String>,
        others: &[PodDevices],
    ) -> Result<Candidates, NotEnoughDevices> {
        let mut in_use = BTreeSet::new();
        for allocation in others.iter().flat_map(|devices| &devices.allocations) {
            if allocation.resource == resource {
                in_use.extend(&allocation.ids);
            }
        }

        // An init container has exited when the next container starts, so its devices can be
        // reused.
        let mut reusable = BTreeSet::new();
        for allocation in &self.allocations {
            if allocation.resource != resource {
                continue;
            }
            let has_exited = pod::init_containers(pod)
                .iter()
                .any(|init| init.name == allocation.container && !pod::is_sidecar(init));
            if has_exited {
                reusable.extend(&allocation.ids);
            } else {
                in_use.extend(&allocation.ids);
            }
        }

        let unused = healthy.iter().filter(|id| !in_use.contains(id)).cloned();
        let (mut reused, free): (Vec<_>, Vec<_>) = unused.partition(|id| reusable.contains(&id));
        let available = reused.len() + free.len();
        if available < count {
            return Err(NotEnoughDevices { count, available });
        }

        reused.truncate(count);
        Ok(Candidates {
            reused,
            free,
            count,
        })
    }
}

// === impl Allocation ===

impl Allocation {
    /// Gives a container the devices. Its own environment variables and mounts take precedence.
    pub fn apply(self, config: &mut ContainerConfig) {
        config.cdi_devices.add(nvidia::allocated(&self));
        config.cdi_devices.add(self.cdi_devices);

        for (name, value) in self.env {
            if config.env.iter().all(|(existing, _)| *existing != name) {
                config.env.push((name, value.into()));
            }
        }

        for file in self.mounts {
            let is_taken = config
                .mounts
                .iter()
                .any(|mount| mount.container_path == file.container_path);
            if !is_taken {
                let mount = Mount::bind(file.host_path, file.container_path, file.read_only);
                config.mounts.push(mount);
            }
        }

        for file in self.devices {
            let is_taken = config
                .devices
                .iter()
                .any(|device| device.container_path == file.container_path);
            if !is_taken {
                let permissions = if file.read_only { "r" } else { "rw" }.to_owned();
                config.devices.push(Device {
                    host_path: file.host_path,
                    container_path: file.container_path,
                    permissions,
                });
            }
        }
    }
}

// === impl Candidates ===

impl Candidates {
    /// Selects the devices: first the reused devices, then the free devices that are `preferred`,
    /// then other free devices.
    pub fn select(mut self, preferred: &[String]) -> Vec<String> {
        self.free.sort_by_key(|id| !preferred.contains(id));
        self.reused
            .into_iter()
            .chain(self.free)
            .take(self.count)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const GPU: &str = "example.com/gpu";

    fn ids(letters: &str) -> Vec<String> {
        letters.chars().map(String::from).collect()
    }

    fn devices(allocations: &[(&str, &str, &str)]) -> PodDevices {
        let allocation = |&(container, resource, letters): &(&str, &str, &str)| Allocation {
            container: container.to_owned(),
            resource: resource.to_owned(),
            ids: ids(letters),
            ..Allocation::default()
        };
        PodDevices {
            sandbox: String::new(),
            allocations: allocations.iter().map(allocation).collect(),
        }
    }

    /// Selects from the healthy devices `a` to `e`, of which another pod has `a`.
    fn select(own: &[(&str, &str, &str)], count: usize, preferred: &str) -> Option<String> {
        let init_containers =
            json!([{"name": "init"}, {"name": "sidecar", "restartPolicy": "Always"}]);
        let spec = json!({"initContainers": init_containers, "containers": [{"name": "app"}]});
        let pod = serde_json::from_value(json!({"metadata": {}, "spec": spec})).expect("a pod");
        let others = [devices(&[
            ("init", GPU, "a"),
            ("app", "example.com/other", "b"),
        ])];
        let candidates = devices(own).candidates(
            &pod,
            (GPU, count),
            &ids("abcde").into_iter().collect(),
            &others,
        );
        Some(candidates.ok()?.select(&ids(preferred)).concat())
    }

    #[test]
    fn no_device_is_used_twice() {
        assert_eq!(select(&[], 4, "").as_deref(), Some("bcde"));
        assert_eq!(select(&[], 5, ""), None);
        assert_eq!(
            select(&[("sidecar", GPU, "b"), ("app", GPU, "c")], 2, "").as_deref(),
            Some("de")
        );
    }

    #[test]
    fn devices_of_init_containers_are_reused() {
        assert_eq!(select(&[("init", GPU, "de")], 1, "b").as_deref(), Some("d"));
        assert_eq!(
            select(&[("init", GPU, "de"), ("app", GPU, "d")], 2, "").as_deref(),
            Some("eb")
        );
    }

    #[test]
    fn only_cdi_annotations_name_devices() {
        let annotations = [
            ("cdi.k8s.io/gpu", "a.io/gpu=0,a.io/gpu=1"),
            ("a.io/mode", "fast"),
        ];
        let annotations =
            BTreeMap::from(annotations.map(|(key, value)| (key.to_owned(), value.to_owned())));
        assert_eq!(
            annotated_cdi_devices(&annotations).collect::<Vec<_>>(),
            ["a.io/gpu=0", "a.io/gpu=1"]
        );
    }

    #[test]
    fn preference_counts_only_for_free_devices() {
        assert_eq!(select(&[], 2, "aex").as_deref(), Some("eb"));
    }
}
