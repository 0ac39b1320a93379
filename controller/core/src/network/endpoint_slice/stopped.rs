//! Finds the Services of Apps that get no further pod. Gateways hold the requests of the others while they have none.

use api_typed::app::APP_LABEL;
use api_typed::object::Object as _;
use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::core::v1::{PodTemplateSpec, Service};

use crate::framework::cache::{Cache, Key};
use crate::framework::selector::map_matches;
use crate::network::service_endpoints::managed_selector;

/// Returns the Services of the Apps in a namespace.
pub(super) fn services_of_apps(cache: &Cache, namespace: &str) -> Vec<Key> {
    let services = cache.in_namespace::<Service>(namespace);
    services
        .filter(|it| it.label(APP_LABEL).is_some())
        .map(|it| Key::of_meta(&it.metadata))
        .collect()
}

/// Returns whether a Service belongs to an App, and selects workloads that are all scaled to 0. One that selects none is
/// not stopped: a renamed workload is created only when its predecessor is gone.
pub(super) fn is_stopped(cache: &Cache, service: &Service) -> bool {
    let Some(selector) = managed_selector(service).filter(|_| service.label(APP_LABEL).is_some())
    else {
        return false;
    };
    let replicas_if_selected = |template: &PodTemplateSpec, replicas: Option<i32>| {
        let labels = template.metadata.as_ref().and_then(|it| it.labels.as_ref());
        map_matches(selector, labels).then_some(replicas.unwrap_or(1))
    };

    let deployments = cache.in_namespace::<Deployment>(service.namespace());
    let deployments =
        deployments.filter_map(|it| replicas_if_selected(&it.spec.template, it.spec.replicas));
    let sets = cache.in_namespace::<StatefulSet>(service.namespace());
    let sets = sets.filter_map(|it| replicas_if_selected(&it.spec.template, it.spec.replicas));
    deployments.chain(sets).max() == Some(0)
}
