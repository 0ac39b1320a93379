//! The images that one service of a project needs.

use std::collections::BTreeSet;

use api_typed::app::AppObjects;
use compose_model::Project;

use crate::context::Key;
use crate::inputs::{Inputs, Options};
use crate::names::service_label;
use crate::outputs::{Refused, Requirements};
use crate::selection::Selected;
use crate::translate::{requirements, translate};

/// Like [`requirements`], with only the builds and images that the pod of one service needs.
///
/// The other services stay in the project, because they decide about the pod's node and its
/// networks.
///
/// # Errors
/// With all keys that cannot be obeyed.
pub fn service_requirements(
    project: &Project,
    options: &Options,
    service: &str,
) -> Result<Requirements, Refused> {
    // Without inputs, the objects have the references of the requirements.
    let spec = translate(project, options, &Inputs::default())?.spec;
    let objects = AppObjects::parse(&spec).map_err(|error| Refused {
        refusals: vec![Key::default().diagnostic(error)],
    })?;
    let mut needed = BTreeSet::<String>::new();
    if let Some(owner) = objects.pod_owner(&service_label(service)) {
        for container in owner.all_containers() {
            needed.extend(container.image.clone());
        }
        for image in owner.volumes().iter().flat_map(|volume| &volume.image) {
            needed.extend(image.reference.clone());
        }
    }

    // A build comes after the builds that it uses.
    let mut required = requirements(project, options)?;
    Selected::new(project, &[service.to_owned()], false).restrict_mounts(project, &mut required);
    let mut builds = Vec::new();
    while let Some(build) = required.builds.pop() {
        if build.tags.iter().any(|tag| needed.contains(tag)) {
            needed.extend(build.named_contexts.values().cloned());
            builds.insert(0, build);
        }
    }
    required
        .images
        .retain(|reference, _| needed.contains(reference));
    Ok(Requirements { builds, ..required })
}
