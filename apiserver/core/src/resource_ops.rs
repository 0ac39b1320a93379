//! Operations on objects of any resource, as wrappers of the crate `api`.

use api::field_error::FieldError;
use api::kind::{Action, CreateContext, Subresource};
use api::registry::Resource;
use api::schema::{self, TypeId};
use api::status::Status;
use jiff::Timestamp;
use serde_json::Value;

use crate::errors::ApiError;

/// Part of an object that a request writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ObjectPart {
    /// The object without its status.
    Main,
    /// A subresource, such as `status`.
    Sub(&'static str),
}

// === impl ObjectPart ===

impl ObjectPart {
    /// Returns the name of the subresource; empty for the object itself.
    pub fn name(self) -> &'static str {
        match self {
            ObjectPart::Main => "",
            ObjectPart::Sub(name) => name,
        }
    }
}

/// Sets the defaults of an object. Fails with 413 if they make the object too large.
pub(crate) fn set_defaults(resource: &Resource, object: &mut Value) -> Result<(), ApiError> {
    api::defaults::apply(resource, object).map_err(|error| {
        Status {
            message: format!("Request entity too large: {error}"),
            ..Status::too_large(0)
        }
        .into()
    })
}

/// Sets the fields of a new object that the server controls.
pub(crate) fn before_create(resource: &Resource, object: &mut Value, uid: &str, now: Timestamp) {
    let time = api::time::format(now);
    api::strategy::create(resource, object, &CreateContext { uid, time: &time });
}

/// Sets the fields of a changed object that the server controls, and restores the fields that the
/// request cannot change.
pub(crate) fn before_update(
    resource: &Resource,
    part: ObjectPart,
    new: &mut Value,
    old: &Value,
    now: Timestamp,
) {
    match written_subresource(resource, part) {
        Some(subresource) => {
            let time = api::time::format(now);
            api::strategy::subresource_update(resource, subresource, new, old, &time);
        }
        None => api::strategy::update(resource, new, old, &api::time::format(now)),
    }
}

/// Validates a changed object.
pub(crate) fn validate_update(
    resource: &Resource,
    part: ObjectPart,
    new: &Value,
    old: &Value,
) -> Vec<FieldError> {
    match written_subresource(resource, part) {
        Some(subresource) => api::validation::subresource_update(resource, subresource, new, old),
        None => api::validation::update(resource, new, old),
    }
}

/// Returns the subresource that a request writes, with its rules. A write of `scale` follows the
/// rules of the object.
fn written_subresource(resource: &Resource, part: ObjectPart) -> Option<&'static Subresource> {
    let subresource = resource.subresource(part.name())?.behavior;
    if subresource.action == Action::Scale {
        return None;
    }
    Some(subresource)
}

/// Type of a patch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PatchType {
    /// JSON patch, RFC 6902.
    Json,
    /// JSON merge patch, RFC 7386.
    Merge,
    /// Strategic merge patch of Kubernetes.
    Strategic,
}

/// Applies a patch to an object with this schema.
pub(crate) fn patch(
    schema: TypeId,
    kind: PatchType,
    object: &mut Value,
    patch: &Value,
) -> Result<(), ApiError> {
    let result = match kind {
        PatchType::Json => api::patch::json(object, patch),
        PatchType::Merge => api::patch::merge(object, patch),
        PatchType::Strategic => api::patch::strategic(schema::builtin(), schema, object, patch),
    };
    result.map_err(|error| error.to_status().into())
}
