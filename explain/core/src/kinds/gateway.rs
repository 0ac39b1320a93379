//! Gateways: their class, listeners and certificates, and what all requests through the nodes' gateways share.

pub(super) mod routing;

use annotations_core::class::{CONTROLLER_NAME, OWN_CLASS};
use api::json::fields::items;
use api_typed::condition::HasConditions;
use api_typed::gateway_api::{Gateway, GatewayClass, GatewayKind};
use api_typed::object::Object;
use explain_types::{Finding, Fix, ObjectId, Verdict};
use k8s_openapi::api::core::v1::{Node, Secret};
use serde_json::Value;

use super::service::{or_healthy, without_status};
use super::{alternatives, tls_secret, warnings};
use crate::Destination;
use crate::context::{Context, ExplainResult};

/// Reasons of the warnings that the status of a Gateway or route does not show.
pub const WARNINGS: [&str; 5] = [
    "FailedListen",
    "FailedPublish",
    "FailedService",
    "InvalidConfiguration",
    "PortConflict",
];

pub fn explain(cx: &Context<'_>, gateway: &Gateway) -> ExplainResult {
    let all: Vec<usize> = (0..gateway.spec.listeners.len()).collect();
    let healthy = Finding::healthy(
        "Programmed",
        ObjectId::of(gateway),
        "serves all its listeners",
    );
    let mut findings = problems(cx, gateway, &all);
    warnings::add(cx, &healthy.object, gateway, &WARNINGS, &mut findings);
    Ok(or_healthy(findings, healthy))
}

/// Returns the problems of a Gateway, and of its listeners with these indexes.
pub fn problems(cx: &Context<'_>, gateway: &Gateway, listeners: &[usize]) -> Vec<Finding> {
    let id = ObjectId::of(gateway);
    let status = GatewayKind::status(gateway);
    let class = &gateway.spec.gateway_class_name;
    // The status says enough if the class cannot be read.
    let found = cx.get::<GatewayClass>("", class);
    if matches!(found, Ok(None)) {
        let fix = Fix::simulated(format!("use the class {OWN_CLASS}"));
        let message = format!("is not served: the GatewayClass {class} does not exist");
        let finding = Finding::broken("ClassNotFound", id, message).field("spec.gatewayClassName");
        let others = alternatives::of(cx, &ObjectId::named::<GatewayClass>("", class));
        return vec![finding.with_evidence(others).fix_field(fix, OWN_CLASS)];
    }
    let order =
        conditions(status).find(|condition| condition["type"] == acme_core::source::CONDITION);
    let specs = || {
        listeners
            .iter()
            .filter_map(|index| gateway.spec.listeners.get(*index))
    };
    let uses_tls = specs().any(|listener| !listener.tls.certificate_refs.is_empty());
    let mut findings: Vec<Finding> = Vec::new();
    if uses_tls && let Some(condition) = order {
        findings.extend(tls_secret::order_problem(cx, &id, condition));
    }
    if findings
        .iter()
        .all(|finding| finding.verdict == Verdict::Notice)
    {
        findings.extend(
            listeners
                .iter()
                .flat_map(|index| listener_problems(cx, gateway, *index)),
        );
    }
    if findings
        .iter()
        .any(|finding| finding.verdict != Verdict::Notice)
    {
        return findings;
    }
    findings.extend(
        match failed_condition(status, gateway.metadata.generation, &["Accepted", "Programmed"]) {
            Some(condition) => vec![of_condition(cx, gateway, id, "is not served", condition)],
            None if conditions(status).next().is_none() => {
                let message = "has no status from the controller of its class";
                vec![Finding::new(without_status(cx, gateway), "NoStatus", id, message)]
            }
            // With an address of its own, it does not depend on the ports of all nodes.
            None if gateway.spec.addresses.is_empty()
                && matches!(&found, Ok(Some(class)) if class.spec.controller_name == CONTROLLER_NAME) =>
            {
                let ports: Vec<u16> = specs().map(|listener| listener.port).collect();
                Vec::from_iter(port_problem(cx, &id, &ports))
            }
            None => Vec::new(),
        },
    );
    findings
}

fn listener_problems(cx: &Context<'_>, gateway: &Gateway, index: usize) -> Vec<Finding> {
    let id = ObjectId::of(gateway);
    let Some(listener) = gateway.spec.listeners.get(index) else {
        return Vec::new();
    };
    let field = format!("spec.listeners[{index}]");

    // With several certificates, each can be for other hostnames. With passthrough, the backend has its own.
    let references = &listener.tls.certificate_refs;
    let hosts = if references.len() == 1 {
        vec![listener.hostname.as_str()]
    } else {
        Vec::new()
    };
    let mut findings = Vec::new();
    if listener.tls.mode != "Passthrough" {
        for (number, reference) in references.iter().enumerate() {
            let secret = ObjectId::named::<Secret>(
                reference.namespace_or(gateway.namespace()),
                &reference.name,
            );
            let field = format!("{field}.tls.certificateRefs[{number}].name");
            findings.extend(tls_secret::problem(cx, &id, &field, &secret, &hosts));
        }
    }
    if Verdict::of(&findings) > Verdict::Notice {
        return findings;
    }

    let entries = items(&GatewayKind::status(gateway)["listeners"]);
    let entry = entries
        .iter()
        .find(|entry| entry["name"] == listener.name.as_str());
    let types = ["Accepted", "ResolvedRefs", "Programmed"];
    if let Some(condition) =
        entry.and_then(|entry| failed_condition(entry, gateway.metadata.generation, &types))
    {
        let effect = format!("does not serve the listener {}", listener.name);
        findings.push(of_condition(cx, gateway, id, &effect, condition).field(field));
    }
    findings
}

fn conditions(status: &Value) -> impl Iterator<Item = &Value> {
    status["conditions"].as_array().into_iter().flatten()
}

/// Returns the first condition with one of the types that is not true, unless it is about an earlier generation.
pub fn failed_condition<'a>(
    status: &'a Value,
    generation: Option<i64>,
    types: &[&str],
) -> Option<&'a Value> {
    let is_current = |condition: &Value| {
        condition["observedGeneration"]
            .as_i64()
            .zip(generation)
            .is_none_or(|(seen, now)| seen >= now)
    };
    types.iter().find_map(|name| {
        conditions(status).find(|condition| {
            condition["type"] == *name && condition["status"] != "True" && is_current(condition)
        })
    })
}

/// Returns the finding for a condition that is not true.
pub fn of_condition(
    cx: &Context<'_>,
    object: &dyn Object,
    id: ObjectId,
    effect: &str,
    condition: &Value,
) -> Finding {
    let text = |field: &str| condition[field].as_str().unwrap_or_default();
    let verdict = if text("reason") == "Pending" || text("status") == "Unknown" {
        without_status(cx, object)
    } else {
        Verdict::Broken
    };
    Finding::new(
        verdict,
        "NotAccepted",
        id,
        format!("{effect}: {} ({})", text("message"), text("reason")),
    )
}

/// Returns the finding that nodes cannot listen on one of the ports, if the caller may see nodes.
pub fn port_problem(cx: &Context<'_>, id: &ObjectId, ports: &[u16]) -> Option<Finding> {
    let nodes = cx.list_if_allowed::<Node>("");
    let names_port = |message: &&str| {
        let mut numbers = message.split(':').filter_map(|rest| {
            rest.split(|c: char| !c.is_ascii_digit())
                .next()?
                .parse::<u16>()
                .ok()
        });
        numbers.any(|number| ports.contains(&number))
    };
    let failures = nodes.iter().filter_map(|node| {
        Some((
            node.name(),
            node.true_condition("GatewayUnavailable")?
                .message
                .as_deref()
                .filter(names_port)?,
        ))
    });
    let failures: Vec<(&str, &str)> = failures.collect();
    let (node, message) = failures.first()?;
    let verdict = if failures.len() == nodes.len() {
        Verdict::Broken
    } else {
        Verdict::Notice
    };
    let summary = format!(
        "is not served on {} of {} nodes, whose gateway cannot listen",
        failures.len(),
        nodes.len()
    );
    Some(
        Finding::new(verdict, "FailedListen", id.clone(), summary)
            .evidence(format!("{node}: {message}")),
    )
}

/// Returns the path of a request, without its query.
pub fn request_path(to: &Destination) -> &str {
    to.path
        .split('?')
        .next()
        .filter(|path| !path.is_empty())
        .unwrap_or("/")
}
