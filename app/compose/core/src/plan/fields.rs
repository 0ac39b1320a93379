//! Names of what differs between two versions of an object.

use std::collections::{BTreeMap, BTreeSet};

use api::json::fields::{items, text};
use api_typed::app::{DATA_FROM, pod_template};
use directory_core::FILES_PREFIX;
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::Secret;
use serde_json::{Value, json};

/// Maximum number of fields, and of variables, that a message names.
const MAX_NAMES: usize = 6;
/// Fields of a container with its variables.
const VARIABLES: [&str; 2] = ["env", "envFrom"];

/// Data of Secrets by their names.
type Secrets = BTreeMap<String, BTreeMap<String, Vec<u8>>>;

/// Returns the names of the fields that differ, and a summary that has the names of variables in
/// the place of theirs.
pub(super) fn changed(old: &Value, new: &Value, secrets: &Secrets) -> (Vec<String>, String) {
    let mut fields = BTreeSet::new();
    add_changed_fields("", old, new, &mut fields);

    let variables = changed_variables(old, new, secrets).filter(|names| !names.is_empty());
    let is_explained =
        |field: &str| variables.is_some() && (VARIABLES.contains(&field) || field == DATA_FROM);
    let others: Vec<&str> = fields
        .iter()
        .map(String::as_str)
        .filter(|field| !is_explained(field))
        .collect();

    let mut parts = Vec::from_iter((!others.is_empty()).then(|| shortened(&others)));
    if let Some(names) = &variables {
        let noun = if new["kind"] == Secret::KIND {
            "key"
        } else {
            "variable"
        };
        let plural = if names.len() > 1 { "s" } else { "" };
        parts.push(format!(
            "{noun}{plural} {}",
            shortened(&Vec::from_iter(names.iter().map(String::as_str)))
        ));
    }
    (fields.into_iter().collect(), parts.join("; "))
}

fn shortened(names: &[&str]) -> String {
    match names.split_at_checked(MAX_NAMES) {
        Some((first, rest)) if !rest.is_empty() => {
            format!("{}, {} more", first.join(", "), rest.len())
        }
        _ => names.join(", "),
    }
}

/// Adds the innermost name that says what has changed: `image`, and `envFrom` rather than `name`.
fn add_changed_fields(name: &str, old: &Value, new: &Value, fields: &mut BTreeSet<String>) {
    let is_whole = [
        "volumes",
        "volumeMounts",
        "ports",
        "resources",
        "rules",
        "tls",
    ]
    .contains(&name)
        || VARIABLES.contains(&name)
        || name.ends_with("Probe");

    match (old, new) {
        _ if old == new => {}
        _ if name.starts_with(FILES_PREFIX) => drop(fields.insert("files".to_owned())),
        (Value::Object(before), Value::Object(after)) if !is_whole => {
            for key in before.keys().chain(after.keys()).collect::<BTreeSet<_>>() {
                add_changed_fields(key, &old[key], &new[key], fields);
            }
        }
        (Value::Array(before), Value::Array(after)) if !is_whole && before.len() == after.len() => {
            for (old, new) in before.iter().zip(after) {
                add_changed_fields(name, old, new, fields);
            }
        }
        _ => drop(fields.insert(name.to_owned())),
    }
}

/// Returns the names of the variables that are added, changed or removed. `None` if a Secret with
/// some is unknown.
fn changed_variables(old: &Value, new: &Value, secrets: &Secrets) -> Option<BTreeSet<String>> {
    let before = variables(old, secrets)?;
    let after = variables(new, secrets)?;

    let changed = before
        .keys()
        .chain(after.keys())
        .filter(|key| before.get(key) != after.get(key));
    Some(changed.map(|(_, name)| name.clone()).collect())
}

/// Returns the variables of a workload by container and name, or the data of a Secret.
fn variables(entry: &Value, secrets: &Secrets) -> Option<BTreeMap<(usize, String), Value>> {
    let mut variables = BTreeMap::new();
    let of_secret = |index: usize, name: &str| {
        let data = secrets.get(name)?.iter();
        Some(data.map(move |(key, value)| ((index, key.clone()), json!(value))))
    };
    if let Some(source) = entry["metadata"]["annotations"][DATA_FROM].as_str() {
        variables.extend(of_secret(0, source)?);
    }

    let Some(template) = pod_template(entry) else {
        return Some(variables);
    };
    let pod = &template["spec"];
    for (index, container) in items(&pod["containers"]).iter().enumerate() {
        for source in items(&container["envFrom"]) {
            variables.extend(of_secret(index, source["secretRef"]["name"].as_str()?)?);
        }
        for variable in items(&container["env"]) {
            let reference = &variable["valueFrom"]["secretKeyRef"];
            let secret = secrets
                .get(text(&reference["name"]))
                .and_then(|data| data.get(text(&reference["key"])));
            let value = secret.map_or_else(|| variable.clone(), |value| json!(value));
            variables.insert((index, text(&variable["name"]).to_owned()), value);
        }
    }
    Some(variables)
}
