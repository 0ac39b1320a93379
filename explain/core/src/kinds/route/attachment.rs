//! Why the listeners of a Gateway do not take a route, or make it redirect to itself.

use api_typed::gateway_api::{HttpRoute, ListenerSpec, Reference, RuleSpec};
use api_typed::object::Object;
use controller_core::network_rules::{allows_kind, listener_protocol, names_listener};
use explain_types::{Finding, Fix, ObjectId, Verdict};

use super::Route;
use crate::Context;
use crate::near_match::closest;

/// Returns the finding that the Gateway has no listener `lack`, with those that it has.
pub(super) fn no_listener(
    route: &ObjectId,
    gateway: &ObjectId,
    all: &[ListenerSpec],
    reason: &str,
    lack: &str,
) -> Finding {
    Finding::broken(
        reason,
        route.clone(),
        format!("is not attached: {gateway} has no listener {lack}"),
    )
    .evidence(listed(all))
}

/// Returns the line that lists the listeners of a Gateway.
pub(super) fn listed(all: &[ListenerSpec]) -> String {
    let all: Vec<String> = all
        .iter()
        .map(|listener| {
            format!(
                "{} ({} {}:{})",
                listener.name, listener.protocol, listener.hostname, listener.port
            )
        })
        .collect();
    format!("its listeners are {}", all.join(", "))
}

/// Returns the finding for a reference at `path` whose section or port no listener has.
pub(super) fn not_named(
    route: &ObjectId,
    gateway: &ObjectId,
    all: &[ListenerSpec],
    parent: &Reference,
    path: &str,
) -> Finding {
    let section = parent.section_name.as_deref();
    let Some(name) = section.filter(|name| all.iter().all(|listener| listener.name != *name))
    else {
        let named = section
            .map(|name| format!("named {name} "))
            .unwrap_or_default();
        let lack = format!("{named}with the port {}", parent.port.unwrap_or_default());
        return no_listener(route, gateway, all, "NoMatchingParent", &lack)
            .field(format!("{path}.port"))
            .evidence("the port of a parent is that of a listener, not that of a backend");
    };
    let field = format!("{path}.sectionName");
    let finding = no_listener(
        route,
        gateway,
        all,
        "NoMatchingParent",
        &format!("named {name}"),
    )
    .field(field);
    let names: Vec<&str> = all
        .iter()
        .filter(|listener| takes_kind(listener, &route.kind))
        .map(|listener| listener.name.as_str())
        .collect();
    let only = match names.as_slice() {
        [only] => Some(*only),
        _ => None,
    };
    // Another listener can have another audience, so this is no more than a guess.
    let Some(meant) = closest(name, names).or(only) else {
        return finding;
    };
    finding.fix_field(Fix::guess(format!("use the listener {meant}")), meant)
}

/// Whether the protocol and `allowedRoutes.kinds` of a listener can permit a kind of route.
pub(super) fn takes_kind(listener: &ListenerSpec, kind: &str) -> bool {
    // The status of the Gateway says whether another protocol is served.
    listener_protocol(listener).is_none_or(|(_, kinds)| kinds.contains(&kind))
        && allows_kind(listener, kind)
}

/// Returns the finding that a listener does not take the kind of a route.
pub(super) fn kind_refused(
    gateway: &ObjectId,
    (index, listener): (usize, &ListenerSpec),
    kind: &str,
) -> Finding {
    let kinds: Vec<&str> = listener
        .allowed_routes
        .kinds
        .iter()
        .map(|route_kind| route_kind.kind.as_str())
        .collect();
    let (field, why) = if kinds.is_empty() || kinds.contains(&kind) {
        ("protocol", format!("its protocol is {}", listener.protocol))
    } else {
        (
            "allowedRoutes.kinds",
            format!("it allows only {}", kinds.join(", ")),
        )
    };
    let message = format!("takes no {kind} on the listener {}: {why}", listener.name);
    Finding::broken("KindNotAllowed", gateway.clone(), message)
        .field(format!("spec.listeners[{index}].{field}"))
}

/// Returns the finding that a redirect to HTTPS is attached to the listener that it leads to.
pub(super) fn redirect_loop(
    cx: &Context<'_>,
    route: &Route<'_>,
    gateway: &ObjectId,
    listener: &ListenerSpec,
    path: &str,
) -> Option<Finding> {
    let loops = |rule: &RuleSpec| {
        let mut redirects = rule
            .filters
            .iter()
            .filter_map(|filter| filter.request_redirect.as_ref());
        rule.matches
            .iter()
            .all(|route_match| route_match.headers.is_empty())
            && redirects.any(|to| {
                (to.scheme.as_deref(), to.port.unwrap_or(443)) == (Some("https"), listener.port)
                    && to.hostname.is_none()
                    && to.path.replace_full_path.is_none()
                    && to.path.replace_prefix_match.is_none()
            })
    };
    if listener.protocol != "HTTPS" {
        return None;
    }

    let index = route.spec.rules.iter().position(loops)?;
    let visible = cx.list_visible::<HttpRoute>();
    let has_rival = visible
        .items
        .iter()
        .filter(|other| other.uid() != route.object.uid())
        .any(|other| {
            other.spec.0.parent_refs.iter().any(|parent| {
                parent.name == gateway.name
                    && parent.namespace_or(other.namespace()) == gateway.namespace
                    && names_listener(parent, listener)
            })
        });
    let verdict = if has_rival || visible.incomplete.is_some() {
        Verdict::Notice
    } else {
        Verdict::Broken
    };
    let message = format!(
        "redirects to HTTPS on the HTTPS listener {} too: a redirect loop, unless another rule has precedence",
        listener.name
    );
    let finding = Finding::new(verdict, "RedirectLoop", route.id.clone(), message)
        .field(format!("{path}.sectionName"));
    let fix = Fix::guess("attach the redirect only to the HTTP listener, with sectionName");
    Some(
        finding
            .evidence(format!("the redirect is in spec.rules[{index}]"))
            .fix(fix),
    )
}
