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

/// Returns the routes of its namespace that have one of its Services as a backend. `None` while they are being listed.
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
    let selects = |service: &Service| {
        let wanted = service
            .spec
            .as_ref()
            .and_then(|spec| spec.selector.as_ref());
        wanted.is_some_and(|wanted| selector::map_matches(wanted, labels))
    };
    let services: BTreeSet<&str> = cache
        .in_namespace::<Service>(namespace)
        .filter(|it| selects(it))
        .map(|it| it.name())
        .collect();
    let uses = |spec: &RouteSpec| {
        let mut backends = spec
            .rules
            .iter()
            .flat_map(|rule| &rule.backend_refs)
            .map(|it| &it.reference);
        backends.any(|it| {
            it.is("", "Service")
                && it.namespace_or(namespace) == namespace
                && services.contains(&*it.name)
        })
    };
    let ingresses = cache
        .in_namespace::<Ingress>(namespace)
        .filter(|it| backends(it).any(|name| services.contains(name)));
    let http = cache
        .in_namespace::<HttpRoute>(namespace)
        .filter(|route| uses(&route.spec.0));
    let grpc = cache
        .in_namespace::<GrpcRoute>(namespace)
        .filter(|route| uses(&route.spec.0));
    let routes = ingresses
        .filter_map(|it| route_name("Ingress", it.name()))
        .chain(http.filter_map(|it| route_name("HTTPRoute", it.name())))
        .chain(grpc.filter_map(|it| route_name("GRPCRoute", it.name())));
    Some(routes.collect())
}

/// Returns the names of the Services of an Ingress.
fn backends(ingress: &Ingress) -> impl Iterator<Item = &str> {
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
