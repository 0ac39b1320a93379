//! The way of one request through a Gateway and its HTTPRoutes.

use api_typed::gateway_api::{GROUP, Gateway, HttpRoute, ListenerSpec};
use api_typed::object::Object;
use controller_core::network_rules::{
    allows_namespace, hostname_contains, listener_protocol, names_listener, request_match,
};
use explain_types::{Finding, Fix, ObjectId};
use gateway_core::fragment::{Address, Attachment, Fragment, Host};
use gateway_core::model::{self, PathMatch, Protocol, VirtualHost};
use k8s_openapi::api::core::v1::{Namespace, Service};

use super::{Route, attachment};
use crate::Destination;
use crate::context::{Context, ExplainResult};
use crate::kinds::backend::redirect_loop;
use crate::kinds::gateway::routing::{self, Outcome};
use crate::kinds::gateway::{self, request_path};
use crate::kinds::overlay_network;
use crate::kinds::service::or_healthy;

/// Follows a request through the route of a Gateway that gets it.
pub fn through_gateway(cx: &Context<'_>, gateway: &Gateway, to: &Destination) -> ExplainResult {
    let id = ObjectId::of(gateway);
    let Some((index, listener)) = select_listener(gateway, to) else {
        return Ok(vec![
            Finding::broken("NoListener", id, format!("has no listener for {to}"))
                .field("spec.listeners")
                .evidence(attachment::listed(&gateway.spec.listeners)),
        ]);
    };
    let mut visible = cx.list_visible::<HttpRoute>();
    visible.items.retain(|route| {
        route.spec.0.parent_refs.iter().any(|parent| {
            parent.is(GROUP, "Gateway")
                && (parent.namespace_or(route.namespace()), &parent.name)
                    == (&id.namespace, &id.name)
                && names_listener(parent, listener)
        })
    });
    visible
        .items
        .sort_by_key(|route| route.creation_timestamp());
    let routes: Vec<Route<'_>> = visible
        .items
        .iter()
        .map(|route| Route::of::<HttpRoute>(route))
        .collect();
    let (allowed, refused): (Vec<&Route<'_>>, Vec<_>) = routes.iter().partition(|route| {
        // The answer names the permission if it is missing.
        let namespace = cx.get::<Namespace>("", &route.id.namespace).ok().flatten();
        let is_same = route.id.namespace == id.namespace;
        allows_namespace(
            &listener.allowed_routes.namespaces,
            "Same",
            is_same,
            namespace.as_deref(),
        )
    });
    // If no route gets the request, one that was meant to has the reason.
    let selected = [allowed, refused]
        .iter()
        .find_map(|routes| Some(select_rule(routes, to).ok()??.0));
    let meant = || {
        routes
            .iter()
            .find(|route| visible.incomplete.is_none() && has_host(route, &to.host))
    };
    if let Some(route) = selected.or_else(meant) {
        return follow(cx, route, to);
    }
    let mut findings = gateway::problems(cx, gateway, &[index]);
    findings.push(match &visible.incomplete {
        Some(error) => error.finding(id),
        None if listener.protocol.starts_with("HTTP") => {
            Finding::broken("NoRoute", id, format!("has no HTTPRoute for {to}"))
        }
        None => Finding::unknown(
            "NotHttp",
            id,
            "passes the connection to a TCPRoute or TLSRoute; ask about that route",
        ),
    });
    Ok(findings)
}

/// Follows a request through a route.
pub fn through_route(cx: &Context<'_>, route: &HttpRoute, to: &Destination) -> ExplainResult {
    follow(cx, &Route::of(route), to)
}

fn follow(cx: &Context<'_>, route: &Route<'_>, to: &Destination) -> ExplainResult {
    let id = route.id.clone();
    let path = request_path(to);
    let mut findings = route.parent_problems(cx, Some(to.port));
    findings.extend(missing_listener(cx, route, to));
    match select_rule(&[route], to) {
        Ok(Some((_, index))) => {
            findings.extend(route.backend_problems(cx, index));
            findings.extend(redirect_loop(cx, &id));
            let backends = route
                .spec
                .rules
                .get(index)
                .into_iter()
                .flat_map(|rule| &rule.backend_refs);
            for backend in backends
                .filter(|backend| backend.weight != Some(0) && backend.reference.is("", "Service"))
            {
                let namespace = backend.reference.namespace_or(&id.namespace);
                let name = &backend.reference.name;
                let service = ObjectId::named::<Service>(namespace, name);
                findings.extend(overlay_network::to_backend(cx, &id, &[&to.host], &service));
            }
        }
        Ok(None) if has_host(route, &to.host) => findings.push(no_rule(route, path)),
        Ok(None) => {
            let message = format!(
                "does not get {}: its hostnames are {}",
                to.host,
                route.spec.hostnames.join(", ")
            );
            findings.push(
                Finding::broken("NoRuleForHost", id.clone(), message).field("spec.hostnames"),
            );
        }
        Err(BadRequest { reason }) => findings.push(routing::bad_request(id.clone(), to, reason)),
    }
    Ok(or_healthy(
        findings,
        Finding::healthy(
            "Routed",
            id,
            format!("has a rule for {to}, whose backends have ready endpoints"),
        ),
    ))
}

/// Returns the finding that no parent gives a request to a listener of the route.
fn missing_listener(cx: &Context<'_>, route: &Route<'_>, to: &Destination) -> Option<Finding> {
    let message = format!("is attached to no listener for {to}");
    let mut finding =
        Finding::broken("NoListener", route.id.clone(), message).field("spec.parentRefs");
    for parent in &route.spec.parent_refs {
        let gateway = cx
            .get::<Gateway>(parent.namespace_or(&route.id.namespace), &parent.name)
            .ok()??;
        let Some((_, listener)) = select_listener(&gateway, to) else {
            continue;
        };
        if names_listener(parent, listener) {
            return None;
        }
        finding.evidence.push(format!(
            "only the listener {} of gateway/{} gets it",
            listener.name, parent.name
        ));
    }
    Some(finding)
}

/// Returns the listener that gets a request, with its index.
fn select_listener<'a>(
    gateway: &'a Gateway,
    to: &Destination,
) -> Option<(usize, &'a ListenerSpec)> {
    let mut on_port = gateway
        .spec
        .listeners
        .iter()
        .enumerate()
        .filter(|(_, listener)| listener.port == to.port);
    let hosts = on_port.clone().map(|(_, listener)| {
        // The status of the Gateway says whether another protocol is served.
        let protocol =
            listener_protocol(listener).map_or(Protocol::Tcp(Vec::new()), |(protocol, _)| protocol);
        let host = VirtualHost::new(&listener.hostname, protocol);
        Host {
            id: listener.name.clone(),
            address: Address::All,
            port: to.port,
            host,
        }
    });
    let selection = routing::select(
        vec![Fragment {
            hosts: hosts.collect(),
            ..Fragment::default()
        }],
        to,
    )?;
    on_port.find(|(_, listener)| listener.hostname == *selection.hostname)
}

/// Request that the gateway answers with status 400.
struct BadRequest {
    reason: &'static str,
}

/// Returns the route of a listener that gets a request, and the index of its rule. The oldest route must be the first.
///
/// # Errors
/// Fails if the gateway rejects the request before it selects a route.
fn select_rule<'r, 'a>(
    routes: &[&'r Route<'a>],
    to: &Destination,
) -> Result<Option<(&'r Route<'a>, usize)>, BadRequest> {
    let mut translated = Vec::new();
    let mut origins = Vec::new();
    // Without a backend, a route would count as one that blocks its path.
    let backend = model::Backend {
        service: Some(String::new()),
        weight: 1,
        filters: Vec::new(),
    };
    for route in routes
        .iter()
        .copied()
        .filter(|route| has_host(route, &to.host))
    {
        for (index, rule) in route.spec.rules.iter().enumerate() {
            translated.push(model::Route {
                name: origins.len().to_string(),
                hostnames: route.spec.hostnames.clone(),
                matches: rule.matches.iter().map(request_match).collect(),
                backends: vec![backend.clone()],
                ..model::Route::default()
            });
            origins.push((route, index));
        }
    }
    let host = VirtualHost::new("", Protocol::Http(Vec::new()));
    let fragment = Fragment {
        hosts: vec![Host {
            id: String::new(),
            address: Address::All,
            port: to.port,
            host,
        }],
        attachments: vec![Attachment {
            hosts: vec![String::new()],
            routes: translated,
            ..Attachment::default()
        }],
        ..Fragment::default()
    };
    let any_scheme = Destination {
        scheme: String::new(),
        ..to.clone()
    };
    match routing::select(vec![fragment], &any_scheme).map(|selection| selection.outcome) {
        Some(Outcome::Route(route)) => Ok(route
            .name
            .parse()
            .ok()
            .and_then(|index: usize| origins.get(index).copied())),
        Some(Outcome::BadRequest(reason)) => Err(BadRequest { reason }),
        _ => Ok(None),
    }
}

fn has_host(route: &Route<'_>, host: &str) -> bool {
    route.spec.hostnames.is_empty()
        || route
            .spec
            .hostnames
            .iter()
            .any(|name| hostname_contains(name, host))
}

fn no_rule(route: &Route<'_>, path: &str) -> Finding {
    let id = route.id.clone();
    for (outer, rule) in route.spec.rules.iter().enumerate() {
        for (inner, spec) in rule.matches.iter().enumerate() {
            let field = format!("spec.rules[{outer}].matches[{inner}]");
            let condition = request_match(spec).path;
            if condition.matches(path) {
                let message =
                    format!("gets {path} only with certain methods, headers or query parameters");
                return Finding::unknown("ConditionalMatch", id, message).field(field);
            }
            if let PathMatch::Exact(text) = condition
                && PathMatch::Prefix(text.clone()).matches(path)
            {
                let field = format!("{field}.path.type");
                let fix = Fix::simulated("use the type PathPrefix");
                let message = format!("does not get {path}: the path {text} has the type Exact");
                return Finding::broken("ExactPath", id, message)
                    .field(field)
                    .fix_field(fix, "PathPrefix");
            }
        }
    }
    let matches = route
        .spec
        .rules
        .iter()
        .flat_map(|rule| &rule.matches)
        .filter_map(|route_match| route_match.path.as_ref());
    let listed: Vec<String> = matches
        .map(|path| format!("{} ({})", path.value, path.r#type))
        .collect();
    Finding::broken(
        "NoRuleForPath",
        id,
        format!("has no rule that matches {path}"),
    )
    .field("spec.rules")
    .evidence(format!(
        "its paths are {}; a PathPrefix matches whole segments, and is no pattern",
        listed.join(", ")
    ))
}
