//! What a pod asks of a node, for a caller who can read the scheduler's message but not the nodes.

use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

/// Returns the parts of the pod's spec that the message of the scheduler is about.
pub fn of(pod: &Pod, message: &str) -> Vec<String> {
    let Some(spec) = &pod.spec else {
        return Vec::new();
    };
    let containers = || {
        spec.containers
            .iter()
            .chain(spec.init_containers.iter().flatten())
    };
    let mut lines = Vec::new();
    let mut add = |applies: bool, start: &str, items: Vec<String>| {
        if applies && !items.is_empty() {
            lines.push(format!("{start} {}", items.join(", ")));
        }
    };
    let ports = containers().flat_map(|container| container.ports.iter().flatten());
    let ports = ports.filter_map(|port| {
        Some(format!(
            "{}/{}",
            port.host_port?,
            port.protocol.as_deref().unwrap_or("TCP")
        ))
    });
    add(
        message.contains("free ports"),
        "another pod uses a hostPort that it needs:",
        ports.collect(),
    );
    let mut requests = Vec::new();
    for container in containers() {
        for (resource, amount) in container
            .resources
            .iter()
            .flat_map(|resources| resources.requests.iter().flatten())
        {
            if message.contains(&format!("Insufficient {resource}")) {
                requests.push(format!(
                    "{resource}: {} for container {}",
                    amount.0, container.name
                ));
            }
        }
    }
    add(true, "it requests", requests);
    let is_selected = message.contains("node affinity/selector");
    let labels = spec
        .node_selector
        .iter()
        .flatten()
        .map(|(key, value)| format!("{key}={value}"));
    add(is_selected, "its nodeSelector is", labels.collect());
    let affinity = spec
        .affinity
        .as_ref()
        .and_then(|affinity| affinity.node_affinity.as_ref());
    let required = affinity.and_then(|affinity| {
        affinity
            .required_during_scheduling_ignored_during_execution
            .as_ref()
    });
    let terms = required
        .into_iter()
        .flat_map(|selector| &selector.node_selector_terms)
        .map(|term| json!(term).to_string());
    add(
        is_selected,
        "its node affinity requires one of",
        terms.collect(),
    );
    let keys = spec
        .topology_spread_constraints
        .iter()
        .flatten()
        .map(|constraint| constraint.topology_key.clone());
    add(
        message.contains("topology spread"),
        "it is spread over",
        keys.collect(),
    );
    lines
}
