//! The annotation [`CONTAINER_OPTIONS`] of typed pods. Its types are in [`api::component::container_options`], where the
//! API server validates it.
//!
//! To write it, fill a [`ContainerOptions`], check it with [`ContainerOptions::problem`], and use
//! `PodOptions::default().with(container, options).to_annotation()`.

pub use api::component::container_options::{
    ContainerOptions, InvalidOptions, PodOptions, Seed, ULIMITS, Ulimit, signal_number,
};
use k8s_openapi::api::core::v1::Pod;

use crate::annotations::CONTAINER_OPTIONS;

/// Returns the options of a container, which are the default ones if the annotation does not name it.
///
/// # Errors
/// If the annotation is invalid. The pod was then created before the API server checked it.
pub fn of_container(pod: &Pod, container: &str) -> Result<ContainerOptions, InvalidOptions> {
    let Some(text) = pod.metadata.annotations.as_ref().and_then(|all| all.get(CONTAINER_OPTIONS)) else {
        return Ok(ContainerOptions::default());
    };
    let mut options = PodOptions::parse(text)?;
    options.check_against(&serde_json::to_value(&pod.spec).unwrap_or_default())?;
    Ok(options.0.remove(container).unwrap_or_default())
}
