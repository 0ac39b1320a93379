//! NodeDeclaredFeatureValidator: rejects a resize that needs a feature that the node does not declare (KEP-5328).

use api::component::json::is_sidecar;

use super::plugin::prelude::*;
use super::pod_resize_validator::node_of_resized;

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| admission.updates_subresource(kinds::POD, "resize"),
    validate,
    ..Plugin::NO_OP
};

fn validate(admission: &mut Admission<'_>, pod: &Value) -> PlanResult<()> {
    let Some(node) = node_of_resized(admission, pod)? else {
        return Ok(());
    };
    let new = &pod["spec"];
    let old = &admission.attributes.old["spec"];
    let mut init_containers = items(&new["initContainers"])
        .iter()
        .zip(items(&old["initContainers"]));
    let resizes_init_container =
        init_containers.any(|(new, old)| !is_sidecar(old) && new["resources"] != old["resources"]);
    let features = [
        (
            "InPlacePodLevelResourcesVerticalScaling",
            new["resources"] != old["resources"],
        ),
        (
            "InPlacePodVerticalScalingInitContainers",
            resizes_init_container,
        ),
    ];
    let is_declared = |feature: &str| {
        items(&node["status"]["declaredFeatures"])
            .iter()
            .any(|each| each == feature)
    };
    let missing: Vec<&str> = features
        .into_iter()
        .filter_map(|(feature, is_needed)| (is_needed && !is_declared(feature)).then_some(feature))
        .collect();
    if missing.is_empty() {
        return Ok(());
    }
    let missing = missing.join(", ");
    let node = meta(&node, "name");
    let why =
        format!("pod update requires features {missing} which are not available on node {node:?}");
    Err(admission.forbidden(pod, why))
}
