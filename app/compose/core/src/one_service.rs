//! The images that one service of a project needs.

use std::collections::BTreeSet;

use api::json::fields::items;
use api_typed::app::{SERVICE_LABEL, template_owner};
use compose_model::Project;

use crate::inputs::{Inputs, Options};
use crate::names::service_label;
use crate::outputs::{Refused, Requirements};
use crate::selection::Selected;
use crate::translate::{requirements, translate};

/// Like [`requirements`], with only the builds and images that the pod of one service needs.
///
/// The other services stay in the project, because they decide about the pod's node and its networks.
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
    let templates = spec
        .objects
        .iter()
        .map(|object| &template_owner(object)["spec"]["template"]);
    let own = templates
        .filter(|template| template["metadata"]["labels"][SERVICE_LABEL] == service_label(service));
    let parts = own.flat_map(|template| {
        ["initContainers", "containers", "volumes"].map(|list| &template["spec"][list])
    });
    let references = parts
        .flat_map(items)
        .filter_map(|it| it["image"].as_str().or(it["image"]["reference"].as_str()));
    let mut needed: BTreeSet<String> = references.map(str::to_owned).collect();

    // A build comes after those that it uses.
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
