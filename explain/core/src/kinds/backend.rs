//! Backends of Ingresses and routes: the way from the gateway to the pods of a Service.

mod exchange;
mod responses;

use api_typed::object::ObjectKey;
use api_typed::service::ip_families;
use controller_core::network_rules::{BackendError, PortRef, find_backend_port, target_port};
use explain_types::{Finding, Fix, ObjectId, Verdict};
use k8s_openapi::api::core::v1::{Service, ServicePort};
use serde_json::{Value, json};

pub use self::responses::{redirect_loop, refusals, too_large};
use super::alternatives;
use super::network_policy::flow::{self, Connection};
use super::service::{self, effect, port_list, ports};
use crate::{Context, Unreadable};

/// Reference to a port of a Service.
pub struct Backend<'a> {
    /// Ingress or route.
    pub owner: &'a ObjectId,
    /// Path of the reference, which has the fields `name` and `port`.
    pub path: String,
    pub service: ObjectId,
    pub port: PortRef<'a>,
}

/// Returns why requests for a backend fail, or that this is unknown.
pub fn problem(cx: &Context<'_>, backend: &Backend<'_>) -> Option<Finding> {
    let problem =
        check(cx, backend).unwrap_or_else(|error| Some(error.finding(backend.service.clone())));
    if problem.is_some() || !cx.has_silent_gateways() {
        return problem;
    }

    let message = format!(
        "may or may not get responses from {}: not all gateways have answered",
        backend.service
    );
    Some(Finding::unknown(
        "ResponsesNotObserved",
        backend.owner.clone(),
        message,
    ))
}

fn check(cx: &Context<'_>, backend: &Backend<'_>) -> Result<Option<Finding>, Unreadable> {
    let owner = backend.owner;
    let id = &backend.service;
    let Some(service) = cx.get::<Service>(&id.namespace, &id.name)? else {
        let field = format!("{}.name", backend.path);
        let message = format!(
            "sends requests to {id}, which does not exist in namespace {}",
            id.namespace
        );
        let finding =
            Finding::broken("BackendNotFound", owner.clone(), message).field(field.as_str());
        let finding = finding
            .with_evidence(cx.namesakes(id))
            .with_evidence(alternatives::of(cx, id));
        let fix = |name: String| {
            Fix::simulated(format!("use the Service {name}")).set(owner.clone(), field, name)
        };
        return Ok(Some(finding.optional_fix(cx.similar_name(id).map(fix))));
    };
    let key = ObjectKey::new(id.namespace.as_str(), id.name.as_str());
    let name = match find_backend_port(Some(service.as_ref()), &key, backend.port) {
        Ok(port) => port.port_name,
        Err(BackendError::NoPort { port, .. }) => {
            return no_port(cx, backend, &service, &port).map(Some);
        }
        Err(error) => {
            let finding = Finding::broken(
                "InvalidBackend",
                owner.clone(),
                format!("has an invalid backend: {error}"),
            );
            return Ok(Some(finding.field(backend.path.as_str())));
        }
    };
    let mut all = ports(&service).iter().enumerate();
    let Some((index, port)) =
        all.find(|(_, port)| port.name.as_deref().unwrap_or_default() == name)
    else {
        return Ok(None);
    };
    let traffic = service::follow(cx, &service, index)?;
    let mut causes = traffic.problems;
    let client_port = u16::try_from(port.port).unwrap_or_default();
    if causes.iter().any(|cause| cause.reason == service::STOPPED) {
        let message = format!("cannot send requests to {id}, whose workload is stopped");
        return Ok(Some(Finding::notice(
            "BackendStopped",
            owner.clone(),
            message,
        )));
    }
    // The gateway holds a request for an idle Service until it has a pod.
    causes.retain(|cause| cause.reason != service::IDLE);
    let family = ip_families(&service)
        .first()
        .copied()
        .unwrap_or(cx.config().primary_family());
    for (pod, port) in &traffic.targets {
        let connection = Connection {
            client_port,
            ..Connection::from_gateway(pod, family, *port)
        };
        causes.extend(flow::check(cx, &connection)?);
    }
    if !causes.is_empty() {
        let message = format!("cannot send requests to {id}");
        return Ok(Some(effect("BackendFails", owner.clone(), message, causes)));
    }

    // A setting that fails requests says more than their number, and that says more than one error without a cause.
    let last_error = exchange::problem(cx, backend, (index, port), &traffic.targets);
    if last_error
        .as_ref()
        .is_some_and(|finding| finding.verdict == Verdict::Broken)
    {
        return Ok(last_error);
    }
    Ok(responses::problem(cx, backend, &service, &traffic.targets)?.or(last_error))
}

fn no_port(
    cx: &Context<'_>,
    backend: &Backend<'_>,
    service: &Service,
    port: &str,
) -> Result<Finding, Unreadable> {
    let owner = backend.owner;
    let message = format!(
        "has an invalid backend: {} has no TCP port {port}",
        backend.service
    );
    let mut finding = Finding::broken("BackendPortNotFound", owner.clone(), message)
        .field(format!("{}.port", backend.path))
        .evidence(format!(
            "its ports are {}; a backend names the port of the Service, not that of the container",
            port_list(service)
        ));
    let (pods, _) = service::ready_pods(cx, service)?;
    let tcp: Vec<&ServicePort> = ports(service)
        .iter()
        .filter(|port| service::protocol(port) == "TCP")
        .collect();
    let leads_there = |each: &&ServicePort| {
        pods.first()
            .and_then(|pod| target_port(each, pod))
            .is_some_and(|target| target.to_string() == port)
    };
    let meant = if let [only] = tcp[..] {
        Some(only)
    } else {
        tcp.iter().copied().find(leads_there)
    };
    if let Some(ServicePort { port, .. }) = meant {
        let value: Value = if owner.kind == "Ingress" {
            json!({"number": port})
        } else {
            json!(port)
        };
        finding = finding.fix_field(Fix::simulated(format!("use port {port}")), value);
    }
    Ok(finding)
}
