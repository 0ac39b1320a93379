//! Node admission: checks whether the node can run a pod that was bound to it.

use std::collections::BTreeMap;

use api::component::resources::{ResourceKind, ResourceList};
use api_typed::component;
use api_typed::object::Object as _;
use k8s_openapi::api::core::v1::{Node, Pod};

use crate::{pod, qos};

/// Rejection of a pod. The pod becomes Failed with this reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdmitRejection {
    /// For example `OutOfcpu`.
    pub reason: String,
    /// Human-readable message.
    pub message: String,
}

/// Reason why a container was not resized.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ResizeError {
    /// The node can never provide these resources.
    Infeasible(String),
    /// The node does not have enough free resources now.
    Deferred(String),
    /// The runtime failed.
    Failed(String),
}

/// Checks whether a new pod is made for Linux.
///
/// # Errors
/// If it is made for another operating system.
pub fn check_os(pod: &Pod) -> Result<(), AdmitRejection> {
    match &pod::spec(pod).os {
        Some(os) if os.name != "linux" => Err(AdmitRejection {
            reason: "PodOSNotSupported".into(),
            message: "Failed to admit pod as the OS field doesn't match node OS".into(),
        }),
        _ => Ok(()),
    }
}

/// Checks a new pod against the node and its other active pods.
///
/// # Errors
/// The first check that failed.
pub fn admit<'a>(
    pod: &Pod,
    node: &Node,
    allocatable: &BTreeMap<String, k8s_openapi::apimachinery::pkg::api::resource::Quantity>,
    others: impl Iterator<Item = &'a Pod> + Clone,
) -> Result<(), AdmitRejection> {
    let count = i64::try_from(others.clone().count()).unwrap_or(i64::MAX);
    let allocatable = component::amounts(Some(allocatable));
    if let Some(max_pods) = allocatable.get("pods").map(|it| it.value())
        && count >= max_pods
    {
        return Err(out_of("pods", 1, count, max_pods));
    }
    for ResourceUse { name, request, used, capacity } in
        resource_use(&["cpu", "memory", "ephemeral-storage"], pod, &allocatable, others.clone())
    {
        if request > 0 && used.saturating_add(request) > capacity {
            return Err(out_of(name, request, used, capacity));
        }
    }
    let name = node.name();
    if !component::required_node_affinity(pod::spec(pod)).matches(name, &node.metadata.labels) {
        let message = "Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector";
        return Err(AdmitRejection { reason: "NodeAffinity".into(), message: message.into() });
    }
    let spec = pod::spec(pod);
    let sysctls = spec.security_context.iter().flat_map(|context| context.sysctls.iter().flatten());
    for sysctl in sysctls {
        if cri::sysctls::safe_sysctl_path(&sysctl.name, spec.host_network == Some(true)).is_none() {
            let message = format!("forbidden sysctl: \"{}\" not allowlisted", sysctl.name);
            return Err(AdmitRejection { reason: "SysctlForbidden".into(), message });
        }
    }
    let used_ports: Vec<_> = others.flat_map(|it| component::host_ports(pod::spec(it))).collect();
    if component::host_ports(spec).any(|port| used_ports.iter().any(|it| it.conflicts(&port))) {
        let message =
            "Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports";
        return Err(AdmitRejection { reason: "NodePorts".into(), message: message.into() });
    }
    Ok(())
}

/// Checks whether the node has enough resources for the new requests of a running pod. `others` are the other active
/// pods.
///
/// # Errors
/// If it does not have enough now, or can never have.
pub fn can_resize<'a>(
    pod: &Pod,
    allocatable: &BTreeMap<String, k8s_openapi::apimachinery::pkg::api::resource::Quantity>,
    others: impl Iterator<Item = &'a Pod> + Clone,
) -> Result<(), ResizeError> {
    let allocatable = component::amounts(Some(allocatable));
    for ResourceUse { name, request, used, capacity } in
        resource_use(&["cpu", "memory"], pod, &allocatable, others)
    {
        if request > capacity {
            return Err(ResizeError::Infeasible(format!(
                "Node didn't have enough capacity: {name}, requested: {request}, capacity: {capacity}"
            )));
        }
        if used.saturating_add(request) > capacity {
            return Err(ResizeError::Deferred(out_of(name, request, used, capacity).message));
        }
    }
    Ok(())
}

/// Use of one resource of the node: millicores for `cpu`, otherwise base units.
struct ResourceUse<'r> {
    name: &'r str,
    /// Request of the pod to check.
    request: i64,
    /// Requests of the other pods.
    used: i64,
    /// Allocatable amount of the node.
    capacity: i64,
}

/// Returns the use of those resources whose capacity is known.
fn resource_use<'r, 'a>(
    names: &[&'r str],
    pod: &Pod,
    allocatable: &ResourceList<'_>,
    others: impl Iterator<Item = &'a Pod>,
) -> Vec<ResourceUse<'r>> {
    let amount = |list: &ResourceList<'_>, name| list.get(name).map_or(0, |it| qos::in_units(name, *it));
    let requests = component::pod_resources(pod, ResourceKind::Requests).desired();
    let others: Vec<_> =
        others.map(|it| component::pod_resources(it, ResourceKind::Requests).effective()).collect();
    let known = names.iter().filter(|name| allocatable.contains_key(**name));
    known
        .map(|name| ResourceUse {
            name,
            request: amount(&requests, name),
            used: others.iter().map(|list| amount(list, name)).fold(0, i64::saturating_add),
            capacity: amount(allocatable, name),
        })
        .collect()
}

fn out_of(name: &str, request: i64, used: i64, capacity: i64) -> AdmitRejection {
    AdmitRejection {
        reason: format!("OutOf{name}"),
        message: format!(
            "Node didn't have enough resource: {name}, requested: {request}, used: {used}, capacity: {capacity}"
        ),
    }
}
