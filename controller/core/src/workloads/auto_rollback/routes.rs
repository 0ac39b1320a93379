//! Finds the routes that lead to the pods of a Deployment.

use std::collections::BTreeSet;

use api_typed::gateway_api::{GrpcRoute, HttpRoute, RouteSpec};
use api_typed::object::Object as _;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::Ingress;

use crate::framework::cache::Cache;
use crate::framework::selector;
use crate::workloads::release_health::route_name;

/// Returns the routes in the Deployment's namespace with a backend that selects its pods.
/// Returns `None` while the cache is still listing the routes.
pub(super) fn leading_to(cache: &Cache, deployment: &Deployment) -> Option<Vec<String>> {
    if cache.is_listing::<HttpRoute>() || cache.is_listing::<GrpcRoute>() {
        return None;
    }

    let namespace = deployment.namespace();
    let labels = deployment
        .spec
        .template
        .metadata
        .as_ref()
        .and_then(|meta| meta.labels.as_ref());
    let selects_pods = |service: &Service| {
        let wanted = service
            .spec
            .as_ref()
            .and_then(|spec| spec.selector.as_ref());
        wanted.is_some_and(|wanted| selector::map_matches(wanted, labels))
    };
    let services: BTreeSet<&str> = cache
        .in_namespace::<Service>(namespace)
        .filter(|service| selects_pods(service))
        .map(|service| service.name())
        .collect();

    let mut routes = Vec::new();
    for ingress in cache.in_namespace::<Ingress>(namespace) {
        if backend_service_names(ingress).any(|name| services.contains(name)) {
            routes.extend(route_name("Ingress", ingress.name()));
        }
    }
    for route in cache.in_namespace::<HttpRoute>(namespace) {
        if uses_any_service(&route.spec.0, namespace, &services) {
            routes.extend(route_name("HTTPRoute", route.name()));
        }
    }
    for route in cache.in_namespace::<GrpcRoute>(namespace) {
        if uses_any_service(&route.spec.0, namespace, &services) {
            routes.extend(route_name("GRPCRoute", route.name()));
        }
    }
    Some(routes)
}

/// Returns whether a route has one of these Services in its own namespace as a backend.
fn uses_any_service(spec: &RouteSpec, namespace: &str, services: &BTreeSet<&str>) -> bool {
    let mut backends = spec.rules.iter().flat_map(|rule| &rule.backend_refs);
    backends.any(|backend| {
        let target = &backend.reference;
        target.is("", "Service")
            && target.namespace_or(namespace) == namespace
            && services.contains(&*target.name)
    })
}

/// Returns the names of the Services of an Ingress.
fn backend_service_names(ingress: &Ingress) -> impl Iterator<Item = &str> {
    let rules = ingress
        .spec
        .iter()
        .flat_map(|spec| spec.rules.iter().flatten());
    let paths = rules
        .filter_map(|rule| rule.http.as_ref())
        .flat_map(|http| &http.paths)
        .map(|path| &path.backend);
    let default = ingress
        .spec
        .iter()
        .filter_map(|spec| spec.default_backend.as_ref());
    paths
        .chain(default)
        .filter_map(|backend| backend.service.as_ref())
        .map(|service| service.name.as_str())
}
