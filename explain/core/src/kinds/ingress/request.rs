//! The way of one request through the Ingresses of a namespace.

use std::sync::Arc;

use annotations_core::class::Dialect;
use annotations_core::reading::Reading;
use api_typed::object::Object;
use api_typed::traefik::Middleware;
use client_core::object::ObjectRef;
use controller_core::network_rules::{
    IngressObjects, dialect, ingress_host_covers, path_match_in, path_text,
};
use explain_types::{Finding, Fix, ObjectId, Permission, Verdict};
use gateway_core::fragment::Fragment;
use gateway_core::model::{Filter, PathMatch, Route};
use k8s_openapi::api::core::v1::{ConfigMap, Secret, Service};
use k8s_openapi::api::networking::v1::{Ingress, IngressBackend, IngressClass};
use serde_json::json;

use super::{
    Path, annotation_problems, backend_problem, certificate_problems, classes, effects, not_served,
    paths, published, reading,
};
use crate::context::{Context, ExplainResult};
use crate::kinds::backend::redirect_loop;
use crate::kinds::gateway::routing::{self, Outcome};
use crate::kinds::service::or_healthy;
use crate::kinds::{gateway, overlay_network, tls_secret};
use crate::near_match::closest;
use crate::{Destination, Unreadable};

/// Ingress that Orlop serves.
struct Served<'a> {
    ingress: &'a Ingress,
    dialect: Dialect,
    reading: Reading,
}

pub fn explain(cx: &Context<'_>, ingress: &Ingress, to: &Destination) -> ExplainResult {
    let id = ObjectId::of(ingress);
    let classes = classes(cx)?;
    if let Err(reason) = dialect(&classes, ingress) {
        return Ok(vec![not_served(ingress, &reason, &classes)]);
    }

    let is_tls = matches!(&*to.scheme, "https" | "wss") || (to.scheme.is_empty() && to.port == 443);
    let served_port = if is_tls { 443 } else { 80 };
    if to.port != served_port {
        let message =
            format!("does not get {to}: Ingresses have HTTP on port 80, and HTTPS on port 443");
        return Ok(vec![Finding::broken("PortNotServed", id, message)]);
    }

    let mut all = cx.list::<Ingress>(ingress.namespace())?;
    all.sort_by_key(|each| each.creation_timestamp());
    let mut served = Vec::new();
    for ingress in &all {
        let Ok(dialect) = dialect(&classes, ingress) else {
            continue;
        };
        let reading = reading(ingress, dialect);
        if !reading.settings.canary.is_enabled {
            served.push(Served {
                ingress,
                dialect,
                reading,
            });
        }
    }

    let mut findings = published::problems(cx, ingress, Some(&to.host), true);
    findings.extend(gateway::port_problem(cx, &id, &[to.port]));
    if is_tls {
        findings.extend(tls_problems(cx, &id, &served, &to.host));
    }

    // Select the route as the gateway does.
    let route = match select(&fragments(cx, &id.namespace, &all)?, to) {
        Some(Outcome::Route(route)) => Some(route),
        Some(Outcome::BadRequest(reason)) => return Ok(vec![routing::bad_request(id, to, reason)]),
        _ => None,
    };

    // The route may belong to another Ingress of the namespace.
    let named = |name: &str| served.iter().find(|each| each.ingress.name() == name);
    let winner = route
        .as_ref()
        .and_then(|route| named(route.name.rsplit('/').next()?));
    let Some((route, winner)) = route.zip(winner) else {
        let omitted = named(&id.name).and_then(|own| omitted_port(own, is_tls));
        findings
            .push(omitted.unwrap_or_else(|| no_rule(ingress, &to.host, gateway::request_path(to))));
        return Ok(findings);
    };

    let owner = ObjectId::of(winner.ingress);
    if owner != id {
        let message = format!("does not get {to}: {owner} has precedence for it");
        findings.push(Finding::notice("OtherIngress", id.clone(), message));
    }
    let blocks = annotation_problems(winner.ingress, winner.dialect);
    findings.extend(
        blocks
            .into_iter()
            .filter(|finding| finding.verdict == Verdict::Broken),
    );
    findings.extend(redirect_loop(cx, &owner));

    let is_redirect =
        route.backends.is_empty() && matches!(route.filters.last(), Some(Filter::RedirectTo(_)));
    if is_redirect {
        let message = format!("responds to {to} with a redirect");
        let mut healthy = Finding::healthy("Redirected", id, message);
        healthy.evidence = effects::evidence(winner.ingress);
        return Ok(or_healthy(findings, healthy));
    }

    // Follow the route to its backend.
    let Some((field, backend)) = origin(winner, &route) else {
        let message = format!("sends {to} to none of its backends; its events have the reason");
        findings.push(Finding::unknown("NoBackend", owner, message));
        return Ok(findings);
    };
    findings.extend(backend_problem(cx, &owner, &field, backend));
    let name = backend
        .service
        .as_ref()
        .map_or("", |service| service.name.as_str());
    let addresses = published_addresses(ingress);
    let service = ObjectId::named::<Service>(&owner.namespace, name);
    findings.extend(overlay_network::to_backend(
        cx, &owner, &addresses, &service,
    ));

    let healthy = Finding::healthy(
        "Routed",
        id,
        format!("sends {to} to service/{name}, which has ready endpoints"),
    );
    findings.extend(effects::notices(winner.ingress, &winner.reading));
    Ok(or_healthy(
        findings,
        Finding {
            evidence: effects::evidence(winner.ingress),
            ..healthy.field(field)
        },
    ))
}

/// Returns what the gateway does with a request.
fn select(fragments: &[Fragment], to: &Destination) -> Option<Outcome> {
    let outcome = |to: &Destination| {
        routing::select(fragments.to_vec(), to).map(|selection| selection.outcome)
    };
    match outcome(&Destination {
        scheme: String::new(),
        ..to.clone()
    }) {
        // With TLS passthrough, the backend of the path `/` gets the connection.
        Some(Outcome::Relayed) => outcome(&Destination::tcp(&to.host, 80)),
        other => other,
    }
}

/// Returns the IP addresses in the status of an Ingress.
fn published_addresses(ingress: &Ingress) -> Vec<&str> {
    let load_balancers = ingress
        .status
        .iter()
        .flat_map(|status| &status.load_balancer);
    let entries = load_balancers.flat_map(|load_balancer| load_balancer.ingress.iter().flatten());
    entries.filter_map(|entry| entry.ip.as_deref()).collect()
}

/// Translates the Ingresses of a namespace with the objects that the caller may read.
fn fragments(
    cx: &Context<'_>,
    namespace: &str,
    ingresses: &[Arc<Ingress>],
) -> Result<Vec<Fragment>, Unreadable> {
    let read = |object: &ObjectRef| {
        let namespace = &*object.key.namespace;
        let name = &*object.key.name;
        if !cx.may(
            &Permission::new("get", "", &object.resource.plural, namespace),
            name,
        ) {
            None
        } else if object.resource.is::<Secret>() {
            Some(json!(cx.secret_with_values(namespace, name).ok()??))
        } else {
            cx.get_json(&ObjectId::named::<ConfigMap>(namespace, name))
                .ok()?
        }
    };

    let middlewares = &cx.list_if_allowed::<Middleware>(namespace);
    // The answer names the permission if it is missing.
    let services = &cx.list::<Service>(namespace).unwrap_or_default();
    let classes = &cx.list::<IngressClass>("")?;

    Ok(IngressObjects {
        ingresses,
        classes,
        services,
        middlewares,
        read: &read,
    }
    .fragments(cx.now()))
}

/// Returns the backend that a route was translated from, with its field.
fn origin<'a>(served: &Served<'a>, route: &Route) -> Option<(String, &'a IngressBackend)> {
    let Some(condition) = route.matches.first() else {
        return Some((
            "spec.defaultBackend".to_owned(),
            served.ingress.spec.as_ref()?.default_backend.as_ref()?,
        ));
    };

    let mut all = paths(served.ingress);
    all.retain(|path| path.host == route.hostnames.first().map_or("", String::as_str));
    let uses_regex = matches!(condition.path, PathMatch::RegexPrefix(_));
    let translated =
        |path: &Path<'_>| path_match_in(path.spec, &served.reading, served.dialect, uses_regex);

    // The path of cert-manager's solver is exact, whatever its type is.
    let exact = || {
        all.iter()
            .find(|path| PathMatch::Exact(path_text(path.spec).to_owned()) == condition.path)
    };
    let path = all
        .iter()
        .find(|path| translated(path) == condition.path)
        .or_else(exact)?;
    Some((format!("{}.backend", path.field), &path.spec.backend))
}

/// Returns the finding that an annotation keeps the paths of an Ingress from the port of a request.
fn omitted_port(served: &Served<'_>, is_tls: bool) -> Option<Finding> {
    let routing = &served.reading.settings.routing;
    let (is_omitted, protocol) = if is_tls {
        (routing.omits_https, "HTTPS")
    } else {
        (routing.omits_http, "HTTP")
    };
    let message =
        format!("is not served over {protocol} because of an annotation, so the response is 404");
    let id = ObjectId::of(served.ingress);
    is_omitted.then(|| Finding::broken("PortNotServed", id, message).field("metadata.annotations"))
}

fn tls_problems(
    cx: &Context<'_>,
    id: &ObjectId,
    served: &[Served<'_>],
    host: &str,
) -> Vec<Finding> {
    let has_entry = |each: &&Served<'_>| {
        let mut entries = each
            .ingress
            .spec
            .iter()
            .flat_map(|spec| spec.tls.iter().flatten());
        entries.any(|entry| match entry.hosts.as_deref().unwrap_or_default() {
            [] => paths(each.ingress)
                .iter()
                .any(|path| path.host.is_empty() || ingress_host_covers(path.host, host)),
            names => names.iter().any(|name| ingress_host_covers(name, host)),
        })
    };

    let is_passthrough = served
        .iter()
        .any(|each| each.reading.settings.backend.is_passthrough && each.ingress.name() == id.name);

    match served.iter().find(has_entry) {
        _ if is_passthrough => Vec::new(),
        Some(each) => certificate_problems(cx, each.ingress, Some(host)),
        None if served.iter().any(|each| each.dialect != Dialect::Orlop)
            && tls_secret::has_default(cx, &[host]) =>
        {
            Vec::new()
        }
        None => {
            let fix =
                Fix::guess("add the hostname to spec.tls, with a Secret that has its certificate");
            vec![
                Finding::broken(
                    "CertificateMissing",
                    id.clone(),
                    format!("has no certificate for {host}"),
                )
                .field("spec.tls")
                .fix(fix),
            ]
        }
    }
}

fn no_rule(ingress: &Ingress, host: &str, request: &str) -> Finding {
    let id = ObjectId::of(ingress);
    let all = paths(ingress);
    let of_host: Vec<&Path<'_>> = all
        .iter()
        .filter(|path| path.host.is_empty() || ingress_host_covers(path.host, host))
        .collect();

    if of_host.is_empty() {
        let mut hosts: Vec<&str> = all.iter().map(|path| path.host).collect();
        hosts.dedup();
        let finding = Finding::broken(
            "NoRuleForHost",
            id,
            format!("has no rule for {host}, so the response is 404"),
        )
        .field("spec.rules")
        .evidence(format!(
            "its hostnames are {}; a wildcard stands for one label",
            hosts.join(", ")
        ));
        let fix = closest(host, hosts)
            .map(|name| Fix::guess(format!("ask for {name}, or correct that hostname")));
        return finding.optional_fix(fix);
    }

    let would_match = |path: &&&Path<'_>| {
        path.spec.path_type == "Exact"
            && PathMatch::Prefix(path_text(path.spec).to_owned()).matches(request)
    };
    if let Some(path) = of_host
        .iter()
        .filter(would_match)
        .max_by_key(|path| path_text(path.spec).len())
    {
        let field = format!("{}.pathType", path.field);
        let message = format!(
            "responds to {request} with 404: the path {} has the type Exact",
            path_text(path.spec)
        );
        let fix = Fix::simulated("use the type Prefix, which also matches the paths below it");
        return Finding::broken("ExactPath", id, message)
            .field(field)
            .fix_field(fix, "Prefix");
    }

    let listed: Vec<String> = of_host
        .iter()
        .map(|path| format!("{} ({})", path_text(path.spec), path.spec.path_type))
        .collect();
    let message = format!("has no path that matches {request}, so the response is 404");
    Finding::broken("NoRuleForPath", id, message)
        .field("spec.rules")
        .evidence(format!(
            "its paths are {}; a Prefix matches whole segments, and is no pattern",
            listed.join(", ")
        ))
}
