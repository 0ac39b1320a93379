//! Gives a container what the annotation `orlop.dev/container-options` of its pod asks for.

use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use api_typed::annotations::CONTAINER_OPTIONS;
use api_typed::container_options::{ContainerOptions, of_container};
use api_typed::object::Object as _;
use client::core::event_correlator::EventType;
use cri::{ContainerConfig, Device};
use k8s_openapi::api::core::v1::{Container, Pod};
use nodeagent_core::lifecycle::CreateContainerError;
use nodeagent_core::{container_options, pod};

use crate::context::KubeletContext;

/// Levels of directories in which devices are looked for. `/dev/bus` has two more below it.
const MAX_DEVICE_DEPTH: usize = 3;

/// Returns the options of a container.
pub(super) fn read(pod: &Pod, container: &str) -> Result<ContainerOptions, CreateContainerError> {
    of_container(pod, container).map_err(|error| {
        CreateContainerError::Config(format!("invalid annotation {CONTAINER_OPTIONS}: {error}"))
    })
}

/// Adds the options to the configuration of a container, and fills its empty volumes.
pub(super) async fn apply(
    node: &KubeletContext,
    (pod, container): (&Pod, &Container),
    options: &ContainerOptions,
    config: &mut ContainerConfig,
) -> Result<(), CreateContainerError> {
    for warning in container_options::apply(options, config, |name| node.runtime.hard_rlimit(name)) {
        let message = format!("Container {}: {warning}", container.name);
        node.recorder.event(pod, EventType::Warning, "ContainerOptionLimited", message);
    }
    add_devices(node, pod, options, config)?;

    let fs_group = |volume: &str| {
        let published = node.volumes.published(pod.uid(), volume);
        pod::fs_group(pod).filter(|_| published.is_none_or(|it| it.belongs_to_fs_group()))
    };
    for (volume, seed) in container_options::seeds((pod, container), options, config, fs_group) {
        let path = seed.path.display().to_string();
        let is_filled = node.runtime.seed_volume(seed).await.map_err(|error| {
            CreateContainerError::Runtime(format!(
                "cannot fill the volume {volume:?} with {path} of the image: {error}"
            ))
        })?;
        if is_filled {
            let message = format!("Filled the empty volume {volume:?} with {path} of the image");
            node.recorder.event(pod, EventType::Normal, "VolumeFilled", message);
        }
    }
    Ok(())
}

/// Adds the devices of the options. The runtime allows them in the container's cgroup.
fn add_devices(
    node: &KubeletContext,
    pod: &Pod,
    options: &ContainerOptions,
    config: &mut ContainerConfig,
) -> Result<(), CreateContainerError> {
    config.cdi_devices.add(options.cdi_devices.iter().cloned());

    for (target, device) in &options.devices {
        let volume = pod::spec(pod).volumes.iter().flatten().find(|volume| volume.name == device.volume);
        let path = volume.and_then(|it| it.host_path.as_ref()).map_or("", |it| it.path.as_str());
        let found = fs::canonicalize(node.config.host_path(Path::new(path)))
            .and_then(|source| devices_at(source, target.into(), MAX_DEVICE_DEPTH))
            .and_then(
                |found| if found.is_empty() { Err(io::Error::other("it is no device")) } else { Ok(found) },
            );
        let found = found.map_err(|error| {
            CreateContainerError::Config(format!(
                "cannot use the device {path} of the node {}: {error}; connect it, or choose another node",
                node.config.node_name
            ))
        })?;

        for (host_path, container_path) in found {
            config.devices.push(Device {
                host_path,
                container_path,
                permissions: device.permissions.clone(),
            });
        }
    }
    Ok(())
}

/// Returns the devices at or below `source`, each with its path in the container. Links are not followed.
fn devices_at(source: PathBuf, target: PathBuf, depth: usize) -> io::Result<Vec<(PathBuf, PathBuf)>> {
    let kind = fs::symlink_metadata(&source)?.file_type();
    if kind.is_char_device() || kind.is_block_device() {
        return Ok(vec![(source, target)]);
    }

    let mut found = Vec::new();
    if kind.is_dir() && depth > 0 {
        for entry in fs::read_dir(&source)? {
            let entry = entry?;
            found.extend(devices_at(entry.path(), target.join(entry.file_name()), depth - 1)?);
        }
    }
    Ok(found)
}
