//! Nodes on which the kubelet of Kubernetes runs the pods, and the pods that they cannot run (ADR 084).

use k8s_openapi::api::core::v1::Pod;
use oci::name::is_in_cluster;

use crate::annotations::{CONTAINER_OPTIONS, DOCKER_DNS, HOST_GATEWAY, OWN_NAMES};
use crate::object::Object as _;

/// Label of a node with an external kubelet.
pub const LABEL: &str = "orlop.dev/external-kubelet";
/// Image of the demo workload, which each agent makes of its own binary: needs no registry.
pub const DEMO_IMAGE: &str = "orlop.dev/demo";

/// Annotations of pods that an external kubelet would ignore.
const ANNOTATIONS: [&str; 5] = [
    CONTAINER_OPTIONS,
    DOCKER_DNS,
    HOST_GATEWAY,
    OWN_NAMES,
    "k8s.v1.cni.cncf.io/networks",
];

/// Returns what a pod needs and an external kubelet lacks: the key of an annotation, or a description.
pub fn missing_feature(pod: &Pod) -> Option<&'static str> {
    let spec = pod.spec.as_ref()?;
    let containers = spec
        .init_containers
        .iter()
        .flatten()
        .chain(&spec.containers);
    let volumes = spec
        .volumes
        .iter()
        .flatten()
        .filter_map(|volume| volume.image.as_ref()?.reference.as_deref());
    let mut images = containers
        .filter_map(|container| container.image.as_deref())
        .chain(volumes);
    if images.any(|image| is_in_cluster(image) || image.split(':').next() == Some(DEMO_IMAGE)) {
        return Some("the images of the cluster");
    }

    ANNOTATIONS
        .into_iter()
        .find(|key| pod.annotation(key).is_some())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn image_volume_of_the_cluster_needs_the_built_in_kubelet() {
        for (reference, is_missing) in [
            ("cluster.local/default/data:1", true),
            ("example.org/data:1", false),
        ] {
            let volume = json!({"name": "data", "image": {"reference": reference}});
            let pod = json!({"spec": {"containers": [], "volumes": [volume]}});
            assert_eq!(
                missing_feature(&serde_json::from_value(pod).unwrap()).is_some(),
                is_missing
            );
        }
    }
}
