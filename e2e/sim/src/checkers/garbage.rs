//! `nothing-orphaned`: a deleted namespace leaves no objects behind. At the end of a run, no object has only deleted
//! owners or a deleted namespace, and no address belongs to a deleted service.

use std::collections::BTreeSet;

use apiserver_core::storage_keys::{NODE_PORTS, SERVICE_IPS};
use serde_json::Value;

use crate::checkers::replicas::State;
use crate::event_loop::Sim;

/// Checks that a deleted namespace is empty. The check at the end of the run is not enough, because a new namespace
/// with the same name would hide the remaining objects.
pub fn check_deleted_namespace(sim: &Sim, state: &State, namespace: &[u8]) {
    // Keys of namespaced objects: /GROUP/RESOURCE/NAMESPACE/NAME.
    let is_in_namespace = |key: &[u8]| key.split(|byte| *byte == b'/').nth(3) == Some(namespace);
    let mut left = state
        .keys()
        .filter(|key| key.iter().filter(|byte| **byte == b'/').count() == 4);
    if let Some(key) = left.find(|key| is_in_namespace(key)) {
        let key = String::from_utf8_lossy(key);
        let namespace = String::from_utf8_lossy(namespace);
        sim.report_violation(
            "nothing-orphaned",
            format!("the namespace {namespace} is deleted, but {key} still exists"),
        );
    }
}

/// Returns all orphaned objects and addresses, one line each.
pub fn orphans(state: &State) -> Vec<String> {
    let objects: Vec<(String, Value)> = state
        .iter()
        .filter(|(key, _)| !key.starts_with(b"/claims/") && !key.starts_with(b"/registers/"))
        .map(|(key, (_, value))| {
            // Secrets are encrypted, and the records of the API server are no objects.
            let value = serde_json::from_slice(value).unwrap_or_default();
            (String::from_utf8_lossy(key).into_owned(), value)
        })
        .collect();
    let uids: BTreeSet<&str> = objects
        .iter()
        .filter_map(|(_, it)| it["metadata"]["uid"].as_str())
        .collect();
    let mut found = Vec::new();
    for (key, object) in &objects {
        let owners: Vec<&str> = object["metadata"]["ownerReferences"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|owner| owner["uid"].as_str())
            .collect();
        if !owners.is_empty() && owners.iter().all(|uid| !uids.contains(uid)) {
            found.push(format!("all owners of {key} are deleted"));
        }
        let namespace = object["metadata"]["namespace"].as_str();
        if let Some(namespace) = namespace {
            let namespace_key = format!("/core/namespaces/{namespace}");
            if !state.contains_key(namespace_key.as_bytes()) {
                found.push(format!("the namespace of {key} is deleted"));
            }
        }
    }
    found.extend(claims(state));
    found
}

/// Returns reserved addresses and ports that no service uses.
fn claims(state: &State) -> Vec<String> {
    let claims = [NODE_PORTS, SERVICE_IPS].into_iter().flat_map(|prefix| {
        state
            .range(bytes::Bytes::from_static(prefix)..)
            .take_while(move |(key, _)| key.starts_with(prefix))
    });
    let services: Vec<Value> = state
        .range(bytes::Bytes::from_static(b"/core/services/")..)
        .take_while(|(key, _)| key.starts_with(b"/core/services/"))
        .map(|(_, (_, value))| super::decode(value))
        .collect();
    let is_used = |claim: &str| {
        services.iter().any(|service| {
            let spec = &service["spec"];
            let addresses = spec["clusterIPs"]
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(Value::as_str);
            let ports = spec["ports"].as_array().into_iter().flatten();
            let mut ports = ports.filter_map(|port| port["nodePort"].as_u64());
            addresses.into_iter().any(|it| it == claim)
                || ports.any(|port| port.to_string() == claim)
        })
    };
    claims
        .filter_map(|(key, _)| {
            let key = String::from_utf8_lossy(key);
            let claim = key.rsplit('/').next().unwrap_or_default();
            (!is_used(claim)).then(|| format!("{key} is reserved, but no service uses it"))
        })
        .collect()
}
