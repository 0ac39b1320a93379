//! Helpers for objects, as JSON documents and as bytes.

use std::collections::BTreeSet;

use api::json::fields::items;
use api::work;
use bytes::{Bytes, BytesMut};
use serde_json::{Map, Value, json};
use store_core::{Snapshot, Value as Stored};

use crate::{json_scan, json_write, storage_keys};

/// Initial buffer size for an encoded object. Most objects are smaller.
const INITIAL_CAPACITY: usize = 2048;

/// Returns a string field of the metadata; empty if it is missing.
pub fn meta<'a>(object: &'a Value, field: &str) -> &'a str {
    object["metadata"][field].as_str().unwrap_or_default()
}

/// Returns the metadata. Creates it if it is missing.
pub fn meta_mut(object: &mut Value) -> &mut Map<String, Value> {
    object_field_mut(object, "metadata")
}

/// Returns the object in `field`. Creates it if it is missing or has another type.
pub fn object_field_mut<'a>(object: &'a mut Value, field: &str) -> &'a mut Map<String, Value> {
    map_field_mut(map_of(object), field)
}

/// Returns the members of a document. A document of another type is replaced with an empty object.
pub fn map_of(document: &mut Value) -> &mut Map<String, Value> {
    if !document.is_object() {
        *document = json!({});
    }
    match document {
        Value::Object(map) => map,
        _ => unreachable!("the document is an object"),
    }
}

/// Returns the object in `field` of a map. Creates it if it is missing or has another type.
pub fn map_field_mut<'a>(
    map: &'a mut Map<String, Value>,
    field: &str,
) -> &'a mut Map<String, Value> {
    map_of(map.entry(field).or_insert(Value::Null))
}

/// Sets a field, or removes it if the value is null.
pub fn set_or_remove(map: &mut Map<String, Value>, field: &str, value: Value) {
    match value {
        Value::Null => map.remove(field),
        value => map.insert(field.to_owned(), value),
    };
}

/// Appends items to the list in `field`, which is created if it is missing. Does nothing if the
/// field has another type.
pub fn append(map: &mut Map<String, Value>, field: &str, added: impl IntoIterator<Item = Value>) {
    if let Value::Array(list) = map.entry(field).or_insert_with(|| json!([])) {
        list.extend(added);
    }
}

/// Returns the strings in a list.
pub fn strings(list: &Value) -> Vec<String> {
    items(list)
        .iter()
        .filter_map(Value::as_str)
        .map(str::to_owned)
        .collect()
}

/// Adds a finalizer, unless the object has it.
pub fn add_finalizer(object: &mut Value, finalizer: &str) {
    if !finalizers(object)
        .iter()
        .any(|existing| existing == finalizer)
    {
        append(meta_mut(object), "finalizers", [finalizer.into()]);
    }
}

/// Returns the finalizers of an object.
pub fn finalizers(object: &Value) -> &[Value] {
    items(&object["metadata"]["finalizers"])
}

/// Removes repeated owner references. Returns a warning if there were any.
pub(crate) fn deduplicate_owners(object: &mut Value) -> Option<String> {
    let owners = meta_mut(object)
        .get_mut("ownerReferences")?
        .as_array_mut()?;
    if owners.len() <= 1 {
        return None;
    }

    let mut seen = BTreeSet::new();
    let repeated: Vec<Value> = owners
        .extract_if(.., |owner| !seen.insert(owner.to_string()))
        .collect();
    let uids: Vec<&str> = repeated
        .iter()
        .filter_map(|owner| owner["uid"].as_str())
        .collect();
    if uids.is_empty() {
        return None;
    }
    Some(format!(
        ".metadata.ownerReferences contains duplicate entries; duplicate UID(s) observed: {}",
        uids.join(", ")
    ))
}

/// Whether the object is being deleted.
pub fn is_terminating(object: &Value) -> bool {
    object["metadata"]["deletionTimestamp"].is_string()
}

/// Parses stored bytes; `None` if they are not valid JSON.
pub fn parse(bytes: &[u8]) -> Option<Value> {
    work::charge(bytes.len());
    // Error ignored: stored objects are valid JSON, and for other bytes `None` says that they are
    // not.
    serde_json::from_slice(bytes).ok()
}

/// Returns a stored object, parsed. `namespace` is empty for cluster-scoped objects.
pub fn find(
    snapshot: &Snapshot,
    group: &str,
    plural: &str,
    namespace: &str,
    name: &str,
) -> Option<Value> {
    let entry = snapshot.get(&storage_keys::object(group, plural, namespace, name))?;
    parse(&entry.value())
}

/// Encodes an object for the store, with the offset at which the store inserts the revision.
pub fn encode(object: &mut Value) -> Stored {
    encode_with_raw(object, &[])
}

/// Like [`encode`], with additional members that are JSON already.
pub fn encode_with_raw(object: &mut Value, members: &[(&str, &[u8])]) -> Stored {
    enum Piece<'a> {
        Document(&'a Value),
        Json(&'a [u8]),
    }

    meta_mut(object).insert("resourceVersion".into(), "".into());
    let document = object.as_object().into_iter().flatten();
    let mut pieces: Vec<_> = document
        .map(|(name, value)| (name.as_str(), Piece::Document(value)))
        .collect();
    pieces.extend(
        members
            .iter()
            .map(|(name, json)| (*name, Piece::Json(json))),
    );
    pieces.sort_unstable_by_key(|(name, _)| *name);

    let mut bytes = Vec::with_capacity(INITIAL_CAPACITY);
    let mut revision_offset = None;
    for (name, piece) in pieces {
        bytes.push(if bytes.is_empty() { b'{' } else { b',' });
        json_write::string(&mut bytes, name);
        bytes.push(b':');
        match piece {
            Piece::Json(json) => bytes.extend_from_slice(json),
            Piece::Document(Value::Object(metadata)) if name == "metadata" => {
                json_write::object(&mut bytes, metadata, |name, offset| {
                    if name == "resourceVersion" {
                        // The revision goes after the opening quote of the empty string.
                        revision_offset = Some(offset as u32 + 1);
                    }
                });
            }
            Piece::Document(value) => json_write::value(&mut bytes, value),
        }
    }
    bytes.push(b'}');
    Stored {
        bytes: bytes.into(),
        revision_offset,
    }
}

/// Returns a value for the store. The resourceVersion in `bytes` must be empty; the store inserts
/// the revision there.
pub fn stored(bytes: Bytes) -> Stored {
    let revision_offset = json_scan::locate(&bytes, &["metadata", "resourceVersion"])
        .map(|range| range.start as u32 + 1);
    Stored {
        bytes,
        revision_offset,
    }
}

/// Returns the members of a document.
pub fn into_map(document: Value) -> Option<Map<String, Value>> {
    match document {
        Value::Object(map) => Some(map),
        _ => None,
    }
}

/// Returns the bytes of an object with another resourceVersion.
pub fn with_revision(object: &Bytes, revision: u64) -> Bytes {
    let Some(range) = json_scan::locate(object, &["metadata", "resourceVersion"]) else {
        return object.clone();
    };
    let mut out = BytesMut::with_capacity(object.len() + 8);
    out.extend_from_slice(&object[..range.start]);
    out.extend_from_slice(format!("\"{revision}\"").as_bytes());
    out.extend_from_slice(&object[range.end..]);
    out.freeze()
}

/// Returns the bytes of `value` with its revision, as the store writes them.
pub fn stored_bytes(value: &Stored, revision: u64) -> Bytes {
    let Some(offset) = value.revision_offset else {
        return value.bytes.clone();
    };
    let offset = (offset as usize).min(value.bytes.len());
    let digits = revision.to_string();
    let mut out = BytesMut::with_capacity(value.bytes.len() + digits.len());
    out.extend_from_slice(&value.bytes[..offset]);
    out.extend_from_slice(digits.as_bytes());
    out.extend_from_slice(&value.bytes[offset..]);
    out.freeze()
}

/// Whether the objects are equal except for `managedFields` and `resourceVersion`.
pub fn is_unchanged(new: &Value, old: &Value) -> bool {
    let (Some(new), Some(old)) = (new.as_object(), old.as_object()) else {
        return false;
    };
    new.len() == old.len()
        && new
            .iter()
            .all(|(key, value)| match (key.as_str(), old.get(key)) {
                ("metadata", Some(old)) => same_metadata(value, old),
                (_, old) => old == Some(value),
            })
}

fn same_metadata(new: &Value, old: &Value) -> bool {
    let (Some(new), Some(old)) = (new.as_object(), old.as_object()) else {
        return false;
    };
    let is_compared = |key: &&String| !matches!(key.as_str(), "managedFields" | "resourceVersion");
    new.keys()
        .filter(is_compared)
        .all(|key| new.get(key) == old.get(key))
        && old
            .keys()
            .filter(is_compared)
            .all(|key| new.contains_key(key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revision_is_written_to_metadata() {
        let mut object = json!({"data": {"resourceVersion": "x"}, "metadata": {"name": "a", "resourceVersion": "9"}});
        let stored = encode(&mut object);
        let bytes = stored_bytes(&stored, 42);
        assert_eq!(
            parse(&bytes).expect("JSON")["metadata"]["resourceVersion"],
            "42"
        );
        let newer = with_revision(&bytes, 43);
        assert_eq!(
            parse(&newer).expect("JSON")["metadata"]["resourceVersion"],
            "43"
        );
        assert_eq!(parse(&newer).expect("JSON")["data"]["resourceVersion"], "x");
    }
}
