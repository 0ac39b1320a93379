//! Field ownership: `metadata.managedFields`, tracked from the first write.
//!
//! An update takes the fields that it adds or changes from all other managers. Fields that it removes lose their
//! owners. Field sets have their stored form (`FieldsV1`): an object whose keys are path elements. A path is a member
//! of the set if its node is empty or has the child `.`.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use crate::json::fields::text_in;
use crate::{
    registry::Resource,
    schema::{Schemas, TypeId},
};

mod apply;
mod conflict;
mod diff;
mod field_set;
mod merge;
mod merge_type;
mod prune;
mod typed_value;
mod versions;

pub use apply::{ApplyError, ApplyOutcome, apply};
pub use conflict::Conflict;
pub use versions::{BuiltinVersions, NotConverted, VersionConverter};

use diff::{FieldDiff, remove_unowned};
use versions::Versions;

/// Manager and kind of a write.
#[derive(Clone, Debug)]
pub struct ManagerInfo<'a> {
    /// Manager name, from [`manager_name`].
    pub manager: &'a str,
    /// Operation.
    pub operation: ManagerOperation,
    /// Written subresource; empty for the object itself.
    pub subresource: &'a str,
    /// `apiVersion` of the written object.
    pub api_version: &'a str,
    /// Current time, formatted by [`crate::time::format`].
    pub time: &'a str,
}

/// Operation of a `managedFields` entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
pub enum ManagerOperation {
    /// Server-side apply.
    Apply,
    /// Create, update and patch.
    Update,
}

/// Maximum number of `Update` entries. Above it, the oldest entries are merged.
const MAX_UPDATE_MANAGERS: usize = 10;
const ANCIENT_CHANGES: &str = "ancient-changes";
const MAX_MANAGER_NAME_BYTES: usize = 128;

// === impl ManagerOperation ===

impl ManagerOperation {
    /// Returns the value of the entry's field `operation`.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// Returns the manager name: the request's `fieldManager`, or else the program name of the user agent.
pub fn manager_name(field_manager: &str, user_agent: &str) -> String {
    if !field_manager.is_empty() {
        return field_manager.to_owned();
    }
    let program = user_agent.split('/').next().unwrap_or_default();
    let printable = program.chars().filter(|ch| !ch.is_control());
    let mut name = String::new();
    for ch in printable {
        if name.len() + ch.len_utf8() > MAX_MANAGER_NAME_BYTES {
            break;
        }
        name.push(ch);
    }
    if name.is_empty() {
        "unknown".to_owned()
    } else {
        name
    }
}

/// Updates `metadata.managedFields` of `new` for a write that changed `old` to `new`.
///
/// Both have the version of `resource`. `new` is decoded and has its defaults, but nothing else that the server adds.
/// The previous entries come from `new` if it has any, otherwise from `old`. A single empty entry resets them, and an
/// object without entries is not tracked until its next apply. If a conversion fails, the entries of `old` stay.
pub fn update(
    converter: &dyn VersionConverter,
    resource: &Resource,
    old: Option<&Value>,
    new: &mut Value,
    writer: &ManagerInfo<'_>,
) {
    let mut entries = take_entries(old, new, writer);
    if old.is_some() && entries.is_empty() {
        return;
    }
    let versions = Versions {
        converter,
        requested: resource,
    };
    versions.reconcile(&mut entries);
    let Ok(mut changes) = versions.changes(&entries, writer.subresource, old, new) else {
        return store(new, entries_of(old));
    };
    release_fields(&mut entries, &changes);
    if let Some(own) = changes
        .remove(&*resource.api_version())
        .filter(|own| !own.changed.is_empty())
    {
        add_fields(&mut entries, own.changed, writer);
    }
    cap_managers(&mut entries);
    sort(&mut entries);
    store(new, entries);
}

/// Removes changed and removed fields from all entries, and drops entries without fields. `changes` are by version.
fn release_fields(entries: &mut Vec<Map<String, Value>>, changes: &BTreeMap<String, FieldDiff>) {
    entries.retain_mut(|entry| {
        let changes = changes.get(text_in(entry, "apiVersion"));
        let Some(Value::Object(set)) = entry.get_mut("fieldsV1") else {
            return false;
        };
        if let Some(changes) = changes {
            field_set::subtract(set, &changes.changed);
            field_set::remove(set, &changes.removed);
        }
        !set.is_empty()
    });
}

fn is_entry_of(entry: &Map<String, Value>, writer: &ManagerInfo<'_>) -> bool {
    let is = |name: &str, expected: &str| text_in(entry, name) == expected;
    is("manager", writer.manager)
        && is("operation", writer.operation.as_str())
        && is("subresource", writer.subresource)
        && is("apiVersion", writer.api_version)
}

/// Whether an entry belongs to applies of the same manager, in any version.
fn is_applied_by(entry: &Map<String, Value>, writer: &ManagerInfo<'_>) -> bool {
    let is = |name: &str, expected: &str| text_in(entry, name) == expected;
    is("manager", writer.manager)
        && is("operation", "Apply")
        && is("subresource", writer.subresource)
}

/// Returns the field set of an entry.
fn fields_of(entry: &Map<String, Value>) -> Map<String, Value> {
    entry
        .get("fieldsV1")
        .and_then(Value::as_object)
        .cloned()
        .unwrap_or_default()
}

/// Returns the `managedFields` of an object.
fn entries_of(object: Option<&Value>) -> Vec<Map<String, Value>> {
    match object.and_then(|object| object.get("metadata")?.get("managedFields")) {
        Some(Value::Array(entries)) => objects(entries.clone()),
        _ => Vec::new(),
    }
}

/// Adds fields to the writer's entry, which is created if necessary.
fn add_fields(
    entries: &mut Vec<Map<String, Value>>,
    changed: Map<String, Value>,
    writer: &ManagerInfo<'_>,
) {
    if let Some(entry) = entries.iter_mut().find(|entry| is_entry_of(entry, writer)) {
        entry.insert("time".to_owned(), writer.time.into());
        if let Some(set) = entry.get_mut("fieldsV1").and_then(Value::as_object_mut) {
            field_set::union(set, changed);
            return;
        }
        entry.insert("fieldsV1".to_owned(), Value::Object(changed));
        return;
    }
    let mut entry = Map::new();
    entry.insert("manager".to_owned(), writer.manager.into());
    entry.insert("operation".to_owned(), writer.operation.as_str().into());
    entry.insert("apiVersion".to_owned(), writer.api_version.into());
    if !writer.time.is_empty() {
        entry.insert("time".to_owned(), writer.time.into());
    }
    entry.insert("fieldsType".to_owned(), "FieldsV1".into());
    entry.insert("fieldsV1".to_owned(), Value::Object(changed));
    if !writer.subresource.is_empty() {
        entry.insert("subresource".to_owned(), writer.subresource.into());
    }
    entries.push(entry);
}

/// Returns the previous entries for an update, and removes them from `new`.
fn take_entries(
    old: Option<&Value>,
    new: &mut Value,
    writer: &ManagerInfo<'_>,
) -> Vec<Map<String, Value>> {
    let from_request = new
        .get_mut("metadata")
        .and_then(Value::as_object_mut)
        .and_then(|metadata| metadata.remove("managedFields"));
    let from_request = match from_request {
        // A write to a subresource cannot set entries.
        Some(Value::Array(entries)) if writer.subresource.is_empty() => objects(entries),
        _ => Vec::new(),
    };
    match from_request.as_slice() {
        [only] if only.is_empty() => return Vec::new(),
        [] => {}
        entries if entries.iter().all(is_valid) => return from_request,
        _ => {}
    }
    entries_of(old)
}

fn objects(entries: Vec<Value>) -> Vec<Map<String, Value>> {
    entries
        .into_iter()
        .filter_map(|entry| match entry {
            Value::Object(map) => Some(map),
            _ => None,
        })
        .collect()
}

fn is_valid(entry: &Map<String, Value>) -> bool {
    matches!(text_in(entry, "operation"), "Apply" | "Update")
        && entry.get("fieldsV1").is_some_and(Value::is_object)
        && text_in(entry, "fieldsType") == "FieldsV1"
        && !text_in(entry, "apiVersion").is_empty()
}

/// Merges the oldest `Update` entries into `ancient-changes` until the limit is met.
fn cap_managers(entries: &mut Vec<Map<String, Value>>) {
    let updates = |entries: &[Map<String, Value>]| {
        entries
            .iter()
            .filter(|entry| text_in(entry, "operation") == "Update")
            .count()
    };
    while updates(entries) > MAX_UPDATE_MANAGERS {
        let oldest = entries
            .iter()
            .enumerate()
            .filter(|(_, entry)| {
                text_in(entry, "operation") == "Update"
                    && text_in(entry, "manager") != ANCIENT_CHANGES
            })
            .min_by(|(_, a), (_, b)| text_in(a, "time").cmp(text_in(b, "time")))
            .map(|(at, _)| at);
        let Some(at) = oldest else { return };
        let mut entry = entries.remove(at);
        let version = text_in(&entry, "apiVersion").to_owned();
        let bucket = entries.iter_mut().find(|other| {
            text_in(other, "manager") == ANCIENT_CHANGES && text_in(other, "apiVersion") == version
        });
        match bucket {
            Some(bucket) => {
                let time = text_in(bucket, "time")
                    .max(text_in(&entry, "time"))
                    .to_owned();
                bucket.insert("time".to_owned(), time.into());
                if let (Some(Value::Object(fields)), Some(Value::Object(set))) =
                    (entry.remove("fieldsV1"), bucket.get_mut("fieldsV1"))
                {
                    field_set::union(set, fields);
                }
            }
            None => {
                entry.insert("manager".to_owned(), ANCIENT_CHANGES.into());
                entry.remove("subresource");
                entries.push(entry);
            }
        }
    }
}

fn sort(entries: &mut [Map<String, Value>]) {
    entries.sort_by(|a, b| {
        let by = |name: &str| text_in(a, name).cmp(text_in(b, name));
        by("operation")
            .then_with(|| by("time"))
            .then_with(|| by("manager"))
            .then_with(|| by("apiVersion"))
            .then_with(|| by("subresource"))
    });
}

fn store(new: &mut Value, entries: Vec<Map<String, Value>>) {
    if entries.is_empty() {
        return;
    }
    let Value::Object(object) = new else { return };
    let metadata = object
        .entry("metadata")
        .or_insert_with(|| Value::Object(Map::new()));
    if let Value::Object(metadata) = metadata {
        let entries = entries.into_iter().map(Value::Object).collect();
        metadata.insert("managedFields".to_owned(), Value::Array(entries));
    }
}

/// Merges a configuration into an object without checking or changing the field owners. Fields that the configuration
/// does not contain stay.
pub fn merge_only(schemas: &Schemas, id: TypeId, object: &Value, config: &Value) -> Value {
    merge::merge(
        schemas,
        merge_type::MergeType::Struct(schemas.get(id)),
        object,
        config,
    )
}

#[cfg(test)]
mod tests;
