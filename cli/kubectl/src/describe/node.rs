//! Describes a node: conditions, capacity, and the requests and limits of its pods.

use api::component::json::pod_resources;
use api::component::resources::ResourceKind;
use api::json::fields::{entries, items};
use api::quantity::Quantity;
use jiff::Timestamp;
use serde_json::Value;

use super::RelatedObjects;
use super::text::{PrefixWriter, age_of, long_time, pairs, plain_or};
use crate::client_config::text_at;

/// Requests and limits for one resource, such as `cpu`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ResourceTotals {
    /// Sum of the requests.
    pub requests: Quantity,
    /// Sum of the limits.
    pub limits: Quantity,
}

/// Writes a node.
pub(super) fn write(
    text: &mut PrefixWriter,
    node: &Value,
    related: &RelatedObjects,
    now: Timestamp,
) {
    text.field(0, "Name", text_at(node, "/metadata/name"));
    text.field_or_none(0, "Roles", &roles(node).join(","));
    text.labels_and_annotations(node);
    text.field(
        0,
        "CreationTimestamp",
        long_time(text_at(node, "/metadata/creationTimestamp")),
    );
    let taints: Vec<String> = items(&node["spec"]["taints"])
        .iter()
        .map(taint_text)
        .collect();
    text.lines(0, "Taints", &taints);
    text.field(0, "Unschedulable", node["spec"]["unschedulable"] == true);
    lease(text, related.lease.as_ref());
    text.timed_conditions(node, "LastHeartbeatTime", "lastHeartbeatTime", "");
    text.line(0, "Addresses:");
    for address in items(&node["status"]["addresses"]) {
        text.field(1, text_at(address, "/type"), text_at(address, "/address"));
    }
    for (title, pointer) in [
        ("Capacity", "/status/capacity"),
        ("Allocatable", "/status/allocatable"),
    ] {
        text.line(0, format!("{title}:"));
        pairs(node.pointer(pointer), ":\t")
            .iter()
            .for_each(|amount| text.line(1, amount));
    }
    system_info(text, node);
    for (title, pointer) in [
        ("PodCIDR", "/spec/podCIDR"),
        ("ProviderID", "/spec/providerID"),
    ] {
        text.unless_empty(0, title, text_at(node, pointer));
    }
    if let Some(cidrs) = node.pointer("/spec/podCIDRs").and_then(Value::as_array) {
        let cidrs: Vec<&str> = cidrs.iter().filter_map(Value::as_str).collect();
        text.field(0, "PodCIDRs", cidrs.join(","));
    }
    pods(text, node, &related.objects, now);
}

fn lease(text: &mut PrefixWriter, lease: Option<&Value>) {
    text.line(0, "Lease:");
    let Some(lease) = lease else {
        return text.line(1, "Failed to get lease");
    };
    text.field(
        1,
        "HolderIdentity",
        plain_or(&lease["spec"]["holderIdentity"], "<unset>"),
    );
    text.field(
        1,
        "AcquireTime",
        long_time(text_at(lease, "/spec/acquireTime")),
    );
    text.field(1, "RenewTime", long_time(text_at(lease, "/spec/renewTime")));
}

/// Returns the roles of a node, from its labels.
pub fn roles(node: &Value) -> Vec<String> {
    let mut roles: Vec<String> = entries(&node["metadata"]["labels"])
        .filter_map(
            |(label, value)| match label.strip_prefix("node-role.kubernetes.io/") {
                Some(role) => Some(role.to_owned()),
                None if label == "kubernetes.io/role" => value.as_str().map(str::to_owned),
                None => None,
            },
        )
        .collect();
    roles.sort();
    roles
}

/// Formats a taint as `key=value:Effect`.
pub fn taint_text(taint: &Value) -> String {
    let value = match text_at(taint, "/value") {
        "" => String::new(),
        value => format!("={value}"),
    };
    format!(
        "{}{value}:{}",
        text_at(taint, "/key"),
        text_at(taint, "/effect")
    )
}

fn system_info(text: &mut PrefixWriter, node: &Value) {
    text.line(0, "System Info:");
    for (title, name) in [
        ("Machine ID", "machineID"),
        ("System UUID", "systemUUID"),
        ("Boot ID", "bootID"),
        ("Kernel Version", "kernelVersion"),
        ("OS Image", "osImage"),
        ("Operating System", "operatingSystem"),
        ("Architecture", "architecture"),
        ("Container Runtime Version", "containerRuntimeVersion"),
        ("Kubelet Version", "kubeletVersion"),
        ("Kube-Proxy Version", "kubeProxyVersion"),
    ] {
        text.field(1, title, text_at(node, &format!("/status/nodeInfo/{name}")));
    }
}

fn pods(text: &mut PrefixWriter, node: &Value, pods: &[Value], now: Timestamp) {
    text.line(
        0,
        format!("Non-terminated Pods:\t({} in total)", pods.len()),
    );
    text.line(
        1,
        "Namespace\tName\t\tCPU Requests\tCPU Limits\tMemory Requests\tMemory Limits\tAge",
    );
    text.line(
        1,
        "---------\t----\t\t------------\t----------\t---------------\t-------------\t---",
    );
    let allocatable = |resource: &str| {
        quantity(
            node.pointer("/status/allocatable")
                .and_then(|all| all.get(resource)),
        )
    };
    let with_percentage = |amount: Quantity, resource: &str| {
        let allocatable = allocatable(resource).as_f64();
        let percent = if allocatable > 0.0 {
            (amount.as_f64() / allocatable * 100.0) as i64
        } else {
            0
        };
        format!("{amount} ({percent}%)")
    };
    for pod in pods {
        let cpu = pod_totals(pod, "cpu");
        let memory = pod_totals(pod, "memory");
        let row = format!(
            "{}\t{}\t\t{}\t{}\t{}\t{}\t{}",
            text_at(pod, "/metadata/namespace"),
            text_at(pod, "/metadata/name"),
            with_percentage(cpu.requests, "cpu"),
            with_percentage(cpu.limits, "cpu"),
            with_percentage(memory.requests, "memory"),
            with_percentage(memory.limits, "memory"),
            age_of(text_at(pod, "/metadata/creationTimestamp"), now)
        );
        text.line(1, row);
    }
    text.line(0, "Allocated resources:");
    text.line(
        1,
        "(Total limits may be over 100 percent, i.e., overcommitted.)",
    );
    text.line(1, "Resource\tRequests\tLimits");
    text.line(1, "--------\t--------\t------");
    const FIRST: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];
    let others = entries(&node["status"]["allocatable"]).map(|(name, _)| name);
    let others = others.filter(|name| *name != "pods" && !FIRST.contains(name));
    for resource in FIRST.into_iter().chain(others) {
        let total = sum(pods.iter().map(|pod| pod_totals(pod, resource)));
        let [requests, limits] =
            [total.requests, total.limits].map(|sum| with_percentage(sum, resource));
        text.line(1, format!("{resource}\t{requests}\t{limits}"));
    }
}

fn quantity(value: Option<&Value>) -> Quantity {
    value
        .and_then(Value::as_str)
        .and_then(|text| text.parse().ok())
        .unwrap_or(Quantity::ZERO)
}

/// Returns the requests and limits of a pod for a resource.
pub fn pod_totals(pod: &Value, resource: &str) -> ResourceTotals {
    let total = |kind| {
        pod_resources(pod, kind)
            .effective()
            .get(resource)
            .copied()
            .unwrap_or_default()
    };
    ResourceTotals {
        requests: total(ResourceKind::Requests),
        limits: total(ResourceKind::Limits),
    }
}

/// Returns the sum of requests and limits.
pub fn sum(all: impl Iterator<Item = ResourceTotals>) -> ResourceTotals {
    all.fold(
        ResourceTotals {
            requests: Quantity::ZERO,
            limits: Quantity::ZERO,
        },
        |total, one| ResourceTotals {
            requests: total.requests + one.requests,
            limits: total.limits + one.limits,
        },
    )
}
