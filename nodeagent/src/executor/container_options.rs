//! Gives a container what the annotation `orlop.dev/container-options` of its pod asks for.

use api_typed::annotations::CONTAINER_OPTIONS;
use api_typed::container_options::{ContainerOptions, of_container};
use api_typed::object::Object as _;
use client::core::event_correlator::EventType;
use cri::ContainerConfig;
use k8s_openapi::api::core::v1::{Container, Pod};
use nodeagent_core::lifecycle::CreateContainerError;
use nodeagent_core::{container_options, pod};

use crate::context::KubeletContext;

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
