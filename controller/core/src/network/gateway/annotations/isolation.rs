//! Decides whether the Service of another namespace may be an authentication server without the
//! consent of an administrator.
//!
//! The author of a route chooses method, path and headers of the request to that server, and sees
//! its response. The request comes from the gateway, so it passes neither the restrictions of the
//! Service's own routes nor the author's NetworkPolicies.

use std::collections::BTreeSet;

use annotations_core::class::Dialect;
use annotations_core::reading::{Consequence, Reading, read};
use api_typed::gateway_api::{GrpcRoute, HttpRoute, RouteKind};
use api_typed::object::Object as _;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::{
    Ingress, NetworkPolicy, NetworkPolicyPort, NetworkPolicySpec,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::references::References;
use super::{middleware, pairs, read_route, restriction_of};
use crate::framework::cache::{Cache, Key};
use crate::framework::selector;

/// Returns what protects a port of a Service from the namespace of `references`, if anything does.
pub fn protection(references: References<'_>, service: &Key, port: i32) -> Option<&'static str> {
    let cache = &references.cache;
    if cache
        .get::<Service>(service)
        .is_some_and(|service| is_isolated(cache, service, port))
    {
        return Some("NetworkPolicies isolate its pods");
    }
    if restricts_egress(cache, references.namespace) {
        return Some("NetworkPolicies restrict the egress of this one");
    }

    let server_references = References {
        namespace: &service.namespace,
        ..references
    };
    let is_restricted = cache
        .get::<Service>(service)
        .is_some_and(|service| restriction_of(service, |_, _| false).is_some())
        || has_restricted_ingress(server_references, service)
        || has_restricted_route::<HttpRoute>(server_references, service)
        || has_restricted_route::<GrpcRoute>(server_references, service);
    is_restricted.then_some("access to it is restricted there")
}

fn policies<'a>(cache: &Cache<'a>, namespace: &str, direction: &str) -> Vec<&'a NetworkPolicySpec> {
    let specs = cache
        .in_namespace::<NetworkPolicy>(namespace)
        .filter_map(|policy| policy.spec.as_ref());
    specs
        .filter(|spec| {
            spec.policy_types
                .as_ref()
                .is_none_or(|types| types.iter().any(|kind| kind == direction))
        })
        .collect()
}

/// Returns whether a policy may select the pods of a Service, while none is sure to open the port
/// to all clients.
fn is_isolated(cache: &Cache, service: &Service, port: i32) -> bool {
    let Some(spec) = &service.spec else {
        return false;
    };
    let mut ports = spec
        .ports
        .iter()
        .flatten()
        .filter(|entry| entry.port == port && is_tcp(entry.protocol.as_deref()));
    let target = ports
        .find_map(|entry| entry.target_port.clone())
        .unwrap_or(IntOrString::Int(port));

    let labels = spec.selector.clone().unwrap_or_default();
    let mut may_be_isolated = false;
    for policy in policies(cache, service.namespace(), "Ingress") {
        // The pods can have more labels than the Service asks for, so only the requirements for
        // these can be decided.
        let whole = policy.pod_selector.clone().unwrap_or_default();
        let mut decidable = whole.clone();
        if let Some(pairs) = &mut decidable.match_labels {
            pairs.retain(|key, _| labels.contains_key(key));
        }
        if let Some(expressions) = &mut decidable.match_expressions {
            expressions.retain(|expression| labels.contains_key(&expression.key));
        }
        if !selector::matches(&decidable, Some(&labels)) {
            continue;
        }

        let is_open = policy.ingress.iter().flatten().any(|rule| {
            let ports = rule.ports.as_deref().unwrap_or_default();
            rule.from.as_ref().is_none_or(Vec::is_empty)
                && (ports.is_empty() || ports.iter().any(|allowed| may_include(allowed, &target)))
        });
        if is_open && decidable == whole {
            return false;
        }
        may_be_isolated |= !is_open;
    }
    may_be_isolated
}

fn is_tcp(protocol: Option<&str>) -> bool {
    protocol.is_none_or(|protocol| protocol == "TCP")
}

/// Only the pods know whether a name and a number are the same port. Charts often mix them, so they
/// are taken as equal.
fn may_include(allowed: &NetworkPolicyPort, target: &IntOrString) -> bool {
    is_tcp(allowed.protocol.as_deref())
        && match (&allowed.port, target) {
            (Some(IntOrString::Int(first)), IntOrString::Int(number)) => {
                (*first..=allowed.end_port.unwrap_or(*first)).contains(number)
            }
            (Some(IntOrString::String(allowed_name)), IntOrString::String(name)) => {
                allowed_name == name
            }
            _ => true,
        }
}

/// Returns whether all pods of a namespace have restricted egress. Otherwise its users can start
/// one that has not.
fn restricts_egress(cache: &Cache, namespace: &str) -> bool {
    let mut for_all = policies(cache, namespace, "Egress");
    for_all.retain(|policy| {
        policy
            .pod_selector
            .as_ref()
            .is_none_or(selector::selects_all)
    });

    let allows_all = for_all
        .iter()
        .flat_map(|policy| policy.egress.iter().flatten())
        .any(|rule| {
            rule.to.as_ref().is_none_or(Vec::is_empty)
                && rule.ports.as_ref().is_none_or(Vec::is_empty)
        });
    !for_all.is_empty() && !allows_all
}

fn restricts(references: References<'_>, reading: &Reading) -> bool {
    reading.settings.access.client.is_enabled() || middleware::refuse_clients(references, reading)
}

fn has_restricted_ingress(references: References<'_>, service: &Key) -> bool {
    let ingresses = || references.cache.in_namespace::<Ingress>(&service.namespace);
    let reading_of = |ingress: &Ingress| read(pairs(&ingress.metadata), Dialect::Orlop);
    let mut hosts = BTreeSet::<&str>::new();
    for ingress in ingresses().filter(|ingress| has_backend(ingress, &service.name)) {
        if restricts(references, &reading_of(ingress)) {
            return true;
        }
        hosts.extend(hostnames(ingress));
    }

    // Client certificates hold for all Ingresses of a hostname.
    ingresses()
        .filter(|ingress| hostnames(ingress).any(|host| hosts.contains(host)))
        .any(|ingress| {
            let reading = reading_of(ingress);
            reading.settings.access.client.is_enabled()
                || reading
                    .block()
                    .is_some_and(|finding| finding.consequence == Consequence::BlocksHosts)
        })
}

fn has_backend(ingress: &Ingress, name: &str) -> bool {
    let Some(spec) = &ingress.spec else {
        return false;
    };
    let paths = spec
        .rules
        .iter()
        .flatten()
        .flat_map(|rule| &rule.http)
        .flat_map(|http| &http.paths);
    let mut backends = paths.map(|path| &path.backend).chain(&spec.default_backend);
    backends.any(|backend| {
        backend
            .service
            .as_ref()
            .is_some_and(|service| service.name == name)
    })
}

fn hostnames(ingress: &Ingress) -> impl Iterator<Item = &str> {
    let rules = ingress
        .spec
        .iter()
        .flat_map(|spec| spec.rules.iter().flatten());
    rules.map(|rule| rule.host.as_deref().unwrap_or_default())
}

/// Routes of other namespaces do not count: anybody could create one to block the users of a
/// server.
fn has_restricted_route<K: RouteKind>(references: References<'_>, service: &Key) -> bool {
    for route in references.cache.in_namespace::<K>(&service.namespace) {
        let route: &K = route;
        for rule in &route.spec().rules {
            let backends = &rule.backend_refs;
            if !backends
                .iter()
                .any(|backend| *backend.reference.name == *service.name)
            {
                continue;
            }

            let backend_filters = backends.iter().flat_map(|backend| &backend.filters);
            let authenticates = rule
                .filters
                .iter()
                .chain(backend_filters)
                .any(|filter| filter.external_auth.is_some());
            if authenticates || restricts(references, &read_route(route.metadata())) {
                return true;
            }
        }
    }
    false
}
