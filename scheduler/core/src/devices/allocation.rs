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
    let devices: Vec<&Device> = choices
        .iter()
        .map(|it| &inventory.devices[it.matched.device])
        .collect();
    let results: Vec<Value> = choices
        .iter()
        .zip(&devices)
        .map(|(it, device)| result(it, device, rng))
        .collect();
    let mut allocation = json!({"devices": {}});
    for (field, items) in [("results", results), ("config", config(spec, choices))] {
        if !items.is_empty() {
            allocation["devices"][field] = items.into();
        }
    }
    if let Some(term) = node_selector_term(&devices, node) {
        allocation["nodeSelector"] = json!({"nodeSelectorTerms": [term]});
    }
    allocation
}

fn result(choice: &Choice<'_>, device: &Device, rng: &mut dyn RngCore) -> Value {
    let id = device.id();
    let alternative = choice.alternative;
    let mut result = json!({"request": alternative.name, "driver": id.driver, "pool": id.pool, "device": id.device});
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

/// Returns the configurations of the classes, and then those of the claim, which take precedence.
fn config(spec: &Value, choices: &[Choice<'_>]) -> Vec<Value> {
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
        let entry = |it: &Value| json!({"source": "FromClass", "requests": requests, "opaque": it["opaque"]});
        config.extend(items(&class["spec"]["config"]).iter().map(entry));
    }
    for entry in items(&spec["config"]) {
        if items(&entry["requests"]).is_empty()
            || choices
                .iter()
                .any(|it| it.request.is_named_by(entry, it.alternative))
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
    if devices.iter().any(|it| {
        !text(&it.node_fields()["nodeName"]).is_empty() || it.json()["bindsToNode"] == true
    }) {
        return Some(
            json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]}),
        );
    }
    let mut term = Map::new();
    for field in ["matchExpressions", "matchFields"] {
        let mut requirements: Vec<Value> = Vec::new();
        for device in devices {
            // Validation allows exactly one term.
            for requirement in
                items(&device.node_fields()["nodeSelector"]["nodeSelectorTerms"][0][field])
            {
                if !requirements.contains(requirement) {
                    requirements.push(requirement.clone());
                }
            }
        }
        if !requirements.is_empty() {
            term.insert(field.to_owned(), requirements.into());
        }
    }
    (!term.is_empty()).then_some(Value::Object(term))
}
