//! Applies the pod annotation `orlop.dev/container-options` to the configuration of a container.

use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use api_typed::annotations::CONTAINER_OPTIONS;
use api_typed::container_options::{ContainerOptions, HostDevice, of_container};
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
    pod: &Pod,
    container: &Container,
    options: &ContainerOptions,
    config: &mut ContainerConfig,
) -> Result<(), CreateContainerError> {
    for warning in container_options::apply(options, config, |name| node.runtime.hard_rlimit(name))
    {
        let message = format!("Container {}: {warning}", container.name);
        node.recorder
            .event(pod, EventType::Warning, "ContainerOptionLimited", message);
    }
    for (target, device) in &options.devices {
        config.devices.extend(devices(node, pod, target, device)?);
    }
    for (target, source) in &options.time_zone_files {
        match std::fs::canonicalize(source) {
            Ok(path) => config
                .mounts
                .push(cri::Mount::bind(path, target.into(), true)),
            // For example, Debian 13 has no /etc/timezone.
            Err(error) => {
                tracing::debug!(%error, %source, "cannot find a time zone file; leaving it out");
            }
        }
    }

    let fs_group = |volume: &str| {
        let published = node.volumes.published(pod.uid(), volume);
        if published.is_none_or(|volume| volume.belongs_to_fs_group()) {
            pod::fs_group(pod)
        } else {
            None
        }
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
            node.recorder
                .event(pod, EventType::Normal, "VolumeFilled", message);
        }
    }
    Ok(())
}

/// Returns the devices for one path in the container. The runtime allows them in the container's
/// cgroup.
fn devices(
    node: &KubeletContext,
    pod: &Pod,
    target: &str,
    device: &HostDevice,
) -> Result<Vec<Device>, CreateContainerError> {
    // Pod Security admission checks volumes but not the annotation, so the path of the device must
    // come from a hostPath volume.
    let volume = pod::spec(pod)
        .volumes
        .iter()
        .flatten()
        .find(|volume| volume.name == device.volume);
    let path = volume
        .and_then(|volume| volume.host_path.as_ref())
        .map(|source| Path::new(&source.path));
    let lookup = match path {
        Some(path) => fs::canonicalize(node.config.host_path(path)).and_then(|source| {
            devices_at(source, target.into(), &device.permissions, MAX_DEVICE_DEPTH)
        }),
        None => Err(io::Error::other("it has no hostPath volume")),
    };

    let cause = match lookup {
        Ok(devices) if !devices.is_empty() => return Ok(devices),
        Ok(_) => "it is no device".to_owned(),
        Err(error) => error.to_string(),
    };
    let message =
        format!("cannot use the device for {target}: {cause}; connect it, or choose another node");
    Err(CreateContainerError::Config(message))
}

/// Returns the devices at or below `source`. Links are not followed.
fn devices_at(
    source: PathBuf,
    target: PathBuf,
    access: &str,
    depth: usize,
) -> io::Result<Vec<Device>> {
    let kind = fs::symlink_metadata(&source)?.file_type();
    if kind.is_char_device() || kind.is_block_device() {
        return Ok(vec![Device {
            host_path: source,
            container_path: target,
            permissions: access.to_owned(),
        }]);
    }

    let mut devices = Vec::new();
    if kind.is_dir() && depth > 0 {
        for entry in fs::read_dir(&source)? {
            let entry = entry?;
            devices.extend(devices_at(
                entry.path(),
                target.join(entry.file_name()),
                access,
                depth - 1,
            )?);
        }
    }
    Ok(devices)
}
