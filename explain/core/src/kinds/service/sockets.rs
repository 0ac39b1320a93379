//! Whether the pods of a Service listen on the ports to which it sends traffic.

use std::collections::BTreeSet;
use std::sync::Arc;

use api_typed::object::Object;
use api_typed::observation::ListeningSocket;
use api_typed::pod::ready_since;
use controller_core::network_rules::target_port;
use explain_types::{Finding, Fix, ObjectId, Write};
use k8s_openapi::api::core::v1::{ContainerPort, Pod, Service};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::{START_SECONDS, Traffic, effect, ports, protocol, stable_labels};
use crate::Context;

/// What a pod does with connections of other pods to a port.
pub enum Listening {
    Yes,
    /// Its sockets were not observed.
    Unknown,
    /// It listens only on the loopback interface.
    Loopback,
    /// It listens only on these other ports.
    No(BTreeSet<u16>),
}

pub fn listening(cx: &Context<'_>, pod: &Pod, protocol: &str, port: u16) -> Listening {
    let Ok(sockets) = cx.sockets(pod) else {
        return Listening::Unknown;
    };
    let sockets = sockets.iter().filter(|socket| socket.protocol == protocol);
    let (local, open): (Vec<&ListeningSocket>, Vec<&ListeningSocket>) =
        sockets.partition(|socket| socket.address.to_canonical().is_loopback());
    if open.iter().any(|socket| socket.port == port) {
        Listening::Yes
    } else if local.iter().any(|socket| socket.port == port) {
        Listening::Loopback
    } else {
        Listening::No(open.iter().map(|socket| socket.port).collect())
    }
}

pub fn only_loopback(cx: &Context<'_>, pod: &Pod, port: u16) -> Finding {
    let template = cx.pod_template(pod);
    let message = format!(
        "listens on port {port} only on the loopback address (127.0.0.1), which other pods cannot reach"
    );
    Finding::broken("ListensOnLoopback", template.object.clone(), message)
        .field(template.field("spec.containers"))
        .evidence("port-forward works nevertheless, because it connects inside the pod")
        .fix(Fix::observed(format!(
            "make the program listen on 0.0.0.0:{port}"
        )))
}

/// Returns the finding that a pod does not listen on a port. It is only starting if it is new and has opened none yet.
pub fn not_listening(
    cx: &Context<'_>,
    pod: &Pod,
    protocol: &str,
    port: u16,
    open: &BTreeSet<u16>,
) -> Finding {
    let message = format!(
        "does not listen on port {port}/{protocol}: it {}",
        listens_on(open)
    );
    let object = cx.pod_template(pod).object;
    if open.is_empty() && is_new(cx, pod) {
        Finding::starting("NotListening", object, message).evidence("it has just started")
    } else {
        Finding::broken("NotListening", object, message)
    }
}

fn is_new(cx: &Context<'_>, pod: &Pod) -> bool {
    ready_since(pod).is_some_and(|since| cx.age(since).as_secs() < START_SECONDS)
}

fn listens_on(open: &BTreeSet<u16>) -> String {
    let all: Vec<String> = open.iter().map(u16::to_string).collect();
    if all.is_empty() {
        "listens on no port of this protocol".to_owned()
    } else {
        format!("listens only on {}", all.join(", "))
    }
}

/// Checks the port of a Service with this index against ready pods.
pub(in crate::kinds) fn of_port(
    cx: &Context<'_>,
    service: &Service,
    index: usize,
    pods: &[Arc<Pod>],
) -> Traffic {
    let mut traffic = Traffic::default();
    let Some(port) = ports(service).get(index) else {
        return traffic;
    };
    let number = |pod: &Pod| u16::try_from(target_port(port, pod)?).ok();
    traffic.targets = pods
        .iter()
        .filter_map(|pod| Some((pod.clone(), number(pod)?)))
        .collect();
    if traffic.targets.is_empty() {
        traffic.problems.extend(
            pods.first()
                .map(|pod| unknown_name(cx, service, index, pod)),
        );
        return traffic;
    }
    let mut serving = Vec::<&Pod>::new();
    let mut refusing = Vec::new();
    let mut problems = Vec::new();
    let mut is_complete = true;
    for (pod, number) in &traffic.targets {
        match listening(cx, pod, protocol(port), *number) {
            Listening::Yes => serving.push(pod),
            Listening::Unknown => is_complete = false,
            Listening::Loopback => {
                problems.push(refused(service, *number, only_loopback(cx, pod, *number)))
            }
            Listening::No(open) => refusing.push((pod.as_ref(), *number, open)),
        }
    }
    for (pod, number, open) in &refusing {
        let workload = cx.pod_template(pod).object;
        problems.push(if serving.is_empty() && is_complete {
            wrong_target(cx, service, index, pod, *number, open)
        } else if serving.is_empty()
            || serving
                .iter()
                .any(|other| cx.pod_template(other).object == workload)
        {
            refused(
                service,
                *number,
                not_listening(cx, pod, protocol(port), *number, open),
            )
        } else {
            selects_too_much(service, &serving, (*pod, &workload), *number)
        });
    }
    (traffic.problems, traffic.is_observed) = (problems, is_complete);
    traffic
}

fn refused(service: &Service, port: u16, cause: Finding) -> Finding {
    let message = format!("has endpoints that refuse connections to port {port}");
    effect(
        "EndpointsRefuse",
        ObjectId::of(service),
        message,
        vec![cause],
    )
}

/// Returns the ports that the containers of a pod declare, each with its path.
fn declared_ports(pod: &Pod) -> Vec<(String, &ContainerPort)> {
    let mut all = Vec::new();
    for (outer, container) in pod
        .spec
        .iter()
        .flat_map(|spec| &spec.containers)
        .enumerate()
    {
        let ports = container.ports.iter().flatten().enumerate();
        all.extend(
            ports.map(|(inner, port)| (format!("spec.containers[{outer}].ports[{inner}]"), port)),
        );
    }
    all
}

/// Returns whether a container of the pod lists this port.
pub(super) fn is_declared(pod: &Pod, number: u16) -> bool {
    declared_ports(pod)
        .iter()
        .any(|(_, port)| port.container_port == i32::from(number))
}

fn target_name(service: &Service, index: usize) -> Option<&str> {
    match &ports(service).get(index)?.target_port {
        Some(IntOrString::String(name)) => Some(name),
        _ => None,
    }
}

/// Returns the one of `open` that a port of the Service probably means: no other port leads to it.
fn meant_port(service: &Service, pod: &Pod, open: &BTreeSet<u16>) -> Option<u16> {
    let used: Vec<i32> = ports(service)
        .iter()
        .filter_map(|port| target_port(port, pod))
        .collect();
    let mut free: Vec<u16> = open
        .iter()
        .copied()
        .filter(|port| !used.contains(&i32::from(*port)))
        .collect();
    if free.len() > 1 {
        let declared = declared_ports(pod);
        free.retain(|port| {
            declared
                .iter()
                .any(|(_, declared)| declared.container_port == i32::from(*port))
        });
    }
    if let [port] = free[..] {
        Some(port)
    } else {
        None
    }
}

fn retarget(service: &Service, index: usize, port: u16) -> Fix {
    let write = Write::set(
        ObjectId::of(service),
        format!("spec.ports[{index}].targetPort"),
        port,
    );
    Fix::observed(format!("send the traffic to port {port}")).write(write)
}

fn unknown_name(cx: &Context<'_>, service: &Service, index: usize, pod: &Pod) -> Finding {
    let name = target_name(service, index).unwrap_or_default();
    let protocol = ports(service).get(index).map_or("TCP", protocol);
    let workload = cx.pod_template(pod).object;
    let message = format!(
        "has no endpoints for the target port {name}: {workload} has no {protocol} port with this name"
    );
    let mut finding = Finding::broken("UnknownPortName", ObjectId::of(service), message)
        .field(format!("spec.ports[{index}].targetPort"));
    let declared = declared_ports(pod);
    let names: Vec<&str> = declared
        .iter()
        .filter_map(|(_, port)| port.name.as_deref())
        .collect();
    if !names.is_empty() {
        finding
            .evidence
            .push(format!("its ports have the names {}", names.join(", ")));
    }
    // Nothing listens on port 0, so the result has all open ports.
    if let Listening::No(open) = listening(cx, pod, protocol, 0) {
        finding.evidence.push(format!("it {}", listens_on(&open)));
        finding
            .fixes
            .extend(meant_port(service, pod, &open).map(|port| retarget(service, index, port)));
    }
    finding
}

fn wrong_target(
    cx: &Context<'_>,
    service: &Service,
    index: usize,
    pod: &Pod,
    number: u16,
    open: &BTreeSet<u16>,
) -> Finding {
    let protocol = ports(service).get(index).map_or("TCP", protocol);
    let other = if protocol == "TCP" { "UDP" } else { "TCP" };
    if matches!(listening(cx, pod, other, number), Listening::Yes) {
        let field = format!("spec.ports[{index}].protocol");
        let message = format!(
            "sends {protocol} to port {number}, but the program listens there with {other}"
        );
        let finding = Finding::broken("WrongProtocol", ObjectId::of(service), message).field(field);
        return finding.fix_field(Fix::observed(format!("use {other}")), other);
    }
    if open.is_empty() {
        return refused(
            service,
            number,
            not_listening(cx, pod, protocol, number, open),
        );
    }
    let template = cx.pod_template(pod);
    let meant = meant_port(service, pod, open);
    let name = target_name(service, index);
    let named = declared_ports(pod)
        .into_iter()
        .find(|(_, port)| name.is_some() && port.name.as_deref() == name);
    // The ports of a pod without a template cannot be changed.
    if !template.prefix.is_empty()
        && let Some((path, _)) = named
    {
        let field = template.field(&format!("{path}.containerPort"));
        let message = format!(
            "declares the port {} as {number}, but {}",
            name.unwrap_or_default(),
            listens_on(open)
        );
        let mut cause =
            Finding::broken("WrongContainerPort", template.object, message).field(field);
        if let Some(port) = meant {
            let fix = Fix::observed(format!("declare port {port}"));
            cause = cause
                .fix_field(fix, port)
                .fix(retarget(service, index, port));
        }
        return refused(service, number, cause);
    }
    let message = format!(
        "sends traffic to port {number}, but {} {}",
        template.object,
        listens_on(open)
    );
    Finding::broken("WrongTargetPort", ObjectId::of(service), message)
        .field(format!("spec.ports[{index}].targetPort"))
        .optional_fix(meant.map(|port| retarget(service, index, port)))
}

fn selects_too_much(
    service: &Service,
    serving: &[&Pod],
    (pod, workload): (&Pod, &ObjectId),
    port: u16,
) -> Finding {
    let id = ObjectId::of(service);
    let message = format!(
        "also selects the pods of {workload}, which do not listen on port {port}, so some connections fail"
    );
    let mut finding = Finding::broken("SelectsTooMuch", id.clone(), message).field("spec.selector");
    let labels = serving
        .first()
        .map(|first| stable_labels(first))
        .unwrap_or_default();
    let separating = labels.iter().find(|(key, value)| {
        let has = |pod: &Pod| pod.label(key) == Some(value.as_str());
        !has(pod) && serving.iter().all(|other| has(other))
    });
    finding.fixes.push(match separating {
        Some((key, value)) => Fix::observed(format!(
            "also require {key}={value}, which only the listening pods have"
        ))
        .set(id, format!("spec.selector[{key}]"), value.as_str()),
        None => {
            Fix::guess("give the listening pods a label of their own, and add it to the selector")
        }
    });
    finding
}
