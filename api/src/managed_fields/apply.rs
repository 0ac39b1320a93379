//! Server-side apply.
//!
//! The configuration is merged into the live object. A manager owns the fields of the configuration that it applied
//! last. Fields that it applied before, but not any more, are removed unless other managers own them too. Changing a
//! field of another manager is a conflict; with `force`, ownership moves to the applying manager.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::conflict::{self, Conflict};
use super::merge_type::MergeType;
use super::versions::{NotConverted, VersionConverter, Versions};
use super::{
    FieldDiff, ManagerInfo, ManagerOperation, add_fields, diff, entries_of, field_set, fields_of,
    is_applied_by, merge, prune, release_fields, remove_unowned, typed_value,
};
use crate::json::fields::{text, text_in};
use crate::{registry::Resource, status::Status, strategy};

type FieldsV1 = Map<String, Value>;
type ManagedFieldsEntry = Map<String, Value>;

/// Manager of the fields that existed before the first apply.
const BEFORE_FIRST_APPLY: &str = "before-first-apply";
/// Manager that may take over the fields of kubectl's client-side apply.
const KUBECTL: &str = "kubectl";
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// Maximum size of all annotations of an object in bytes.
const MAX_ANNOTATIONS_BYTES: usize = 256 * 1024;

/// Result of an apply.
#[derive(Clone, Debug)]
pub struct ApplyOutcome {
    /// Merged object without managed fields; new fields do not have their defaults yet.
    pub object: Value,
    /// New value of `metadata.managedFields`.
    pub entries: Vec<Value>,
}

/// Reason for rejecting an applied configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    /// `apiVersion` or `kind` do not match the resource.
    #[error("invalid object type: {0}")]
    Kind(String),
    /// The configuration contains `metadata.managedFields`.
    #[error("metadata.managedFields must be nil")]
    ManagedFields,
    /// The configuration does not match the schema.
    #[error("failed to create typed patch object ({object}): {}", format_errors(.errors))]
    SchemaErrors {
        /// Namespace, name and type of the object.
        object: String,
        /// Schema errors.
        errors: Vec<String>,
    },
    /// The configuration changes fields of other managers.
    #[error("{} fields are owned by other managers", .0.len())]
    Conflicts(Vec<Conflict>),
    /// The object is not available in the version of another manager.
    #[error(transparent)]
    Conversion(#[from] NotConverted),
}

// === impl ApplyError ===

impl ApplyError {
    /// Converts the error to the API response.
    pub fn to_status(&self) -> Status {
        match self {
            Self::Kind(_) | Self::ManagedFields => Status::bad_request(self.to_string()),
            Self::SchemaErrors { .. } | Self::Conversion(_) => {
                Status::unknown_reason(self.to_string())
            }
            Self::Conflicts(conflicts) => conflict::status(conflicts),
        }
    }
}

fn format_errors(errors: &[String]) -> String {
    match errors {
        [only] => only.clone(),
        several => format!("errors:\n  {}", several.join("\n  ")),
    }
}

/// Applies `config` to the live object, or creates a new object if `live` is `None`.
///
/// `live` is the stored object, `config` the request body. The caller decodes, defaults and
/// validates the result like the result of any other write. The result may still contain fields
/// that this endpoint does not write, such as `status`.
pub fn apply(
    converter: &dyn VersionConverter,
    resource: &Resource,
    live: Option<&Value>,
    config: &Value,
    writer: &ManagerInfo<'_>,
    force: bool,
) -> Result<ApplyOutcome, ApplyError> {
    check(resource, config)?;
    let schemas = resource.schemas();
    let merge_type = MergeType::of_resource(resource);
    let versions = Versions {
        converter,
        requested: resource,
    };
    let mut entries = entries_of(live);
    let live = live.map(without_entries);
    if let (true, Some(live)) = (entries.is_empty(), &live) {
        entries = entries_before_first_apply(versions, live, writer);
    }
    versions.reconcile(&mut entries);
    let previous = entries
        .extract_if(.., |entry| is_applied_by(entry, writer))
        .last();

    let mut applied = remove_unowned(typed_value::fields(schemas, merge_type, config));
    field_set::remove(
        &mut applied,
        &strategy::reset_fields(resource, writer.subresource),
    );
    let mut object = merge::merge(
        schemas,
        merge_type,
        live.as_ref().unwrap_or(&Value::Null),
        config,
    );
    if let Some(previous) = &previous {
        object = prune::prune(versions, object, &applied, previous, &entries)?;
    }
    let changes = versions.changes(&entries, writer.subresource, live.as_ref(), &object)?;
    if !force {
        check_conflicts(&entries, &changes, || {
            if writer.manager != KUBECTL {
                return None;
            }
            client_side_fields(resource, live.as_ref()?)
        })?;
    }
    release_fields(&mut entries, &changes);
    if !applied.is_empty() {
        // The time records the manager's last change. A manager that has never changed the object
        // has none.
        let time = if live.as_ref() == Some(&object) {
            previous
                .as_ref()
                .map_or("", |previous| text_in(previous, "time"))
        } else {
            writer.time
        };
        add_fields(
            &mut entries,
            applied,
            &ManagerInfo {
                time,
                ..writer.clone()
            },
        );
    }
    super::sort(&mut entries);
    if writer.manager == KUBECTL {
        update_last_applied(&mut object, config);
    }
    Ok(ApplyOutcome {
        object,
        entries: entries.into_iter().map(Value::Object).collect(),
    })
}

fn check(resource: &Resource, config: &Value) -> Result<(), ApplyError> {
    let version = text(&config["apiVersion"]);
    let kind = text(&config["kind"]);
    let slash = if version.contains('/') { "" } else { "/" };
    if version != resource.api_version() || kind != resource.kind {
        return Err(ApplyError::Kind(format!("{slash}{version}, Kind={kind}")));
    }

    let metadata = &config["metadata"];
    if !metadata["managedFields"].is_null() {
        return Err(ApplyError::ManagedFields);
    }

    let errors = typed_value::check_config(resource.schemas(), resource.schema, config);
    if errors.is_empty() {
        return Ok(());
    }
    let namespace = text(&metadata["namespace"]);
    let name = text(&metadata["name"]);
    let object = format!("{namespace}/{name}; {slash}{version}, Kind={kind}");
    Err(ApplyError::SchemaErrors { object, errors })
}

fn without_entries(object: &Value) -> Value {
    let mut object = object.clone();
    if let Some(Value::Object(metadata)) = object.get_mut("metadata") {
        metadata.remove("managedFields");
    }
    object
}

/// Returns an entry that owns all existing fields.
fn entries_before_first_apply(
    versions: Versions<'_>,
    live: &Value,
    writer: &ManagerInfo<'_>,
) -> Vec<ManagedFieldsEntry> {
    let writer = ManagerInfo {
        manager: BEFORE_FIRST_APPLY,
        operation: ManagerOperation::Update,
        ..writer.clone()
    };
    let mut tracked = live.clone();
    super::update(
        versions.converter,
        versions.requested,
        None,
        &mut tracked,
        &writer,
    );
    entries_of(Some(&tracked))
}

/// Fails if other managers own changed fields. `allowed` returns fields that may be taken from them.
fn check_conflicts(
    others: &[ManagedFieldsEntry],
    changes: &BTreeMap<String, FieldDiff>,
    allowed: impl Fn() -> Option<FieldsV1>,
) -> Result<(), ApplyError> {
    let allowed = std::cell::LazyCell::new(|| allowed().unwrap_or_default());
    let mut conflicts = Vec::new();
    for entry in others {
        let Some(changes) = changes.get(text_in(entry, "apiVersion")) else {
            continue;
        };
        let fields = field_set::intersection(&fields_of(entry), &changes.changed);
        if !fields.is_empty() {
            conflicts.extend(conflict::conflicts_of(
                entry,
                &field_set::difference(&fields, &allowed),
            ));
        }
    }
    if conflicts.is_empty() {
        Ok(())
    } else {
        Err(ApplyError::Conflicts(conflicts))
    }
}

/// Returns the fields of kubectl's last client-side apply that have not changed since; `None` if there was none.
fn client_side_fields(resource: &Resource, live: &Value) -> Option<FieldsV1> {
    // Error ignored: without these fields, the apply reports its conflicts.
    let last: Value =
        serde_json::from_str(live["metadata"]["annotations"][LAST_APPLIED].as_str()?).ok()?;
    if last["apiVersion"] != *resource.api_version() {
        return None;
    }
    let mut fields =
        typed_value::fields(resource.schemas(), MergeType::of_resource(resource), &last);
    let changes = diff::changes(resource.schemas(), resource.schema, Some(&last), live);
    field_set::subtract(&mut fields, &changes.changed);
    field_set::remove(&mut fields, &changes.removed);
    Some(fields)
}

/// Updates the annotation of kubectl's client-side apply, if the object has one.
fn update_last_applied(object: &mut Value, config: &Value) {
    let Some(annotations) = object
        .pointer_mut("/metadata/annotations")
        .and_then(Value::as_object_mut)
    else {
        return;
    };
    if annotations
        .get(LAST_APPLIED)
        .and_then(Value::as_str)
        .is_none_or(str::is_empty)
    {
        return;
    }
    let mut config = config.clone();
    if let Some(own) = config
        .pointer_mut("/metadata/annotations")
        .and_then(Value::as_object_mut)
    {
        own.remove(LAST_APPLIED);
    }
    // Same format as Go: with a trailing newline, and with escaped HTML characters.
    let mut text = config.to_string();
    for (ch, escaped) in [('<', "\\u003c"), ('>', "\\u003e"), ('&', "\\u0026")] {
        text = text.replace(ch, escaped);
    }
    text.push('\n');
    let others: usize = annotations
        .iter()
        .filter(|(name, _)| *name != LAST_APPLIED)
        .map(|(name, value)| name.len() + value.as_str().map_or(0, str::len))
        .sum();
    if LAST_APPLIED.len() + text.len() + others > MAX_ANNOTATIONS_BYTES {
        annotations.remove(LAST_APPLIED);
        return;
    }
    annotations.insert(LAST_APPLIED.to_owned(), text.into());
}

#[cfg(test)]
mod tests;
