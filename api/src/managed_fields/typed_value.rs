//! Field sets of values, removal of fields, and schema errors of applied configurations.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use super::field_set::{is_member, put_member};
use super::merge_type::{MergeType, element, format_element, key_default};
use crate::json::path_list;
use crate::schema::{FieldType, Schemas, TypeId};

type FieldsV1 = Map<String, Value>;

/// Returns the field set of a value: atomic values, list items, map entries, and empty values.
pub(super) fn fields(schemas: &Schemas, merge_type: MergeType<'_>, value: &Value) -> FieldsV1 {
    let mut node = FieldsV1::new();
    match (merge_type, value) {
        (MergeType::Struct(_) | MergeType::Map(_) | MergeType::Open, Value::Object(map)) => {
            for (name, value) in map {
                let child = merge_type.child(schemas, name);
                let is_declared = matches!(merge_type, MergeType::Struct(object_type) if object_type.field(name).is_some());
                let empty = value.is_null() || value.as_object().is_some_and(Map::is_empty);
                let member = !is_declared || empty || matches!(child, MergeType::Atomic);
                put_member(
                    &mut node,
                    element("f:", name),
                    member,
                    fields(schemas, child, value),
                );
            }
        }
        (MergeType::Set | MergeType::Keyed(..), Value::Array(items)) => {
            let elements: Vec<String> = items
                .iter()
                .map(|item| merge_type.element(schemas, item))
                .collect();
            let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
            for element in &elements {
                *counts.entry(element).or_default() += 1;
            }
            for (element, item) in elements.iter().zip(items) {
                // Duplicate items have one owner.
                let child = match counts.get(element.as_str()) {
                    Some(1) => fields(schemas, merge_type.item(schemas), item),
                    _ => FieldsV1::new(),
                };
                put_member(&mut node, element.clone(), true, child);
            }
        }
        _ => {}
    }
    node
}

/// Adds the declared parent fields of all members to the set (`EnsureNamedFieldsAreMembers` in
/// structured-merge-diff).
pub(super) fn with_declared_parents(
    schemas: &Schemas,
    merge_type: MergeType<'_>,
    set: &FieldsV1,
) -> FieldsV1 {
    let mut out = FieldsV1::new();
    for (element, child) in set {
        let Value::Object(child) = child else {
            continue;
        };
        let name = element.strip_prefix("f:");
        let is_declared = match (merge_type, name) {
            (MergeType::Struct(object_type), Some(name)) => object_type.field(name).is_some(),
            _ => false,
        };
        let inner = match name {
            Some(name) => merge_type.child(schemas, name),
            None => merge_type.item(schemas),
        };
        if element != "." {
            let children = with_declared_parents(schemas, inner, child);
            put_member(
                &mut out,
                element.clone(),
                is_declared || is_member(child),
                children,
            );
        }
    }
    out
}

/// Removes the members of a set from a value. Containers that become empty stay.
pub(super) fn remove_fields(
    schemas: &Schemas,
    merge_type: MergeType<'_>,
    value: &Value,
    set: &FieldsV1,
) -> Value {
    match (merge_type, value) {
        (MergeType::Struct(_) | MergeType::Map(_) | MergeType::Open, Value::Object(map)) => {
            let mut remaining = FieldsV1::new();
            for (name, value) in map {
                let child = merge_type.child(schemas, name);
                if let Some(value) =
                    remove_if_member(schemas, child, value, set.get(&element("f:", name)))
                {
                    remaining.insert(name.clone(), value);
                }
            }
            Value::Object(remaining)
        }
        (MergeType::Set | MergeType::Keyed(..), Value::Array(items)) => {
            let inner = merge_type.item(schemas);
            let remaining = items.iter().filter_map(|item| {
                remove_if_member(
                    schemas,
                    inner,
                    item,
                    set.get(&merge_type.element(schemas, item)),
                )
            });
            remaining.collect()
        }
        _ => value.clone(),
    }
}

fn remove_if_member(
    schemas: &Schemas,
    merge_type: MergeType<'_>,
    value: &Value,
    node: Option<&Value>,
) -> Option<Value> {
    match node.and_then(Value::as_object) {
        None => Some(value.clone()),
        Some(node) if is_member(node) => None,
        Some(node) => Some(remove_fields(schemas, merge_type, value, node)),
    }
}

/// Replaces the members below an atomic value with that value (`ReconcileFieldSetWithSchema` in
/// structured-merge-diff).
pub(super) fn collapse_atomic(schemas: &Schemas, merge_type: MergeType<'_>, set: &mut FieldsV1) {
    for (element, child) in set {
        let Value::Object(child) = child else {
            continue;
        };
        let name = element.strip_prefix("f:");
        match name.map_or_else(
            || merge_type.item(schemas),
            |name| merge_type.child(schemas, name),
        ) {
            MergeType::Atomic => child.clear(),
            MergeType::Open => {}
            inner => collapse_atomic(schemas, inner, child),
        }
    }
}

/// Returns the schema errors of an applied configuration, at most 100.
pub(super) fn check_config(schemas: &Schemas, id: TypeId, value: &Value) -> Vec<String> {
    let mut checker = ConfigChecker {
        schemas,
        path: String::new(),
        errors: Vec::new(),
    };
    checker.check(&FieldType::Object(id), MergeType::Atomic, value);
    checker.errors
}

/// Compares a configuration with its schema, also inside of atomic values.
struct ConfigChecker<'s> {
    schemas: &'s Schemas,
    path: String,
    errors: Vec<String>,
}

// === impl ConfigChecker ===

impl ConfigChecker<'_> {
    fn report(&mut self, problem: &str) {
        if self.errors.len() < path_list::MAX_PATHS {
            self.errors.push(format!("{:.1024}: {problem}", self.path));
        }
    }

    fn below(&mut self, segments: &[&str], check: impl FnOnce(&mut Self)) {
        let length = self.path.len();
        self.path.extend(segments.iter().copied());
        check(self);
        self.path.truncate(length);
    }

    /// `merge_type` says how the items of a list are identified.
    fn check(&mut self, kind: &FieldType, merge_type: MergeType<'_>, value: &Value) {
        let schemas = self.schemas;
        match (kind, value) {
            (_, Value::Null) => {}
            (FieldType::Object(id), Value::Object(map)) => {
                let object_type = schemas.get(*id);
                for (name, value) in map {
                    self.below(&[".", name], |this| match object_type.field(name) {
                        Some(field) => {
                            this.check(&field.kind, MergeType::of_field(schemas, field), value)
                        }
                        None if object_type.preserve_unknown => {}
                        None => this.report("field not declared in schema"),
                    });
                }
            }
            (FieldType::Map(inner), Value::Object(map)) => {
                for (name, value) in map {
                    self.below(&[".", name], |this| {
                        this.check(inner, MergeType::Atomic, value)
                    });
                }
            }
            (FieldType::List(inner), Value::Array(items)) => {
                self.check_items(inner, merge_type, items)
            }
            (FieldType::Object(_) | FieldType::Map(_), other) => {
                self.report(&format!("expected map, got &{{{}}}", format_go(other)));
            }
            (FieldType::List(_), other) => {
                self.report(&format!("expected list, got &{{{}}}", format_go(other)))
            }
            _ => {}
        }
    }

    fn check_items(&mut self, kind: &FieldType, merge_type: MergeType<'_>, items: &[Value]) {
        let mut seen = BTreeSet::new();
        for (at, item) in items.iter().enumerate() {
            if let Some(problem) = key_problem(self.schemas, merge_type, item) {
                self.report(&format!(
                    "element {at}: associative list with keys {problem}"
                ));
                continue;
            }
            let segment = match merge_type {
                MergeType::Set | MergeType::Keyed(..) => {
                    let segment = format_element(&merge_type.element(self.schemas, item));
                    if !seen.insert(segment.clone()) {
                        self.report(&format!("duplicate entries for key {segment}"));
                    }
                    segment
                }
                _ => format!("[{at}]"),
            };
            self.below(&[&segment], |this| {
                this.check(kind, MergeType::Atomic, item)
            });
        }
    }
}

/// Returns why an item of a list of type map has no key. Some of several key fields may be missing.
fn key_problem(schemas: &Schemas, merge_type: MergeType<'_>, item: &Value) -> Option<String> {
    let MergeType::Keyed(field, inner) = merge_type else {
        return None;
    };
    let Value::Object(map) = item else {
        return Some("may not have non-map elements".to_owned());
    };
    if field
        .list_keys
        .iter()
        .any(|key| map.contains_key(&**key) || key_default(schemas, inner, key).is_some())
    {
        return None;
    }
    let keys = field.list_keys.join("\" \"");
    Some(format!(
        "has an element that omits all key fields [\"{keys}\"] (and doesn't have default values for any key fields)"
    ))
}

/// Formats a value like Go's `%v`.
fn format_go(value: &Value) -> String {
    match value {
        Value::Null => "<nil>".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(items) => format!(
            "[{}]",
            items.iter().map(format_go).collect::<Vec<_>>().join(" ")
        ),
        Value::Object(map) => {
            let entries: Vec<String> = map
                .iter()
                .map(|(key, value)| format!("{key}:{}", format_go(value)))
                .collect();
            format!("map[{}]", entries.join(" "))
        }
        other => other.to_string(),
    }
}
