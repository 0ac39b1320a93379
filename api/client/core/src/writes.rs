//! Writes as data: planners return them, and callers execute them.

use api_typed::object::{ObjectKey, TypedObject};
use serde_json::{Value, json};

use crate::event_correlator::EventInfo;
use crate::object::{ObjectRef, RestMapping};

/// A complete write. The API server checks its preconditions again at commit.
#[derive(Clone, Debug, PartialEq)]
pub enum ApiWrite {
    /// Creates an object.
    Create {
        /// Resource of the object.
        resource: RestMapping,
        /// Empty for cluster-scoped objects.
        namespace: String,
        /// Complete object.
        object: Value,
    },
    /// Creates a subresource object, such as `pods/binding` or `pods/eviction`.
    CreateSubresource {
        /// Object with the subresource.
        target: ObjectRef,
        /// For example `eviction`.
        subresource: &'static str,
        /// Body of the POST request.
        object: Value,
    },
    /// Replaces a subresource that does not support patches, such as `namespaces/finalize`. The body contains its own
    /// preconditions.
    ReplaceSubresource {
        /// Object with the subresource.
        target: ObjectRef,
        /// For example `finalize`.
        subresource: &'static str,
        /// Body of the PUT request.
        object: Value,
    },
    /// Patches an object.
    Patch {
        /// The object.
        target: ObjectRef,
        /// For example `status`.
        subresource: Option<&'static str>,
        /// Preconditions of the write.
        precondition: Precondition,
        /// Format of `body`.
        kind: PatchType,
        /// Patch.
        body: Value,
    },
    /// Deletes an object.
    Delete {
        /// The object.
        target: ObjectRef,
        /// Preconditions of the write.
        precondition: Precondition,
        /// Overrides the object's own grace period.
        grace_period_seconds: Option<i64>,
        /// Deletion of the dependents.
        propagation: Option<Propagation>,
    },
    /// Records an event for users; best effort.
    Event(EventInfo),
}

/// Preconditions that the object must meet when the write is committed. Empty if there are none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Precondition {
    /// UID of the object.
    pub uid: Option<String>,
    /// Resource version of the object.
    pub resource_version: Option<String>,
}

/// Format of a patch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatchType {
    /// JSON patch (RFC 6902).
    Json,
    /// JSON merge patch (RFC 7386).
    Merge,
    /// Strategic merge patch, which merges lists by key.
    Strategic,
    /// Server-side apply, with the field manager of the client.
    Apply,
    /// Server-side apply that takes over conflicting fields, with this field manager.
    ForcedApply(&'static str),
}

/// Deletion of the dependents of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
pub enum Propagation {
    /// Keep the dependents, without the owner reference.
    Orphan,
    /// Delete the dependents after the owner.
    Background,
    /// Delete the dependents before the owner.
    Foreground,
}

// === impl ApiWrite ===

impl ApiWrite {
    /// Returns the deletion of an object with default options, if it is still the same object.
    pub fn delete<K: TypedObject>(object: &K) -> Self {
        Self::Delete {
            target: ObjectRef::to(object),
            precondition: Precondition::same_uid(object),
            grace_period_seconds: None,
            propagation: None,
        }
    }

    /// Returns the key of the object. The name may be empty for a create with `generateName`.
    pub fn key(&self) -> ObjectKey {
        match self {
            Self::Create {
                namespace, object, ..
            } => {
                let name = object
                    .pointer("/metadata/name")
                    .and_then(Value::as_str)
                    .unwrap_or_default();
                ObjectKey::new(namespace.as_str(), name)
            }
            Self::CreateSubresource { target, .. }
            | Self::ReplaceSubresource { target, .. }
            | Self::Patch { target, .. }
            | Self::Delete { target, .. } => target.key.clone(),
            Self::Event(event) => ObjectKey::new(
                event.regarding.namespace.as_deref().unwrap_or_default(),
                event.regarding.name.as_deref().unwrap_or_default(),
            ),
        }
    }
}

// === impl Precondition ===

impl Precondition {
    /// Returns empty preconditions.
    pub fn none() -> Self {
        Self::default()
    }

    /// Requires the UID of `object`, so that the write cannot affect another object with the same name.
    pub fn same_uid(object: &impl api_typed::object::Object) -> Self {
        Self {
            uid: object.metadata().uid.clone(),
            resource_version: None,
        }
    }

    /// Requires that the object has not changed.
    pub fn same_version(object: &impl api_typed::object::Object) -> Self {
        Self {
            uid: object.metadata().uid.clone(),
            resource_version: object.metadata().resource_version.clone(),
        }
    }

    /// Adds the preconditions to a patch: as `test` operations, or as metadata that must match.
    pub fn add_to_patch(&self, kind: PatchType, body: &mut Value) {
        let fields = [
            ("uid", &self.uid),
            ("resourceVersion", &self.resource_version),
        ];
        let fields = fields
            .iter()
            .filter_map(|(name, value)| value.as_ref().map(|value| (*name, value)));
        match (kind, body) {
            (PatchType::Json, Value::Array(operations)) => {
                let tests: Vec<Value> = fields
                    .map(|(name, value)| json!({"op": "test", "path": format!("/metadata/{name}"), "value": value}))
                    .collect();
                operations.splice(0..0, tests);
            }
            (_, Value::Object(body)) => {
                for (name, value) in fields {
                    let metadata = body.entry("metadata").or_insert_with(|| json!({}));
                    if let Value::Object(metadata) = metadata {
                        metadata.insert(name.to_owned(), Value::String(value.clone()));
                    }
                }
            }
            _ => {}
        }
    }
}

// === impl PatchType ===

impl PatchType {
    /// Returns the content type of the format.
    pub fn content_type(self) -> &'static str {
        match self {
            Self::Json => "application/json-patch+json",
            Self::Merge => "application/merge-patch+json",
            Self::Strategic => "application/strategic-merge-patch+json",
            Self::Apply | Self::ForcedApply(_) => "application/apply-patch+yaml",
        }
    }

    /// Returns the query that the format needs, with its question mark, or an empty string.
    pub fn query(self) -> String {
        match self {
            Self::ForcedApply(manager) => format!("?fieldManager={manager}&force=true"),
            _ => String::new(),
        }
    }
}

// === impl Propagation ===

impl Propagation {
    /// Returns the value in `DeleteOptions`.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// Returns the body of a delete request.
pub fn delete_options(
    precondition: &Precondition,
    grace_period_seconds: Option<i64>,
    propagation: Option<Propagation>,
) -> Value {
    let mut options = json!({"apiVersion": "v1", "kind": "DeleteOptions"});
    if let Some(uid) = &precondition.uid {
        options["preconditions"]["uid"] = json!(uid);
    }
    if let Some(version) = &precondition.resource_version {
        options["preconditions"]["resourceVersion"] = json!(version);
    }
    if let Some(grace) = grace_period_seconds {
        options["gracePeriodSeconds"] = json!(grace);
    }
    if let Some(propagation) = propagation {
        options["propagationPolicy"] = json!(propagation.as_str());
    }
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patches_contain_preconditions() {
        let precondition = Precondition {
            uid: Some("u".into()),
            resource_version: Some("7".into()),
        };
        let mut merge = json!({"metadata": {"labels": {"a": "b"}}});
        precondition.add_to_patch(PatchType::Merge, &mut merge);
        assert_eq!(
            merge,
            json!({"metadata": {"labels": {"a": "b"}, "uid": "u", "resourceVersion": "7"}})
        );
        let mut json_patch = json!([{"op": "remove", "path": "/spec/x"}]);
        precondition.add_to_patch(PatchType::Json, &mut json_patch);
        assert_eq!(
            json_patch,
            json!([
                {"op": "test", "path": "/metadata/uid", "value": "u"},
                {"op": "test", "path": "/metadata/resourceVersion", "value": "7"},
                {"op": "remove", "path": "/spec/x"}
            ])
        );
    }

    #[test]
    fn delete_options_contain_only_given_values() {
        assert_eq!(
            delete_options(&Precondition::none(), None, None),
            json!({"apiVersion": "v1", "kind": "DeleteOptions"})
        );
        let precondition = Precondition {
            uid: Some("u".into()),
            resource_version: None,
        };
        assert_eq!(
            delete_options(&precondition, Some(0), Some(Propagation::Foreground)),
            json!({"apiVersion": "v1", "kind": "DeleteOptions", "preconditions": {"uid": "u"},
                   "gracePeriodSeconds": 0, "propagationPolicy": "Foreground"})
        );
    }
}
