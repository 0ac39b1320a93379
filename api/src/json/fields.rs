//! Reads and changes single fields of JSON objects.
//!
//! Kubernetes omits empty strings, empty lists and zeros, so the readers return these for a missing field.

use serde_json::{Map, Value};

/// JSON object.
pub type JsonObject = Map<String, Value>;

/// Returns a string. Empty if the value is not a string.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the items of a list. Empty if the value is not a list.
pub fn items(value: &Value) -> &[Value] {
    value.as_array().map(Vec::as_slice).unwrap_or_default()
}

/// Returns an integer. 0 if the value is not an integer.
pub fn number(value: &Value) -> i64 {
    value.as_i64().unwrap_or(0)
}

/// Returns the integer at a JSON pointer. 0 if there is none.
pub fn number_at(value: &Value, pointer: &str) -> i64 {
    value.pointer(pointer).map_or(0, number)
}

/// Iterates over the entries of an object. Empty if the value is not an object.
pub fn entries(value: &Value) -> impl Iterator<Item = (&str, &Value)> {
    value
        .as_object()
        .into_iter()
        .flatten()
        .map(|(key, value)| (key.as_str(), value))
}

/// Whether a value exists and is not empty.
pub(crate) fn is_set(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(map) => !map.is_empty(),
        _ => true,
    }
}

/// Returns the string in a field. Empty if the field is missing or not a string.
pub(crate) fn text_in<'a>(map: &'a JsonObject, name: &str) -> &'a str {
    map.get(name).and_then(Value::as_str).unwrap_or_default()
}

/// Sets a field if it is missing.
pub(crate) fn set_default(map: &mut JsonObject, name: &str, value: impl Into<Value>) {
    if !map.contains_key(name) {
        map.insert(name.to_owned(), value.into());
    }
}

/// Sets a field if it is missing, empty or 0. For fields without `omitempty`: Go clients send their zero values.
pub(crate) fn set_default_if_zero(map: &mut JsonObject, name: &str, value: impl Into<Value>) {
    if map
        .get(name)
        .is_none_or(|found| !is_set(found) || *found == 0)
    {
        map.insert(name.to_owned(), value.into());
    }
}

/// Returns the object in a field. Creates it if the field is missing. `None` if the field is not an object.
pub(crate) fn child<'a>(map: &'a mut JsonObject, name: &str) -> Option<&'a mut JsonObject> {
    if !map.contains_key(name) {
        map.insert(name.to_owned(), Value::Object(Map::new()));
    }
    map.get_mut(name)?.as_object_mut()
}

/// Returns the object in a field, if it exists.
pub(crate) fn existing_child<'a>(
    map: &'a mut JsonObject,
    name: &str,
) -> Option<&'a mut JsonObject> {
    map.get_mut(name)?.as_object_mut()
}

/// Returns the object in a field. Creates it if the field is missing or not an object.
pub fn object_in<'a>(map: &'a mut JsonObject, name: &str) -> &'a mut JsonObject {
    let slot = map.entry(name).or_insert_with(|| Value::Object(Map::new()));
    if !slot.is_object() {
        *slot = Value::Object(Map::new());
    }
    match slot {
        Value::Object(map) => map,
        _ => unreachable!("the field was set to an object above"),
    }
}

/// Calls `visit` for each object of the list in a field.
pub(crate) fn each(map: &mut JsonObject, name: &str, mut visit: impl FnMut(&mut JsonObject)) {
    if let Some(Value::Array(items)) = map.get_mut(name) {
        items
            .iter_mut()
            .filter_map(Value::as_object_mut)
            .for_each(&mut visit);
    }
}

/// Sets a field to its previous value, or removes it if it was not set.
pub(crate) fn restore_field(map: &mut JsonObject, before: &JsonObject, name: &str) {
    match before.get(name) {
        Some(value) if map.get(name) == Some(value) => {}
        Some(value) => {
            map.insert(name.to_owned(), value.clone());
        }
        None => {
            map.remove(name);
        }
    }
}
