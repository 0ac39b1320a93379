//! The annotation [`CONTAINER_OPTIONS`] of typed pods. Its types are in [`api::component::container_options`], where the
//! API server validates it.
//!
//! To write it, fill a [`ContainerOptions`], check it with [`ContainerOptions::problem`], and use
//! `PodOptions::default().with(container, options).to_annotation()`.

pub use api::component::container_options::{
    ContainerOptions, HostDevice, InvalidOptions, PodOptions, Seed, ULIMITS, Ulimit,
    is_time_zone_path, signal_number,
};
use k8s_openapi::api::core::v1::{Container, Pod, VolumeMount};

use crate::annotations::CONTAINER_OPTIONS;

/// Returns the options of a container, which are the default ones if the annotation does not name it.
///
/// # Errors
/// If the annotation is invalid. The pod was then created before the API server checked it.
pub fn of_container(pod: &Pod, container: &str) -> Result<ContainerOptions, InvalidOptions> {
    let Some(text) = pod
        .metadata
        .annotations
        .as_ref()
        .and_then(|all| all.get(CONTAINER_OPTIONS))
    else {
        return Ok(ContainerOptions::default());
    };
    let mut options = PodOptions::parse(text)?;
    options.check_against(&serde_json::to_value(&pod.spec).unwrap_or_default())?;
    Ok(options.0.remove(container).unwrap_or_default())
}

/// Returns the anonymous volumes that are lost with the pod: each `emptyDir` on disk that is
/// filled from the image of its container.
pub fn anonymous_data_mounts(pod: &Pod) -> Vec<(&Container, &VolumeMount)> {
    let text = pod
        .metadata
        .annotations
        .as_ref()
        .and_then(|all| all.get(CONTAINER_OPTIONS));
    // With an invalid annotation, no container runs.
    let (Some(Ok(options)), Some(spec)) = (text.map(|text| PodOptions::parse(text)), &pod.spec)
    else {
        return Vec::new();
    };

    let mut found = Vec::new();
    for container in &spec.containers {
        let Some(options) = options.0.get(&container.name) else {
            continue;
        };
        for mount in container.volume_mounts.iter().flatten() {
            let is_seeded = options
                .seed
                .get(&mount.mount_path)
                .is_some_and(|seed| seed.volume.is_none());
            let volume = spec
                .volumes
                .iter()
                .flatten()
                .find(|volume| volume.name == mount.name);
            let source = volume.and_then(|volume| volume.empty_dir.as_ref());
            if is_seeded && source.is_some_and(|source| source.medium.as_deref() != Some("Memory"))
            {
                found.push((container, mount));
            }
        }
    }
    found
}
