//! ImageArchitectures: tells the scheduler on which CPU architectures a pod can run. The annotation
//! lists the architectures that all of the pod's images from the cluster's registry support.
//! Kubernetes has no such plugin.
//!
//! A node affinity would do too, but it is immutable: applying the manifest of a pod again would
//! then fail.

use std::collections::BTreeSet;

use api::component::platform::ARCHITECTURES;
use oci::ImageName;
use registry_core::Image;

use super::plugin::prelude::*;
use crate::cluster_state::orlop_registry::{GROUP, IMAGES};
use crate::storage_keys;

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| admission.creates(kinds::POD),
    mutate,
    ..Plugin::NO_OP
};

/// Maximum number of Images that are decoded for one pod.
const MAX_IMAGES: usize = 32;

fn mutate(admission: &mut Admission<'_>, pod: &mut Value) -> PlanResult<()> {
    let call = admission.call;
    let architectures = |name: &ImageName| {
        let key = storage_keys::object(GROUP, IMAGES, &name.namespace, &name.object_name());
        // Error ignored: the registry reports an invalid Image, and no node can pull from it.
        let image: Image = serde_json::from_slice(&call.state.snapshot.get(&key)?.value()).ok()?;
        image.status.architectures(&name.reference())
    };

    let containers = items(&pod["spec"]["containers"])
        .iter()
        .chain(items(&pod["spec"]["initContainers"]));
    let names =
        containers.filter_map(|container| container["image"].as_str()?.parse::<ImageName>().ok());
    let names: BTreeSet<ImageName> = names
        .filter(|name| name.namespace == call.namespace())
        .collect();
    let architectures_per_image = names.iter().take(MAX_IMAGES).filter_map(architectures);

    // An annotation of the user stays, such as for nodes that emulate another architecture.
    if let Some(common) = architectures_per_image.reduce(|common, other| &common & &other) {
        let common: Vec<_> = common.into_iter().collect();
        let annotations = object::map_field_mut(object::meta_mut(pod), "annotations");
        annotations
            .entry(ARCHITECTURES)
            .or_insert(common.join(",").into());
    }
    Ok(())
}
