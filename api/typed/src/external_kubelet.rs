//! Nodes on which the kubelet of Kubernetes runs the pods, and the pods that they cannot run (ADR 084).

use k8s_openapi::api::core::v1::Pod;
use oci::name::is_in_cluster;

use crate::annotations::{CONTAINER_OPTIONS, DOCKER_DNS, HOST_GATEWAY};
use crate::object::Object as _;

/// Label of a node with an external kubelet.
pub const LABEL: &str = "orlop.dev/external-kubelet";
/// Image of the demo workload, which each agent makes of its own binary: needs no registry.
pub const DEMO_IMAGE: &str = "orlop.dev/demo";

/// Annotations of pods that an external kubelet would ignore.
const ANNOTATIONS: [&str; 4] = [CONTAINER_OPTIONS, DOCKER_DNS, HOST_GATEWAY, "k8s.v1.cni.cncf.io/networks"];

/// Returns what a pod needs and an external kubelet lacks: the key of an annotation, or a description.
pub fn missing_feature(pod: &Pod) -> Option<&'static str> {
    let spec = pod.spec.as_ref()?;
    let containers = spec.init_containers.iter().flatten().chain(&spec.containers);
    let mut images = containers.filter_map(|container| container.image.as_deref());
    if images.any(|image| is_in_cluster(image) || image.split(':').next() == Some(DEMO_IMAGE)) {
        return Some("the images of the cluster");
    }

    ANNOTATIONS.into_iter().find(|key| pod.annotation(key).is_some())
}
