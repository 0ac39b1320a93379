//! Prepares objects for storage, like the registry strategies of Kubernetes: sets server-owned fields and restores
//! fields that the request must not change.

use serde_json::{Map, Value};

use crate::json::JsonObject;
use crate::json::fields::{object_in, restore_field};
use crate::kind::{Action, CreateContext, Generation, Subresource};
use crate::registry::Resource;
use crate::{disabled_fields, schema};

pub mod scale;

/// Metadata fields that an update cannot change.
const SERVER_OWNED: [&str; 8] = [
    "name",
    "namespace",
    "uid",
    "creationTimestamp",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
    "generation",
    "selfLink",
];

/// Prepares a new object: sets its UID, creation timestamp and generation, and its initial status.
///
/// Call this after defaulting, when `metadata.name` and `metadata.namespace` are set.
pub fn create(resource: &Resource, object: &mut Value, context: &CreateContext<'_>) {
    let Value::Object(map) = object else { return };
    let metadata = object_in(map, "metadata");
    for name in [
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
        "generation",
        "selfLink",
        "resourceVersion",
    ] {
        metadata.remove(name);
    }
    metadata.insert("uid".to_owned(), context.uid.into());
    metadata.insert("creationTimestamp".to_owned(), context.time.into());
    if !resource.namespaced() {
        metadata.remove("namespace");
    }
    if has_generation(resource) && resource.behavior.generation != Generation::ContentFromZero {
        metadata.insert("generation".to_owned(), 1.into());
    }
    if resource.has_status() && !resource.behavior.keeps_status {
        map.remove("status");
        if resource.crd_version.is_none()
            && let Some(status) = zero_status(resource)
        {
            map.insert("status".to_owned(), status);
        }
    }
    if !resource.behavior.pod_template.is_empty() {
        disabled_fields::remove(map, None, resource.behavior.pod_template);
    }
    (resource.behavior.set_timestamps)(map, &Value::Null, context.time);
    (resource.behavior.prepare_for_create)(map, context);
}

/// Returns the status as Go serializes its zero value. `None` if it is a pointer.
fn zero_status(resource: &Resource) -> Option<Value> {
    let field = schema::builtin().get(resource.schema).field("status")?;
    let mut status = field.zero.clone()?;
    schema::builtin().default_object(field.kind.object()?, status.as_object_mut()?);
    Some(status)
}

/// Prepares an update: restores server-owned metadata and the status. Increments the generation if the object changed.
///
/// Call this after defaulting and managed fields, and before validation.
pub fn update(resource: &Resource, new: &mut Value, old: &Value, time: &str) {
    let (Value::Object(map), Value::Object(before)) = (new, old) else {
        return;
    };
    restore_metadata(map, before);
    if resource.has_status() {
        restore_field(map, before, "status");
    }
    if !resource.behavior.pod_template.is_empty() {
        disabled_fields::remove(map, Some(before), resource.behavior.pod_template);
    }
    (resource.behavior.set_timestamps)(map, old, time);
    (resource.behavior.prepare_for_update)(map, before);
    if has_generation(resource) && is_new_generation(resource, map, before) {
        let generation = before
            .get("metadata")
            .and_then(|metadata| metadata.get("generation"))
            .and_then(Value::as_i64)
            .unwrap_or_default();
        object_in(map, "metadata").insert("generation".to_owned(), (generation + 1).into());
    }
}

/// Prepares an update of a subresource that is part of the object: restores everything else. `time` is the current
/// time.
pub fn subresource_update(
    resource: &Resource,
    subresource: &Subresource,
    new: &mut Value,
    old: &Value,
    time: &str,
) {
    if subresource.action == Action::Status {
        restore_all_but_status(resource, subresource, new, old);
    }
    (subresource.prepare_for_update)(new, old, time);
}

/// Restores everything except the status and some metadata.
fn restore_all_but_status(
    resource: &Resource,
    subresource: &Subresource,
    new: &mut Value,
    old: &Value,
) {
    let (Value::Object(map), Value::Object(before)) = (new, old) else {
        return;
    };
    restore_metadata(map, before);
    if resource.crd_version.is_some() {
        return custom_status_update(map, before);
    }
    map.retain(|name, _| name == "metadata" || name == "status");
    for (name, value) in before {
        if name != "metadata" && name != "status" {
            map.insert(name.clone(), value.clone());
        }
    }
    let old_metadata = before
        .get("metadata")
        .and_then(Value::as_object)
        .unwrap_or(&EMPTY);
    let metadata = object_in(map, "metadata");
    for name in subresource
        .fixed_fields
        .iter()
        .filter_map(|path| path.strip_prefix("metadata."))
    {
        restore_field(metadata, old_metadata, name);
    }
}

/// Restores everything except `status` and `metadata.managedFields`.
fn custom_status_update(map: &mut JsonObject, before: &JsonObject) {
    let status = map.remove("status");
    let owners = object_in(map, "metadata").remove("managedFields");
    *map = before.clone();
    map.remove("status");
    map.extend(status.map(|status| ("status".to_owned(), status)));
    let metadata = object_in(map, "metadata");
    metadata.remove("managedFields");
    metadata.extend(owners.map(|owners| ("managedFields".to_owned(), owners)));
}

/// Returns the fields that a write to the resource or subresource cannot change, as a field set in `fieldsV1` format.
/// A leaf includes all fields below it.
///
/// An applied configuration can contain these fields, but its manager does not own them.
pub fn reset_fields(resource: &Resource, subresource: &str) -> JsonObject {
    let paths = match resource.subresource(subresource) {
        Some(_) if subresource == "status" && resource.crd_version.is_some() => {
            &["metadata", "spec"][..]
        }
        Some(subresource) => subresource.behavior.fixed_fields,
        None if subresource.is_empty() && resource.has_status() => &["status"],
        None => &[],
    };
    let mut fields = JsonObject::new();
    for path in paths {
        path.split('.').fold(&mut fields, |parent, name| {
            object_in(parent, &format!("f:{name}"))
        });
    }
    fields
}

static EMPTY: std::sync::LazyLock<JsonObject> = std::sync::LazyLock::new(Map::new);

/// Whether objects of the resource have `metadata.generation`.
pub fn has_generation(resource: &Resource) -> bool {
    resource.behavior.generation != Generation::Absent
}

fn is_new_generation(resource: &Resource, map: &JsonObject, before: &JsonObject) -> bool {
    // Without status subresource, the status of a custom resource is a regular field.
    let status_is_content = resource.crd_version.is_some() && !resource.has_status();
    let is_content = |name: &String| {
        name != "metadata"
            && (status_is_content || name != "status")
            && name != "apiVersion"
            && name != "kind"
    };
    let changed = map
        .iter()
        .any(|(name, value)| is_content(name) && before.get(name) != Some(value))
        || before
            .keys()
            .any(|name| is_content(name) && !map.contains_key(name));
    let metadata_changed = |name: &str| {
        map.get("metadata").and_then(|metadata| metadata.get(name))
            != before
                .get("metadata")
                .and_then(|metadata| metadata.get(name))
    };
    match resource.behavior.generation {
        Generation::Absent | Generation::Constant => false,
        Generation::Content | Generation::ContentFromZero => changed,
        Generation::ContentAndAnnotations => changed || metadata_changed("annotations"),
        Generation::ContentAndLabels => changed || metadata_changed("labels"),
    }
}

fn restore_metadata(map: &mut JsonObject, before: &JsonObject) {
    let Some(old) = before.get("metadata").and_then(Value::as_object) else {
        return;
    };
    let metadata = object_in(map, "metadata");
    for name in SERVER_OWNED {
        restore_field(metadata, old, name);
    }
}

#[cfg(test)]
mod tests;
