//! Requests of containers for extended resources.

use api::component::devices::is_extended_resource;
use api::component::resources::ResourceKind;
use api_typed::component;
use k8s_openapi::api::core::v1::Pod;

/// Request of one container for one extended resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExtendedRequest {
    /// Name of the request in a ResourceClaim, as kube-scheduler chooses it.
    pub name: String,
    /// Name of the container.
    pub container: String,
    /// Name of the resource.
    pub resource: String,
    /// Number of devices, at least 1.
    pub count: i64,
    /// Whether the container exits before the next container starts: it is an init container, and
    /// not a sidecar.
    pub is_init: bool,
}

// === impl ExtendedRequest ===

impl ExtendedRequest {
    /// Returns the requests of all containers, in the order in which the containers start.
    pub(super) fn read_all(pod: &Pod) -> Vec<Self> {
        let Some(spec) = &pod.spec else {
            return Vec::new();
        };

        let resources = component::pod_resources(pod, ResourceKind::Requests);
        let containers = spec
            .init_containers
            .iter()
            .flatten()
            .chain(&spec.containers);
        let amounts = resources
            .init_containers
            .iter()
            .chain(&resources.containers);

        let mut requests = Vec::new();
        for (index, (container, amounts)) in containers.zip(amounts).enumerate() {
            for (position, (resource, amount)) in amounts.desired.iter().enumerate() {
                if amount.value() > 0 && is_extended_resource(resource) {
                    requests.push(Self {
                        name: format!("container-{index}-request-{position}"),
                        container: container.name.clone(),
                        resource: (*resource).to_owned(),
                        count: amount.value(),
                        is_init: index < resources.init_containers.len() && !amounts.is_sidecar,
                    });
                }
            }
        }
        requests
    }
}
