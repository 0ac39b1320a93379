//! Turns the writes of a fix into API requests.

use api::registry::Resource;
use explain_types::ObjectId;
use explain_types::fix::{Change, Write, WriteRequest};
use serde_json::{Value, json};

use crate::view::{Unreadable, View};

const JSON: &str = "application/json";
const JSON_PATCH: &str = "application/json-patch+json";
/// Maximum size of a list item that a patch repeats as its precondition.
const MAX_TESTED_BYTES: usize = 2048;

/// Why writes cannot be made.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    /// The caller may not read the object.
    #[error(transparent)]
    Unreadable(#[from] Unreadable),
    /// The object or its kind does not exist.
    #[error("{0} does not exist")]
    NotFound(ObjectId),
    /// The object has no such field.
    #[error("the field {0} does not exist")]
    NoField(String),
    /// Fixes are shown, and values of Secrets never are.
    #[error("a fix cannot contain the data of a Secret")]
    SecretData,
}

/// Returns the requests that make the writes. Consecutive changes of one object are one atomic patch.
pub fn requests(view: &View<'_>, writes: &[Write]) -> Result<Vec<WriteRequest>, WriteError> {
    let is_patch =
        |write: &Write| matches!(write.change, Change::Set { .. } | Change::Remove { .. });
    let groups = writes.chunk_by(|a, b| a.object == b.object && is_patch(a) && is_patch(b));
    groups
        .map(|group| request(view, &group[0], group))
        .collect()
}

/// Returns the value of a field, whose path is written as in a [`Change`].
pub(crate) fn value_at<'v>(object: &'v Value, field: &str) -> Option<&'v Value> {
    object.pointer(&pointer(&segments(field)))
}

/// Returns the path of a field without its indexes and keys: `spec.containers.image`.
pub(crate) fn without_indexes(field: &str) -> String {
    field.split(['[', ']']).step_by(2).collect()
}

fn request(view: &View<'_>, first: &Write, group: &[Write]) -> Result<WriteRequest, WriteError> {
    let id = &first.object;
    let not_found = || WriteError::NotFound(id.clone());
    let resource = view.resource(&id.group, &id.kind).ok_or_else(not_found)?;
    if resource.is("", "secrets") && group.iter().any(sets_data) {
        return Err(WriteError::SecretData);
    }
    let collection = collection_path(resource, &id.namespace);
    let path = format!("{collection}/{}", url_segment(&id.name));
    let (method, path, content_type, body, changes) = match &first.change {
        Change::Create(manifest) => {
            let body = complete_manifest(resource, id, manifest);
            let change = format!("create {body}");
            ("POST", collection, JSON, body, vec![change])
        }
        Change::Delete => {
            let object = view.get_json(id)?.ok_or_else(not_found)?;
            let preconditions = json!({"uid": object["metadata"]["uid"]});
            let options =
                json!({"preconditions": preconditions, "propagationPolicy": "Background"});
            ("DELETE", path, JSON, options, vec!["delete".to_owned()])
        }
        Change::Set { .. } | Change::Remove { .. } => {
            let (patch, changes) = patch(view.get_json(id)?.ok_or_else(not_found)?, group)?;
            ("PATCH", path, JSON_PATCH, patch, changes)
        }
    };
    Ok(WriteRequest {
        changes,
        ..WriteRequest::new(id.clone(), method, path, content_type, body)
    })
}

fn sets_data(write: &Write) -> bool {
    match &write.change {
        Change::Set { field, .. } => field.starts_with("data") || field.starts_with("stringData"),
        Change::Create(manifest) => manifest
            .get("data")
            .or(manifest.get("stringData"))
            .is_some(),
        Change::Remove { .. } | Change::Delete => false,
    }
}

fn url_segment(name: &str) -> String {
    url::form_urlencoded::byte_serialize(name.as_bytes())
        .collect::<String>()
        .replace('+', "%20")
}

fn collection_path(resource: &Resource, namespace: &str) -> String {
    let root = if resource.group.is_empty() {
        "api"
    } else {
        "apis"
    };
    let scope = if resource.namespaced() {
        format!("/namespaces/{}", url_segment(namespace))
    } else {
        String::new()
    };
    format!(
        "/{root}/{}{scope}/{}",
        resource.api_version(),
        resource.plural
    )
}

fn complete_manifest(resource: &Resource, id: &ObjectId, manifest: &Value) -> Value {
    let mut fields = manifest.as_object().cloned().unwrap_or_default();
    let mut metadata = manifest["metadata"]
        .as_object()
        .cloned()
        .unwrap_or_default();
    metadata.insert("name".into(), id.name.as_str().into());
    if resource.namespaced() {
        metadata.insert("namespace".into(), id.namespace.as_str().into());
    }
    fields.insert(
        "apiVersion".into(),
        resource.api_version().into_owned().into(),
    );
    fields.insert("kind".into(), id.kind.as_str().into());
    fields.insert("metadata".into(), metadata.into());
    fields.into()
}

/// Returns the JSON patch (RFC 6902) of the writes, and its changes for a reader.
fn patch(mut object: Value, writes: &[Write]) -> Result<(Value, Vec<String>), WriteError> {
    let mut operations = Vec::new();
    let mut changes = Vec::new();
    for write in writes {
        let (field, value) = match &write.change {
            Change::Set { field, value } => (field, Some(value)),
            Change::Remove { field } => (field, None),
            Change::Create(_) | Change::Delete => continue,
        };
        let segments = segments(field);
        let show =
            |value: Option<&Value>| value.map_or_else(|| "(none)".to_owned(), Value::to_string);
        changes.push(format!(
            "{field}: {} -> {}",
            show(object.pointer(&pointer(&segments))),
            show(value)
        ));
        for test in preconditions(&object, &segments) {
            if !operations.contains(&test) {
                operations.push(test);
            }
        }
        let operation = operation(&object, &segments, value);
        api::patch::json(&mut object, &json!([operation]))
            .map_err(|_| WriteError::NoField(field.clone()))?;
        operations.push(operation);
    }
    Ok((operations.into(), changes))
}

/// Returns the operations that make a patch fail if an index in the path has come to mean another item.
fn preconditions(object: &Value, segments: &[&str]) -> Vec<Value> {
    let test = |path: &str, value: &Value| json!({"op": "test", "path": path, "value": value});
    let mut tests = Vec::new();
    for length in 1..=segments.len() {
        let path = pointer(&segments[..length]);
        let list = object
            .pointer(&pointer(&segments[..length - 1]))
            .and_then(Value::as_array);
        let Some((list, item)) = list.zip(object.pointer(&path)) else {
            continue;
        };
        let name = &item["name"];
        if name.is_string() && list.iter().filter(|other| other["name"] == *name).count() == 1 {
            tests.push(test(&format!("{path}/name"), name));
            continue;
        }
        let versions = ["/metadata/generation", "/metadata/resourceVersion"];
        let version = versions
            .into_iter()
            .find_map(|field| Some(test(field, object.pointer(field)?)));
        let is_large = item.to_string().len() > MAX_TESTED_BYTES;
        match version {
            Some(version) if is_large => tests.push(version),
            _ => tests.push(test(&path, item)),
        }
        break;
    }
    tests
}

fn operation(object: &Value, segments: &[&str], value: Option<&Value>) -> Value {
    let Some(value) = value else {
        return json!({"op": "remove", "path": pointer(segments)});
    };
    let exists = |length: &usize| {
        object
            .pointer(&pointer(&segments[..*length]))
            .is_some_and(|found| !found.is_null())
    };
    let existing = (1..=segments.len()).take_while(exists).count();
    if existing == segments.len() {
        return json!({"op": "replace", "path": pointer(segments), "value": value});
    }
    let nest = |inner: Value, segment: &&str| match *segment {
        "-" | "0" => Value::Array(vec![inner]),
        key => Value::Object([(key.to_owned(), inner)].into_iter().collect()),
    };
    let value = segments[existing + 1..]
        .iter()
        .rev()
        .fold(value.clone(), nest);
    json!({"op": "add", "path": pointer(&segments[..=existing]), "value": value})
}

fn segments(field: &str) -> Vec<&str> {
    let mut segments = Vec::new();
    for (index, part) in field.split(['[', ']']).enumerate() {
        if index % 2 == 1 {
            segments.push(part);
        } else {
            segments.extend(part.split('.').filter(|name| !name.is_empty()));
        }
    }
    segments
}

fn pointer(segments: &[&str]) -> String {
    segments
        .iter()
        .flat_map(|segment| {
            [
                "/".to_owned(),
                segment.replace('~', "~0").replace('/', "~1"),
            ]
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_patch_fails_if_its_index_means_another_item() {
        for (first, second) in [
            (json!({"name": "a"}), json!({"name": "b"})),
            (json!({"port": 1}), json!({"port": 2})),
        ] {
            let write = Write::set(ObjectId::default(), "items[1].value", 7);
            let (patch, _) = patch(json!({"items": [first, second]}), &[write]).unwrap();
            assert!(
                api::patch::json(&mut json!({"items": [first, second], "other": 1}), &patch)
                    .is_ok()
            );
            assert!(api::patch::json(&mut json!({"items": [second, first]}), &patch).is_err());
        }
    }

    #[test]
    fn a_patch_replaces_appends_removes_and_creates_parents() {
        let id = ObjectId::default;
        let mut object = json!({"metadata": {}, "spec": {"ports": [{"port": 80}], "paused": true}});
        let writes = [
            Write::set(id(), "spec.ports[0].port", 8080),
            Write::set(id(), "spec.rules[-]", "a"),
            Write::set(id(), "spec.rules[-]", "b"),
            Write::set(id(), "metadata.labels[example.com/team]", "shop"),
            Write::remove(id(), "spec.paused"),
        ];
        let (patch, changes) = patch(object.clone(), &writes).unwrap();
        api::patch::json(&mut object, &patch).unwrap();
        let spec = json!({"ports": [{"port": 8080}], "rules": ["a", "b"]});
        assert_eq!(
            object,
            json!({"metadata": {"labels": {"example.com/team": "shop"}}, "spec": spec})
        );
        assert_eq!(changes[0], "spec.ports[0].port: 80 -> 8080");
    }
}
