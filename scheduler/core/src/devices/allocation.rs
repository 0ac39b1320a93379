//! Converts the chosen devices of a claim to its `status.allocation`.

use std::collections::BTreeMap;

use api::json::fields::{items, text};
use rand::RngCore;
use serde_json::{Map, Value, json};

use super::inventory::{Device, Inventory};
use super::search::Choice;

/// Returns the allocation of a claim with this `spec.devices`.
pub(super) fn allocation(
    inventory: &Inventory,
    spec: &Value,
    choices: &[Choice<'_>],
    node: &str,
    rng: &mut dyn RngCore,
) -> Value {
    let mut devices = Vec::new();
    let mut results = Vec::new();
    for choice in choices {
        let device = &inventory.devices[choice.matched.device];
        devices.push(device);
        results.push(device_result(choice, device, rng));
    }
    let config = config(spec, choices);

    let mut allocation = json!({"devices": {}});
    if !results.is_empty() {
        allocation["devices"]["results"] = results.into();
    }
    if !config.is_empty() {
        allocation["devices"]["config"] = config.into();
    }
    if let Some(term) = node_selector_term(&devices, node) {
        allocation["nodeSelector"] = json!({"nodeSelectorTerms": [term]});
    }
    allocation
}

/// Returns the entry of `devices.results` for one chosen device.
fn device_result(choice: &Choice<'_>, device: &Device, rng: &mut dyn RngCore) -> Value {
    let id = device.id();
    let alternative = choice.alternative;
    let mut result = json!({
        "request": alternative.name,
        "driver": id.driver,
        "pool": id.pool,
        "device": id.device,
    });

    if alternative.is_admin() {
        result["adminAccess"] = true.into();
    }
    if !items(&alternative.json["tolerations"]).is_empty() {
        result["tolerations"] = alternative.json["tolerations"].clone();
    }
    if device.is_shareable() {
        result["shareID"] = uuid(rng).into();
        for ((_, name, _), (_, consumed)) in device.capacities().zip(&choice.matched.consumed) {
            result["consumedCapacity"][name] = consumed.to_string().into();
        }
    }
    result
}

/// Returns a random UUID (version 4).
fn uuid(rng: &mut dyn RngCore) -> String {
    let hex = format!("{:016x}{:016x}", rng.next_u64(), rng.next_u64());
    format!(
        "{}-{}-4{}-8{}-{}",
        &hex[..8],
        &hex[8..12],
        &hex[13..16],
        &hex[17..20],
        &hex[20..]
    )
}

/// Returns the configurations of the classes, followed by the claim's configurations, which take
/// precedence.
fn config(spec: &Value, choices: &[Choice<'_>]) -> Vec<Value> {
    // Group the names of the requests by their class.
    let mut classes: BTreeMap<&str, (&Value, Vec<&str>)> = BTreeMap::new();
    for choice in choices {
        let class = choice.alternative.class;
        let (_, requests) = classes
            .entry(text(&class["metadata"]["name"]))
            .or_insert((class, Vec::new()));
        requests.push(&choice.alternative.name);
        requests.dedup();
    }

    let mut config = Vec::new();
    for (class, requests) in classes.into_values() {
        for entry in items(&class["spec"]["config"]) {
            let opaque = &entry["opaque"];
            config.push(json!({"source": "FromClass", "requests": requests, "opaque": opaque}));
        }
    }

    // Skip configurations of the claim that apply only to alternatives which were not chosen.
    for entry in items(&spec["config"]) {
        if items(&entry["requests"]).is_empty()
            || choices
                .iter()
                .any(|choice| choice.request.is_in_scope_of(entry, choice.alternative))
        {
            let mut entry = entry.clone();
            entry["source"] = "FromClaim".into();
            config.push(entry);
        }
    }
    config
}

/// Returns the term for the nodes that can use all devices; `None` if every node can.
fn node_selector_term(devices: &[&Device], node: &str) -> Option<Value> {
    let is_tied_to_node = devices.iter().any(|device| {
        !text(&device.node_fields()["nodeName"]).is_empty() || device.json()["bindsToNode"] == true
    });
    if is_tied_to_node {
        let requirement = json!({"key": "metadata.name", "operator": "In", "values": [node]});
        return Some(json!({"matchFields": [requirement]}));
    }

    // A node must meet the requirements of every device.
    let mut term = Map::new();
    for field in ["matchExpressions", "matchFields"] {
        let mut requirements: Vec<Value> = Vec::new();
        for device in devices {
            // Validation allows exactly one term.
            let device_term = &device.node_fields()["nodeSelector"]["nodeSelectorTerms"][0];
            for requirement in items(&device_term[field]) {
                if !requirements.contains(requirement) {
                    requirements.push(requirement.clone());
                }
            }
        }
        if !requirements.is_empty() {
            term.insert(field.to_owned(), requirements.into());
        }
    }

    if term.is_empty() {
        None
    } else {
        Some(Value::Object(term))
    }
}
