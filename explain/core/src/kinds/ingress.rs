//! Ingresses: their class, hostnames, annotations, certificates and backends.

mod effects;
mod published;
pub(super) mod request;

use std::collections::BTreeSet;

use annotations_core::class::{CLASS_ANNOTATION, CONTROLLER_NAME, Class, Dialect, NotServed};
use annotations_core::reading::{Reading, read};
use api_typed::object::Object;
use controller_core::network_rules::{PortRef, class_of, dialect, ingress_host_covers};
use explain_types::{Finding, Fix, ObjectId, Verdict, Write};
use k8s_openapi::api::core::v1::{Secret, Service};
use k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress, IngressBackend, IngressClass};
use serde_json::Value;

use super::backend::{self, Backend};
use super::service::or_healthy;
use super::{gateway, tls_secret, warnings};
use crate::Unreadable;
use crate::context::{Context, ExplainResult};

/// Path of a rule.
struct Path<'a> {
    host: &'a str,
    /// Its place in the Ingress.
    field: String,
    spec: &'a HTTPIngressPath,
}

pub fn explain(cx: &Context<'_>, ingress: &Ingress) -> ExplainResult {
    let id = ObjectId::of(ingress);
    let mut findings = Vec::new();
    let mut notices = Vec::new();
    match classes(cx).map(|classes| (dialect(&classes, ingress), classes)) {
        Ok((Ok(dialect), _)) => {
            findings.extend(annotation_problems(ingress, dialect));
            notices = effects::notices(ingress, &reading(ingress, dialect));
        }
        Ok((Err(reason), classes)) => {
            findings.push(not_served(ingress, &reason, &classes));
            // Another controller serves the same certificates.
            if has_address(ingress) {
                findings.extend(certificate_problems(cx, ingress, None));
            }
            return Ok(findings);
        }
        // The address shows that it is served.
        Err(_) if has_address(ingress) => {}
        Err(error) => findings.push(error.finding(id.clone())),
    }
    findings.extend(certificate_problems(cx, ingress, None));
    let default = ingress
        .spec
        .as_ref()
        .and_then(|spec| spec.default_backend.as_ref());
    let backends = paths(ingress)
        .into_iter()
        .map(|path| (format!("{}.backend", path.field), &path.spec.backend));
    let mut seen = Vec::new();
    for (field, backend) in
        backends.chain(default.map(|backend| ("spec.defaultBackend".to_owned(), backend)))
    {
        if !seen.contains(&backend) {
            seen.push(backend);
            findings.extend(backend_problem(cx, &id, &field, backend));
        }
    }
    findings.extend(backend::redirect_loop(cx, &id));
    let has_tls = ingress.spec.as_ref().is_some_and(|spec| spec.tls.is_some());
    findings.extend(gateway::port_problem(
        cx,
        &id,
        if has_tls { &[80, 443] } else { &[80] },
    ));
    let is_explained = !findings.is_empty();
    findings.extend(published::problems(cx, ingress, None, is_explained));
    warnings::add(
        cx,
        &id,
        ingress,
        &["FailedListen", "FailedPublish", "PortConflict"],
        &mut findings,
    );
    findings.extend(notices);
    findings.extend(backend::too_large(cx, &id));
    let healthy = Finding::healthy(
        "Served",
        id,
        "is served, and its backends have ready endpoints",
    );
    Ok(or_healthy(
        findings,
        Finding {
            evidence: effects::evidence(ingress),
            ..healthy
        },
    ))
}

pub(super) fn classes(cx: &Context<'_>) -> Result<Vec<Class>, Unreadable> {
    Ok(cx
        .list::<IngressClass>("")?
        .iter()
        .map(|class| class_of(class))
        .collect())
}

fn has_address(ingress: &Ingress) -> bool {
    let addresses = ingress
        .status
        .as_ref()
        .and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
    addresses.is_some_and(|addresses| !addresses.is_empty())
}

fn paths(ingress: &Ingress) -> Vec<Path<'_>> {
    let mut all = Vec::new();
    for (outer, rule) in ingress
        .spec
        .iter()
        .flat_map(|spec| spec.rules.iter().flatten())
        .enumerate()
    {
        let host = rule.host.as_deref().unwrap_or_default();
        let paths = rule.http.iter().flat_map(|http| &http.paths).enumerate();
        all.extend(paths.map(|(inner, spec)| Path {
            host,
            field: format!("spec.rules[{outer}].http.paths[{inner}]"),
            spec,
        }));
    }
    all
}

fn reading(ingress: &Ingress, dialect: Dialect) -> Reading {
    read(
        ingress
            .metadata
            .annotations
            .iter()
            .flatten()
            .map(|(key, value)| (key.as_str(), value.as_str())),
        dialect,
    )
}

fn not_served(ingress: &Ingress, reason: &NotServed, classes: &[Class]) -> Finding {
    let id = ObjectId::of(ingress);
    let field = "spec.ingressClassName";
    let annotation = ingress.annotation(CLASS_ANNOTATION);
    let has_class = ingress
        .spec
        .as_ref()
        .is_some_and(|spec| spec.ingress_class_name.is_some())
        || annotation.is_some();
    let mut finding = match reason {
        _ if has_address(ingress) => {
            let message =
                "has an address from another controller, whose handling of requests is not known";
            return Finding::unknown("OtherController", id, message);
        }
        NotServed::MissingClass(name) => {
            let message = format!("is not served: the IngressClass {name} does not exist");
            Finding::broken("ClassNotFound", id.clone(), message).field(field)
        }
        NotServed::OtherController if has_class || classes.iter().any(|class| class.is_default) => {
            let message = "has no address: its class leaves it to another controller, which has not served it";
            Finding::unknown("OtherController", id.clone(), message).field(field)
        }
        NotServed::OtherController => {
            let message = "is not served: it names no IngressClass, and none is the default";
            Finding::broken("NoClass", id.clone(), message).field(field)
        }
    };
    if !classes.is_empty() {
        let names: Vec<&str> = classes.iter().map(|class| &*class.name).collect();
        finding.evidence.push(format!(
            "the cluster has the IngressClass {}",
            names.join(", ")
        ));
    }
    if let Some(own) = classes
        .iter()
        .find(|class| class.controller == CONTROLLER_NAME)
    {
        let mut fix = Fix::simulated(format!("use the class {}", own.name));
        fix.writes.extend(annotation.map(|_| {
            Write::remove(
                id.clone(),
                format!("metadata.annotations[{CLASS_ANNOTATION}]"),
            )
        }));
        finding.fixes.push(fix.set(id, field, own.name.as_str()));
    }
    finding
}

fn annotation_problems(ingress: &Ingress, dialect: Dialect) -> Vec<Finding> {
    let problems = reading(ingress, dialect)
        .findings
        .into_iter()
        .map(|problem| {
            let (verdict, reason, effect) = if problem.blocks() {
                (
                    Verdict::Broken,
                    "Blocked",
                    "responds with status 503, because it cannot enforce",
                )
            } else {
                (Verdict::Notice, "AnnotationIgnored", "is served without")
            };
            let message = format!("{effect} {}: {}", problem.subject, problem.reason);
            Finding::new(verdict, reason, ObjectId::of(ingress), message)
                .field("metadata.annotations")
        });
    problems.collect()
}

/// Returns the problems of the certificates for one hostname, or for all.
fn certificate_problems(cx: &Context<'_>, ingress: &Ingress, only: Option<&str>) -> Vec<Finding> {
    let id = ObjectId::of(ingress);
    // Error ignored: without the condition, the Secrets themselves are checked below.
    let condition = ingress
        .annotation(acme_core::source::CONDITION)
        .and_then(|text| serde_json::from_str::<Value>(text).ok());
    let mut findings = Vec::from_iter(
        condition.and_then(|condition| tls_secret::order_problem(cx, &id, &condition)),
    );
    // The order explains the state of the Secrets.
    if findings
        .iter()
        .any(|finding| finding.verdict != Verdict::Notice)
    {
        return findings;
    }
    let used: BTreeSet<&str> = only.map_or_else(
        || paths(ingress).iter().map(|path| path.host).collect(),
        |host| [host].into(),
    );
    for (index, entry) in ingress
        .spec
        .iter()
        .flat_map(|spec| spec.tls.iter().flatten())
        .enumerate()
    {
        let listed = entry.hosts.as_deref().unwrap_or_default();
        let applies = |host: &&str| {
            listed.is_empty() || listed.iter().any(|name| ingress_host_covers(name, host))
        };
        let mut hosts: Vec<&str> = used.iter().copied().filter(applies).collect();
        // A default backend and a rule without a host serve all listed names.
        if used.is_empty() || used.contains("") {
            hosts.extend(listed.iter().map(String::as_str).chain([""]));
        }
        if hosts.is_empty() && only.is_none() {
            let message = format!(
                "has a certificate for {}, but no rule with such a hostname",
                listed.join(", ")
            );
            findings.push(
                Finding::notice("CertificateUnused", id.clone(), message)
                    .field(format!("spec.tls[{index}].hosts")),
            );
        }
        if hosts.is_empty() {
            continue;
        }
        let name = entry.secret_name.as_deref().filter(|name| !name.is_empty());
        let Some(name) = name else {
            continue;
        };
        let secret = ObjectId::named::<Secret>(ingress.namespace(), name);
        let problem = tls_secret::problem(
            cx,
            &id,
            &format!("spec.tls[{index}].secretName"),
            &secret,
            &hosts,
        );
        findings.extend(problem.map(|problem| {
            if problem.reason == tls_secret::SECRET_NOT_FOUND && tls_secret::has_default(cx, &hosts)
            {
                Finding {
                    verdict: Verdict::Notice,
                    ..problem
                }
                .evidence("clients get the default certificate")
            } else {
                problem
            }
        }));
    }
    findings
}

fn backend_problem(
    cx: &Context<'_>,
    owner: &ObjectId,
    field: &str,
    backend: &IngressBackend,
) -> Option<Finding> {
    let Some((name, port)) = backend
        .service
        .as_ref()
        .and_then(|service| Some((&service.name, service.port.as_ref()?)))
    else {
        return Some(
            Finding::broken(
                "InvalidBackend",
                owner.clone(),
                "has a backend that is not a Service",
            )
            .field(field),
        );
    };
    let port = match port.name.as_deref().filter(|name| !name.is_empty()) {
        Some(name) => PortRef::Name(name),
        None => PortRef::Number(port.number.unwrap_or_default()),
    };
    let service = ObjectId::named::<Service>(&owner.namespace, name);
    backend::problem(
        cx,
        &Backend {
            owner,
            path: format!("{field}.service"),
            service,
            port,
        },
    )
}

#[test]
fn fixtures() {
    crate::fixture::check(concat!(
        include_str!("testdata/network.txt"),
        include_str!("testdata/ingress.txt")
    ));
}
