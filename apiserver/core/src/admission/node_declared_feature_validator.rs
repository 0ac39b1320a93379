//! NodeDeclaredFeatureValidator: rejects a resize that needs a feature that the node does not
//! declare (KEP-5328).

use api::component::json::is_sidecar;

use super::plugin::prelude::*;
use super::pod_resize_validator::resized_pod_node;

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| admission.updates_subresource(kinds::POD, "resize"),
    validate,
    ..Plugin::NO_OP
};

fn validate(admission: &mut Admission<'_>, pod: &Value) -> PlanResult<()> {
    let Some(node) = resized_pod_node(admission, pod)? else {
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
            .any(|declared| declared == feature)
    };
    let mut missing = Vec::new();
    for (feature, is_needed) in features {
        if is_needed && !is_declared(feature) {
            missing.push(feature);
        }
    }
    if missing.is_empty() {
        return Ok(());
    }

    let missing = missing.join(", ");
    let node = meta(&node, "name");
    let why =
        format!("pod update requires features {missing} which are not available on node {node:?}");
    Err(admission.forbidden(pod, why))
}
