//! Decides whether the Service of another namespace may be an authentication server without the consent of an administrator.
//!
//! The author of a route chooses method, path and headers of the request to that server, and sees its response. The request
//! comes from the gateway, so it passes neither the restrictions of the Service's own routes nor the author's NetworkPolicies.

use annotations_core::class::Dialect;
use annotations_core::reading::{Reading, read};
use api_typed::gateway_api::{GrpcRoute, HttpRoute, RouteKind};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::{Ingress, NetworkPolicy};

use super::{pairs, read_route, restriction_of};
use crate::framework::cache::{Cache, Key};

/// Returns what protects a Service from the namespace `from`, if anything does.
pub fn protection(cache: &Cache, from: &str, service: &Key) -> Option<&'static str> {
    if has_policy(cache, &service.namespace, "Ingress") {
        return Some("NetworkPolicies isolate that namespace");
    }
    if has_policy(cache, from, "Egress") {
        return Some("NetworkPolicies restrict the egress of this one");
    }
    let is_restricted =
        cache.get::<Service>(service).is_some_and(|it| restriction_of(it, |_, _| false).is_some())
            || has_restricted_ingress(cache, service)
            || has_restricted_route::<HttpRoute>(cache, service)
            || has_restricted_route::<GrpcRoute>(cache, service);
    is_restricted.then_some("access to it is restricted there")
}

fn has_policy(cache: &Cache, namespace: &str, direction: &str) -> bool {
    cache.in_namespace::<NetworkPolicy>(namespace).any(|policy| {
        let types = policy.spec.as_ref().and_then(|spec| spec.policy_types.as_ref());
        types.is_none_or(|types| types.iter().any(|it| it == direction))
    })
}

fn restricts(reading: &Reading) -> bool {
    reading.settings.access.restricts() || reading.block().is_some()
}

fn has_restricted_ingress(cache: &Cache, service: &Key) -> bool {
    cache.in_namespace::<Ingress>(&service.namespace).any(|ingress| {
        let Some(spec) = &ingress.spec else { return false };
        let paths = spec.rules.iter().flatten().flat_map(|rule| &rule.http).flat_map(|http| &http.paths);
        let mut backends = paths.map(|path| &path.backend).chain(&spec.default_backend);
        backends.any(|backend| backend.service.as_ref().is_some_and(|it| *it.name == *service.name))
            && restricts(&read(pairs(&ingress.metadata), Dialect::Orlop))
    })
}

/// Routes of other namespaces do not count: anybody could create one to block the users of a server.
fn has_restricted_route<K: RouteKind>(cache: &Cache, service: &Key) -> bool {
    cache.in_namespace::<K>(&service.namespace).any(|route| {
        let route: &K = route;
        route.spec().rules.iter().any(|rule| {
            let mut filters = rule.filters.iter().chain(rule.backend_refs.iter().flat_map(|it| &it.filters));
            rule.backend_refs.iter().any(|it| *it.reference.name == *service.name)
                && (filters.any(|it| it.external_auth.is_some()) || restricts(&read_route(route.metadata())))
        })
    })
}
