//! Requests that reach a backend and fail there: the errors of the gateways, and the settings that bear on them.

use std::net::SocketAddr;
use std::sync::Arc;

use annotations_core::class::Dialect;
use api::json::fields::items;
use api_typed::gateway_api::GROUP;
use api_typed::pod::is_ready;
use controller_core::network_rules::dialect;
use explain_types::{Finding, Fix, ObjectId, Write};
use k8s_openapi::api::core::v1::{Pod, ServicePort};
use k8s_openapi::api::networking::v1::Ingress;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::Value;

use super::Backend;
use crate::Context;
use crate::kinds::ingress;
use crate::observation::GatewayError;

/// Age after which an error of a gateway says nothing about the present.
const MAX_ERROR_SECONDS: u64 = 60;
/// Ends of the keys of the annotations that choose the protocol.
const PROTOCOL_KEYS: [&str; 3] = [
    "/backend-protocol",
    "/service.serversscheme",
    "/ssl-passthrough",
];
const VERIFICATION_KEYS: [&str; 3] = ["/proxy-ssl-secret", "/proxy-ssl-name", "/proxy-ssl-verify"];
const TIMEOUT_KEYS: [&str; 2] = ["/proxy-read-timeout", "/response-timeout"];
const USE_TLS: &str = "if the port speaks TLS, set the annotation orlop.dev/backend-protocol to HTTPS, or create a BackendTLSPolicy for a route";

/// Stage at which a request has failed.
#[derive(Clone, Copy, PartialEq)]
enum Stage {
    Connect,
    Handshake,
    Certificate,
    Http2,
    Response,
    Timeout,
    Other,
}

/// Field that bears on an error.
struct Setting {
    object: ObjectId,
    field: String,
    value: String,
}

/// Returns why requests fail although the backend has endpoints that the gateways may reach.
pub(super) fn problem(
    cx: &Context<'_>,
    backend: &Backend<'_>,
    (index, port): (usize, &ServicePort),
    targets: &[(Arc<Pod>, u16)],
) -> Option<Finding> {
    // The answer names an observation that is missing.
    let errors = cx
        .gateway_errors(&backend.service.namespace, &backend.service.name)
        .unwrap_or_default();
    let is_of_port = |error: &GatewayError| {
        let failed = error.backend.parse::<SocketAddr>().ok();
        targets.is_empty()
            || failed
                .is_none_or(|endpoint| targets.iter().any(|(_, port)| *port == endpoint.port()))
    };
    let current = errors
        .iter()
        .filter(|error| error.age_seconds <= MAX_ERROR_SECONDS && is_of_port(error));
    let Some(error) = current.min_by_key(|error| error.age_seconds) else {
        return contradicted_by_probe(cx, backend, targets);
    };
    let stage = Stage::of(&error.message);
    let found = settings(cx, backend, stage, (index, port));
    let mut finding = of_error(backend, stage, found.first(), error.age_seconds);
    let node = if error.node.is_empty() {
        "a node"
    } else {
        error.node.as_str()
    };
    finding.evidence.push(format!(
        "gateway on {node} to {}: {}",
        error.backend, error.message
    ));
    finding.evidence.extend(found.iter().map(Setting::describe));
    Some(finding)
}

fn of_error(backend: &Backend<'_>, stage: Stage, setting: Option<&Setting>, age: u64) -> Finding {
    let owner = backend.owner.clone();
    let id = &backend.service;
    let (reason, what, advice) = match (stage, setting) {
        (Stage::Handshake, Some(_)) => (
            "BackendHandshakeFails",
            "makes the gateway use TLS to the backend, but the handshake fails",
            "if the port speaks plain HTTP, remove this setting; otherwise use the port that has TLS",
        ),
        (Stage::Certificate, Some(_)) => (
            "BackendCertificateRefused",
            "makes the gateway use TLS to the backend, but a certificate is not accepted",
            "name the CA and a hostname of the backend's certificate, or renew it",
        ),
        (Stage::Http2, Some(_)) => (
            "BackendProtocolDiffers",
            "chooses the protocol of the backend, with which HTTP/2 fails",
            "if the port speaks only HTTP/1.1, remove this setting",
        ),
        (Stage::Timeout, Some(_)) => (
            "BackendTooSlow",
            "has a timeout within which the backend has not responded",
            "raise the timeout, or find out why the backend is slow",
        ),
        (Stage::Response, _) => {
            let message = format!(
                "gets responses from {id} that are not HTTP/1.1, so clients get status 502"
            );
            return Finding::broken("BackendNotHttp", owner, message)
                .field(format!("{}.port", backend.path))
                .advice(USE_TLS)
                .advice(
                    "if it speaks gRPC, set appProtocol of the Service's port to kubernetes.io/h2c",
                );
        }
        (Stage::Timeout | Stage::Other, _) => {
            let message = format!(
                "has got no response from {id} to a request {age} s ago, and the objects do not show why"
            );
            return Finding::unknown("BackendDoesNotRespond", owner, message)
                .advice(format!("read the logs of the backend; {USE_TLS}"));
        }
        // Sockets and policies were checked, or the error is of a setting that this object does not have.
        _ => {
            let message = format!(
                "has failed to reach {id} {age} s ago, although nothing is wrong with the objects now"
            );
            return Finding::notice("RecentGatewayError", owner, message);
        }
    };
    let causes = setting.map(|setting| {
        let mut fix = Fix::guess(advice);
        if stage == Stage::Handshake && setting.field.starts_with("metadata.") {
            fix = fix.write(Write::remove(
                setting.object.clone(),
                setting.field.as_str(),
            ));
        }
        Finding::broken(reason, setting.object.clone(), what)
            .field(setting.field.as_str())
            .fix(fix)
    });
    Finding::broken(
        "BackendFails",
        owner,
        format!("cannot send requests to {id}"),
    )
    .because(causes)
}

fn settings(
    cx: &Context<'_>,
    backend: &Backend<'_>,
    stage: Stage,
    (index, port): (usize, &ServicePort),
) -> Vec<Setting> {
    let mut found = Vec::new();
    if stage == Stage::Timeout {
        found.extend(annotations(cx, backend, &TIMEOUT_KEYS));
        found.extend(rule_timeouts(cx, backend));
        return found;
    }
    if stage == Stage::Certificate {
        found.extend(annotations(cx, backend, &VERIFICATION_KEYS));
    }
    let protocols = annotations(cx, backend, &PROTOCOL_KEYS).into_iter();
    if matches!(stage, Stage::Handshake | Stage::Certificate) {
        found.extend(protocols.filter(Setting::is_tls));
        found.extend(tls_policy(cx, backend));
        let name = port.name.as_deref().unwrap_or_default();
        let is_tls_port = port.port == 443 || name.starts_with("https");
        if found.is_empty() && is_tls_port && is_for_traefik(cx, backend) {
            let value = format!(
                "{} {name}, for which the class of Traefik uses TLS",
                port.port
            );
            found.push(Setting::new(
                &backend.service,
                format!("spec.ports[{index}]"),
                value,
            ));
        }
        return found;
    }
    found
        .extend(protocols.filter(|setting| {
            stage != Stage::Http2 || !setting.value.eq_ignore_ascii_case("http")
        }));
    let field = format!("spec.ports[{index}].appProtocol");
    found.extend(
        port.app_protocol
            .clone()
            .map(|value| Setting::new(&backend.service, field, value)),
    );
    found
}

/// Returns the annotations of an Ingress and its Service whose keys have one of these ends.
fn annotations(cx: &Context<'_>, backend: &Backend<'_>, ends: &[&str]) -> Vec<Setting> {
    let mut found = Vec::new();
    if backend.owner.kind != "Ingress" {
        return found;
    }
    for id in [backend.owner, &backend.service] {
        let object = cx.get_json(id).ok().flatten().unwrap_or_default();
        for (key, value) in object["metadata"]["annotations"]
            .as_object()
            .into_iter()
            .flatten()
        {
            let is_for_service = key.contains("/service.");
            if is_for_service == (id == &backend.service)
                && ends.iter().any(|end| key.ends_with(*end))
            {
                let field = format!("metadata.annotations[{key}]");
                let value = value.as_str().unwrap_or_default();
                found.push(Setting::new(id, field, value.trim().to_owned()));
            }
        }
    }
    found
}

fn is_for_traefik(cx: &Context<'_>, backend: &Backend<'_>) -> bool {
    let Some(found) = cx.find::<Ingress>(backend.owner) else {
        return false;
    };
    let classes = ingress::classes(cx).unwrap_or_default();
    matches!(dialect(&classes, &found), Ok(Dialect::Traefik))
}

fn rule_timeouts(cx: &Context<'_>, backend: &Backend<'_>) -> Option<Setting> {
    let index: usize = backend
        .path
        .strip_prefix("spec.rules[")?
        .split_once(']')?
        .0
        .parse()
        .ok()?;
    let route = cx.get_json(backend.owner).ok()??;
    let value = route["spec"]["rules"][index].get("timeouts")?.to_string();
    Some(Setting::new(
        backend.owner,
        format!("spec.rules[{index}].timeouts"),
        value,
    ))
}

fn tls_policy(cx: &Context<'_>, backend: &Backend<'_>) -> Option<Setting> {
    let kind = "BackendTLSPolicy";
    let service = &backend.service;
    if cx.resource(GROUP, kind).is_none() || backend.owner.kind == "Ingress" {
        return None;
    }

    let is_target = |target: &Value| target["name"] == service.name.as_str();
    let policies = cx.list_json(GROUP, kind, &service.namespace).ok()?;
    let policy = policies
        .iter()
        .find(|policy| items(&policy["spec"]["targetRefs"]).iter().any(is_target))?;
    let object = ObjectId::new(
        GROUP,
        kind,
        &service.namespace,
        policy["metadata"]["name"].as_str()?,
    );
    Some(Setting::new(
        &object,
        "spec.validation".to_owned(),
        policy["spec"]["validation"].to_string(),
    ))
}

/// Returns the finding that an Ingress uses plain HTTP for a port on which a probe succeeds with TLS. Such a server
/// usually responds with status 400, which is no error for the gateway.
fn contradicted_by_probe(
    cx: &Context<'_>,
    backend: &Backend<'_>,
    targets: &[(Arc<Pod>, u16)],
) -> Option<Finding> {
    if backend.owner.kind != "Ingress" {
        return None;
    }

    let (pod, port) = targets.first()?;
    let has_tls = pod.spec.as_ref()?.containers.iter().any(|container| {
        let probe = container
            .readiness_probe
            .as_ref()
            .and_then(|probe| probe.http_get.as_ref());
        probe
            .filter(|probe| probe.scheme.as_deref() == Some("HTTPS"))
            .is_some_and(|probe| match &probe.port {
                IntOrString::Int(number) => *number == i32::from(*port),
                IntOrString::String(name) => {
                    let mut declared = container.ports.iter().flatten();
                    declared.any(|declared_port| {
                        declared_port.name.as_ref() == Some(name)
                            && declared_port.container_port == i32::from(*port)
                    })
                }
            })
    });
    if !has_tls
        || !is_ready(pod)
        || annotations(cx, backend, &PROTOCOL_KEYS)
            .iter()
            .any(Setting::is_tls)
    {
        return None;
    }
    // With the class of Traefik, the name or number of the Service's port can choose TLS.
    if is_for_traefik(cx, backend) {
        return None;
    }
    let message = format!(
        "sends plain HTTP to port {port} of the pods of {}, which speaks TLS",
        backend.service
    );
    let finding = Finding::broken("BackendNeedsTls", backend.owner.clone(), message);
    let finding =
        finding.evidence("their readiness probe succeeds on this port with the scheme HTTPS");
    let field = "metadata.annotations[orlop.dev/backend-protocol]";
    let fix = Fix::guess("use HTTPS to the backend").set(backend.owner.clone(), field, "HTTPS");
    Some(finding.field("metadata.annotations").fix(fix))
}

// === impl Stage ===

impl Stage {
    fn of(message: &str) -> Self {
        let stages: [(Self, &[&str]); 6] = [
            (Self::Certificate, &["certificate", "unknownca"]),
            (
                Self::Handshake,
                &[
                    "corrupt message",
                    "handshake",
                    "fatal alert",
                    "peer is incompatible",
                ],
            ),
            (Self::Http2, &["http2", "http/2", "frame with invalid size"]),
            (Self::Response, &["invalid http", "parsed"]),
            (
                Self::Connect,
                &["refused", "no route", "unreachable", "timed out"],
            ),
            (Self::Timeout, &["did not respond in time"]),
        ];
        let message = message.to_lowercase();
        let found = stages
            .into_iter()
            .find(|(_, signs)| signs.iter().any(|sign| message.contains(*sign)));
        found.map_or(Self::Other, |(stage, _)| stage)
    }
}

// === impl Setting ===

impl Setting {
    fn new(object: &ObjectId, field: String, value: String) -> Self {
        Self {
            object: object.clone(),
            field,
            value,
        }
    }

    fn is_tls(&self) -> bool {
        ["https", "grpcs", "true"]
            .iter()
            .any(|value| self.value.eq_ignore_ascii_case(value))
    }

    fn describe(&self) -> String {
        format!("{} of {} is {}", self.field, self.object, self.value)
    }
}
