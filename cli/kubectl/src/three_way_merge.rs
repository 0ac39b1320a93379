//! Three-way merge for `apply` and `edit`: computes a patch from the last-applied configuration, the new manifest and
//! the live object. The patch changes only fields of the manifest, and removes fields that the new manifest does not
//! have any more.

use api::json::fields::items;
use api::schema::{FieldDef, FieldType, Schemas, TypeId};
use serde_json::{Map, Value, json};

/// Documents of a three-way merge.
#[derive(Clone, Copy, Debug)]
pub struct MergeInput<'a> {
    /// Last-applied configuration.
    pub original: &'a Value,
    /// New manifest.
    pub modified: &'a Value,
    /// Live object.
    pub current: &'a Value,
}

/// Returns a strategic merge patch, which merges lists by the merge keys of the schema. Returns `None` if nothing
/// changes.
pub fn strategic(schemas: &Schemas, id: TypeId, documents: MergeInput) -> Option<Value> {
    object(Some((schemas, id)), documents)
}

/// Returns a JSON merge patch, for kinds without a built-in schema. Returns `None` if nothing changes.
pub fn json_merge(documents: MergeInput) -> Option<Value> {
    object(None, documents)
}

/// Returns the path of a field to which two patches of this module give different values.
pub fn conflict(left: &Value, right: &Value) -> Option<String> {
    let (Value::Object(fields), Value::Object(others)) = (left, right) else {
        return (!equal(left, right)).then(String::new);
    };
    if fields.get("$patch") != others.get("$patch") {
        return Some(String::new());
    }
    fields
        .iter()
        .filter(|(name, _)| !name.starts_with('$'))
        .find_map(|(name, value)| {
            let other = others.get(name)?;
            let order = format!("$setElementOrder/{name}");
            let first = match left[&order].get(0).or(right[&order].get(0)) {
                Some(first) if value.is_array() && other.is_array() => first,
                _ => return conflict(value, other).map(|path| format!(".{name}{path}")),
            };
            // The order names the merge key. Sets of scalars have none, and no conflicts.
            let key = first.as_object()?.keys().next()?;
            items(value).iter().find_map(|item| {
                let same = items(other).iter().find(|same| same[key] == item[key])?;
                conflict(item, same).map(|path| format!(".{name}[{key}={}]{path}", item[key]))
            })
        })
}

type Schema<'a> = Option<(&'a Schemas, TypeId)>;

/// Merges objects.
fn object(schema: Schema<'_>, documents: MergeInput<'_>) -> Option<Value> {
    let empty = Map::new();
    let original = documents.original.as_object().unwrap_or(&empty);
    let current = documents.current.as_object().unwrap_or(&empty);
    let modified = documents.modified.as_object().unwrap_or(&empty);
    let mut patch = Map::new();
    for (name, new) in modified {
        let field = schema.and_then(|(schemas, id)| schemas.get(id).field(name));
        match current.get(name) {
            None if new.is_null() => {}
            None => {
                patch.insert(name.clone(), new.clone());
            }
            Some(live) => {
                let last_applied = original.get(name).unwrap_or(&Value::Null);
                let documents = MergeInput {
                    original: last_applied,
                    modified: new,
                    current: live,
                };
                object_field(schema, field, name, documents, &mut patch);
            }
        }
    }
    for name in original.keys() {
        if !modified.contains_key(name) && current.contains_key(name) {
            patch.insert(name.clone(), Value::Null);
        }
    }
    (!patch.is_empty()).then_some(Value::Object(patch))
}

/// Merges a field that exists in both the manifest and the live object.
fn object_field(
    schema: Schema<'_>,
    field: Option<&FieldDef>,
    name: &str,
    documents: MergeInput<'_>,
    patch: &mut Map<String, Value>,
) {
    let MergeInput {
        modified, current, ..
    } = documents;
    let merged_list = schema.zip(field).filter(|(_, field)| field.strategy.merge);
    match (modified, current, merged_list) {
        (Value::Object(new), Value::Object(_), _) => {
            let inner = match field.map(|field| &field.kind) {
                Some(FieldType::Object(id)) => schema.map(|(schemas, _)| (schemas, *id)),
                // Maps of strings, such as labels, are merged key by key.
                _ => None,
            };
            if let Some(Value::Object(mut changes)) = object(inner, documents) {
                if field.is_some_and(|field| field.strategy.retain_keys) {
                    let keys: Vec<&String> = new.keys().collect();
                    changes.insert("$retainKeys".to_owned(), json!(keys));
                }
                patch.insert(name.to_owned(), Value::Object(changes));
            }
        }
        (Value::Array(_), Value::Array(_), Some(((schemas, _), field))) => {
            match (&field.merge_key, field.kind.object()) {
                (Some(key), Some(id)) => {
                    keyed_list((schemas, id), field, key, name, documents, patch)
                }
                _ => scalar_list(name, documents, patch),
            }
        }
        _ if equal(modified, current) => {}
        _ => {
            patch.insert(name.to_owned(), modified.clone());
        }
    }
}

/// Merges a list of objects that are identified by a merge key, such as containers by name.
fn keyed_list(
    (schemas, id): (&Schemas, TypeId),
    field: &FieldDef,
    key: &str,
    name: &str,
    documents: MergeInput<'_>,
    patch: &mut Map<String, Value>,
) {
    let new = items(documents.modified);
    let live = items(documents.current);
    let last_applied = items(documents.original);
    if new.iter().any(|item| item.get(key).is_none()) {
        // An item without its merge key cannot be merged. Send the list unchanged, so that the server reports the
        // error.
        if !equal(documents.modified, documents.current) {
            patch.insert(name.to_owned(), documents.modified.clone());
        }
        return;
    }
    let find = |list: &[Value], item: &Value| -> Option<Value> {
        list.iter()
            .find(|other| {
                other
                    .get(key)
                    .is_some_and(|value| Some(value) == item.get(key))
            })
            .cloned()
    };
    let mut changes = Vec::new();
    for item in new {
        let Some(live_item) = find(live, item) else {
            changes.push(item.clone());
            continue;
        };
        let last_applied_item = find(last_applied, item).unwrap_or(Value::Null);
        let documents = MergeInput {
            original: &last_applied_item,
            modified: item,
            current: &live_item,
        };
        if let Some(Value::Object(mut change)) = object(Some((schemas, id)), documents) {
            if let Some(value) = item.get(key) {
                change.insert(key.to_owned(), value.clone());
            }
            if field.strategy.retain_keys {
                let keys: Vec<&String> = item.as_object().into_iter().flat_map(Map::keys).collect();
                change.insert("$retainKeys".to_owned(), json!(keys));
            }
            changes.push(Value::Object(change));
        }
    }
    for item in last_applied {
        if find(new, item).is_none() && find(live, item).is_some() {
            let mut deletion = Map::from_iter([("$patch".to_owned(), json!("delete"))]);
            deletion.extend(item.get(key).map(|value| (key.to_owned(), value.clone())));
            changes.push(Value::Object(deletion));
        }
    }
    let new_order: Vec<&Value> = new.iter().filter_map(|item| item.get(key)).collect();
    let live_order: Vec<&Value> = live
        .iter()
        .filter_map(|item| item.get(key))
        .filter(|value| new_order.contains(value))
        .collect();
    let reordered = live_order.len() == new_order.len() && live_order != new_order;
    if !changes.is_empty() || reordered {
        let order: Vec<Value> = new_order
            .iter()
            .map(|value| json!({ key: value }))
            .collect();
        patch.insert(format!("$setElementOrder/{name}"), Value::Array(order));
    }
    if !changes.is_empty() {
        patch.insert(name.to_owned(), Value::Array(changes));
    }
}

/// Merges a list of scalars as a set, such as finalizers.
fn scalar_list(name: &str, documents: MergeInput<'_>, patch: &mut Map<String, Value>) {
    let new = items(documents.modified);
    let live = items(documents.current);
    let last_applied = items(documents.original);
    let added: Vec<&Value> = new.iter().filter(|value| !live.contains(value)).collect();
    let removed: Vec<&Value> = last_applied
        .iter()
        .filter(|value| !new.contains(value) && live.contains(value))
        .collect();
    if added.is_empty() && removed.is_empty() {
        return;
    }
    patch.insert(format!("$setElementOrder/{name}"), json!(new));
    if !added.is_empty() {
        patch.insert(name.to_owned(), json!(added));
    }
    if !removed.is_empty() {
        patch.insert(format!("$deleteFromPrimitiveList/{name}"), json!(removed));
    }
}

/// Whether two values are equal. `1` equals `1.0`.
fn equal(left: &Value, right: &Value) -> bool {
    match (left, right) {
        (Value::Number(left), Value::Number(right)) => {
            left == right || left.as_f64() == right.as_f64()
        }
        (Value::Array(left), Value::Array(right)) => {
            left.len() == right.len()
                && left
                    .iter()
                    .zip(right)
                    .all(|(left, right)| equal(left, right))
        }
        (Value::Object(left), Value::Object(right)) => {
            left.len() == right.len()
                && left
                    .iter()
                    .all(|(name, value)| right.get(name).is_some_and(|other| equal(value, other)))
        }
        _ => left == right,
    }
}

#[cfg(test)]
mod tests;
