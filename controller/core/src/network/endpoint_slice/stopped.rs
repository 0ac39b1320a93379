//! Finds the *stopped* Services of Apps, for which no pod is expected. For any other Service of an
//! App, gateways hold requests until it has a pod.

use api_typed::app::APP_LABEL;
use api_typed::object::Object as _;
use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::core::v1::{PodTemplateSpec, Service};

use crate::framework::cache::{Cache, Key};
use crate::framework::selector::map_matches;
use crate::network::service_endpoints::managed_selector;

/// Returns the Services of the Apps in a namespace.
pub(super) fn app_services(cache: &Cache, namespace: &str) -> Vec<Key> {
    let services = cache.in_namespace::<Service>(namespace);
    services
        .filter(|service| service.label(APP_LABEL).is_some())
        .map(|service| Key::of_meta(&service.metadata))
        .collect()
}

/// Returns whether a Service belongs to an App, and all workloads that it selects are scaled to 0.
/// A Service that selects no workload is not stopped, because a renamed workload is only created
/// when its predecessor is gone.
pub(super) fn is_stopped(cache: &Cache, service: &Service) -> bool {
    if service.label(APP_LABEL).is_none() {
        return false;
    }
    let Some(selector) = managed_selector(service) else {
        return false;
    };
    let is_selected = |template: &PodTemplateSpec| {
        let labels = template
            .metadata
            .as_ref()
            .and_then(|meta| meta.labels.as_ref());
        map_matches(selector, labels)
    };

    let deployment_replicas = cache
        .in_namespace::<Deployment>(service.namespace())
        .filter(|deployment| is_selected(&deployment.spec.template))
        .map(|deployment| deployment.spec.replicas.unwrap_or(1));
    let set_replicas = cache
        .in_namespace::<StatefulSet>(service.namespace())
        .filter(|set| is_selected(&set.spec.template))
        .map(|set| set.spec.replicas.unwrap_or(1));
    deployment_replicas.chain(set_replicas).max() == Some(0)
}
