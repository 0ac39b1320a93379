//! Device manager: knows the device plugins of the node, and asks them for the devices of
//! containers.
//!
//! Devices are allocated when a container is created, not when its pod is admitted. So after a
//! reboot, a pod waits for its plugin instead of failing.

mod registration;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use atomic_file::{Access, Durability};
use cri::SandboxStatus;
use k8s_openapi::api::core::v1::{Container, Pod};
use nodeagent_core::devices::{
    self, Allocation, Candidates, DeviceCount, NodeFile, NotEnoughDevices, PodDevices,
};
use nodeagent_core::dra;
use proto::device_plugin::device_plugin_client::DevicePluginClient;
use proto::device_plugin::{
    AllocateRequest, ContainerAllocateRequest, ContainerPreferredAllocationRequest,
    DevicePluginOptions, PreStartContainerRequest, PreferredAllocationRequest,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{Mutex, watch};
use tonic::transport::Channel;

use crate::unix_grpc;

/// File in the node's state directory with the names of all resources for which a plugin has ever
/// registered. Other extended resources need no devices.
const RESOURCES_FILE: &str = "device-resources.json";
/// File in a pod's directory with its [`PodDevices`].
const POD_FILE: &str = "devices.json";
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Device plugins of a node, and the devices of its pods.
pub(crate) struct DeviceManager {
    state_dir: PathBuf,
    /// Resources by name.
    resources: watch::Sender<BTreeMap<String, DeviceResource>>,
    /// Serializes allocations, so that no device is given to two pods.
    allocating: Mutex<()>,
}

/// Devices of one resource. There are none without a plugin.
#[derive(Clone, Default)]
pub(crate) struct DeviceResource {
    plugin: Option<Arc<Plugin>>,
    healthy: BTreeSet<String>,
    unhealthy: usize,
}

struct Plugin {
    socket: PathBuf,
    options: DevicePluginOptions,
}

/// Cause why a container does not get its devices.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AllocateError {
    #[error(transparent)]
    ListSandboxes(#[from] cri::RuntimeError),
    #[error("cannot allocate {name}: {cause}")]
    Resource { name: String, cause: DeviceError },
}

/// Cause why the devices of one resource cannot be allocated.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DeviceError {
    #[error("its device plugin is not running on this node")]
    NoPlugin,
    #[error(transparent)]
    NotEnough(#[from] NotEnoughDevices),
    #[error("the device plugin failed: {}", unix_grpc::describe(.0))]
    Plugin(#[from] tonic::Status),
    #[error("cannot record the allocation: {0}")]
    Disk(#[from] io::Error),
}

// === impl DeviceManager ===

impl DeviceManager {
    pub(crate) fn new(state_dir: &Path) -> Arc<Self> {
        let names: Vec<String> = read_json(&state_dir.join(RESOURCES_FILE)).unwrap_or_default();
        let resources = names
            .into_iter()
            .map(|name| (name, DeviceResource::default()))
            .collect();
        Arc::new(Self {
            state_dir: state_dir.to_owned(),
            resources: watch::Sender::new(resources),
            allocating: Mutex::default(),
        })
    }

    /// Serves the plugins whose sockets are in `dir`, until the task is dropped.
    pub(crate) async fn run(self: &Arc<Self>, dir: &Path) {
        let Err(error) = registration::serve(self, dir).await;
        tracing::warn!(?dir, %error, "device plugins cannot register");
    }

    /// Returns the number of devices by resource.
    pub(crate) fn counts(&self) -> BTreeMap<String, DeviceCount> {
        let count = |resource: &DeviceResource| DeviceCount {
            all: resource.healthy.len() + resource.unhealthy,
            healthy: resource.healthy.len(),
        };
        self.resources
            .borrow()
            .iter()
            .map(|(name, resource)| (name.clone(), count(resource)))
            .collect()
    }

    /// Returns a receiver that is notified when [`counts`](Self::counts) may have changed.
    pub(crate) fn subscribe(&self) -> watch::Receiver<BTreeMap<String, DeviceResource>> {
        self.resources.subscribe()
    }

    /// Returns the devices of a container that is about to start in `sandbox`. `sandboxes` lists
    /// all sandboxes of the node, which tells whose devices are still in use.
    pub(crate) async fn allocate<
        F: Future<Output = Result<Vec<SandboxStatus>, cri::RuntimeError>>,
    >(
        &self,
        (pod, container): (&Pod, &Container),
        sandbox: &SandboxStatus,
        sandboxes: impl Fn() -> F,
    ) -> Result<Vec<Allocation>, AllocateError> {
        let mut allocations = Vec::new();
        for request @ (name, _) in devices::requests(container) {
            if !self.resources.borrow().contains_key(name)
                || dra::provides_extended_resource(pod, &container.name, name)
            {
                continue;
            }

            let _allocating = self.allocating.lock().await;
            let mut other_pods = Vec::new();
            for listed in sandboxes().await? {
                if listed.ready && listed.id != sandbox.id {
                    other_pods.push(self.pod_devices(&listed));
                }
            }

            let allocated = self
                .allocate_resource((pod, container), sandbox, request, &other_pods)
                .await;
            allocations.push(allocated.map_err(|cause| AllocateError::Resource {
                name: name.to_owned(),
                cause,
            })?);
        }
        Ok(allocations)
    }

    async fn allocate_resource(
        &self,
        (pod, container): (&Pod, &Container),
        sandbox: &SandboxStatus,
        request @ (name, _): (&str, usize),
        other_pods: &[PodDevices],
    ) -> Result<Allocation, DeviceError> {
        let resource = self
            .resources
            .borrow()
            .get(name)
            .cloned()
            .unwrap_or_default();
        let plugin = resource.plugin.ok_or(DeviceError::NoPlugin)?;

        // A restarted container keeps the devices that it had.
        let mut pod_devices = self.pod_devices(sandbox);
        let allocation = match pod_devices.find(&container.name, name) {
            Some(allocation) => allocation.clone(),
            None => {
                let candidates =
                    pod_devices.candidates(pod, request, &resource.healthy, other_pods)?;
                let allocation = plugin.allocate(candidates).await?;
                let allocation = Allocation {
                    container: container.name.clone(),
                    resource: name.to_owned(),
                    ..allocation
                };
                pod_devices.allocations.push(allocation.clone());
                write_json(&self.pod_file(sandbox), &pod_devices)?;
                allocation
            }
        };

        if plugin.options.pre_start_required {
            let message = PreStartContainerRequest {
                devices_ids: allocation.ids.clone(),
            };
            plugin
                .call(message, |mut client, request| async move {
                    client.pre_start_container(request).await
                })
                .await?;
        }
        Ok(allocation)
    }

    fn pod_file(&self, sandbox: &SandboxStatus) -> PathBuf {
        self.state_dir
            .join("pods")
            .join(&sandbox.pod_uid)
            .join(POD_FILE)
    }

    /// Reads the allocations of a sandbox. A record from an earlier sandbox of the pod is ignored.
    fn pod_devices(&self, sandbox: &SandboxStatus) -> PodDevices {
        match read_json::<PodDevices>(&self.pod_file(sandbox)) {
            Some(recorded) if recorded.sandbox == sandbox.id.0 => recorded,
            _ => PodDevices {
                sandbox: sandbox.id.0.clone(),
                allocations: Vec::new(),
            },
        }
    }

    /// Makes `plugin` the provider of the resource `name`, and saves the names of all resources.
    fn connect(&self, name: &str, plugin: Arc<Plugin>) {
        self.resources.send_modify(|resources| {
            resources.entry(name.to_owned()).or_default().plugin = Some(plugin);

            let names: Vec<_> = resources.keys().collect();
            if let Err(error) = write_json(&self.state_dir.join(RESOURCES_FILE), &names) {
                tracing::warn!(
                    resource = name,
                    %error,
                    "cannot record the resource of a device plugin"
                );
            }
        });
    }

    /// Changes a resource, unless another plugin has taken it over.
    fn update(&self, name: &str, plugin: &Arc<Plugin>, change: impl FnOnce(&mut DeviceResource)) {
        self.resources.send_if_modified(|resources| {
            let Some(resource) = resources.get_mut(name) else {
                return false;
            };
            let is_current = resource
                .plugin
                .as_ref()
                .is_some_and(|current| Arc::ptr_eq(current, plugin));
            if is_current {
                change(resource);
            }
            is_current
        });
    }
}

// === impl Plugin ===

impl Plugin {
    /// Selects devices, and lets the plugin prepare them.
    async fn allocate(&self, candidates: Candidates) -> Result<Allocation, DeviceError> {
        let preferred = self.preferred_devices(&candidates).await?;
        let ids = candidates.select(&preferred);
        let message = AllocateRequest {
            container_requests: vec![ContainerAllocateRequest {
                devices_ids: ids.clone(),
            }],
        };
        let response = self.call(message, |mut client, request| async move {
            client.allocate(request).await
        });
        let response = response.await?.container_responses.into_iter().next();
        let response =
            response.ok_or_else(|| tonic::Status::internal("Allocate returned no container"))?;

        let named = response.cdi_devices.into_iter().map(|device| device.name);
        let cdi_devices = named
            .chain(devices::annotated_cdi_devices(&response.annotations))
            .collect();
        let file = |host_path: String, container_path: String, read_only| NodeFile {
            host_path: host_path.into(),
            container_path: container_path.into(),
            read_only,
        };
        let mounts = response
            .mounts
            .into_iter()
            .map(|mount| file(mount.host_path, mount.container_path, mount.read_only));
        let devices = response.devices.into_iter().map(|device| {
            file(
                device.host_path,
                device.container_path,
                !device.permissions.contains('w'),
            )
        });
        Ok(Allocation {
            ids,
            env: response.envs,
            mounts: mounts.collect(),
            devices: devices.collect(),
            cdi_devices,
            ..Allocation::default()
        })
    }

    /// Returns the ids of the devices that the plugin would select; none if it has no preference.
    async fn preferred_devices(
        &self,
        candidates: &Candidates,
    ) -> Result<Vec<String>, tonic::Status> {
        if !self.options.get_preferred_allocation_available {
            return Ok(Vec::new());
        }

        let container = ContainerPreferredAllocationRequest {
            available_device_i_ds: [&candidates.reused[..], &candidates.free].concat(),
            must_include_device_i_ds: candidates.reused.clone(),
            allocation_size: i32::try_from(candidates.count).unwrap_or(i32::MAX),
        };
        let message = PreferredAllocationRequest {
            container_requests: vec![container],
        };
        let response = self.call(message, |mut client, request| async move {
            client.get_preferred_allocation(request).await
        });
        match response.await?.container_responses.into_iter().next() {
            Some(preference) => Ok(preference.device_i_ds),
            None => Ok(Vec::new()),
        }
    }

    async fn call<Q, R, F>(
        &self,
        message: Q,
        method: impl FnOnce(DevicePluginClient<Channel>, tonic::Request<Q>) -> F,
    ) -> Result<R, tonic::Status>
    where
        F: Future<Output = Result<tonic::Response<R>, tonic::Status>>,
    {
        let method = |channel, request| method(DevicePluginClient::new(channel), request);
        unix_grpc::call(&self.socket, message, CALL_TIMEOUT, method).await
    }
}

/// Reads a file. `None` if it does not exist, or if a power failure has damaged it.
fn read_json<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let content = match atomic_file::if_exists(fs::read(path)) {
        Ok(content) => content?,
        Err(error) => {
            tracing::warn!(?path, %error, "ignoring a file that cannot be read");
            return None;
        }
    };
    serde_json::from_slice(&content)
        .inspect_err(|error| tracing::warn!(?path, %error, "ignoring a damaged file"))
        .ok()
}

fn write_json(path: &Path, content: &impl Serialize) -> io::Result<()> {
    atomic_file::write(
        path,
        &serde_json::to_vec(content)?,
        Access::Umask,
        Durability::Unsynced,
    )
}
