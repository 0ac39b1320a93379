//! Validation that schemas cannot express: names, ranges, dependencies between fields, immutable fields.
//!
//! Error messages are the same as in Kubernetes, because users and programs search for them.
//! Objects must first be pruned, decoded and defaulted.

pub mod finalizers;
mod metadata;

pub use crate::component::resources::is_extended as is_extended_resource;

use std::collections::BTreeSet;

use serde_json::Value;

use crate::checks::{ErrorList, Field, FieldPath, pod_spec, pod_warnings};
use crate::crd;
use crate::field_error::FieldError;
use crate::kind::Subresource;
use crate::registry::{CrdVersion, Resource};

/// Validates a new object.
pub fn create(resource: &Resource, object: &Value) -> Vec<FieldError> {
    let mut errors = check_common(resource, object, None);
    (resource.behavior.validate)(object, &mut errors);
    (resource.behavior.validate_create)(object, &mut errors);
    errors.0
}

/// Validates an update, including immutable fields.
pub fn update(resource: &Resource, new: &Value, old: &Value) -> Vec<FieldError> {
    let mut errors = check_common(resource, new, Some(old));
    let kind = resource.behavior;
    if !kind.accepts_unchanged_spec || new["spec"] != old["spec"] {
        (kind.validate)(new, &mut errors);
    }
    if !errors.0.is_empty()
        && !kind.pod_template.is_empty()
        && pod_template(resource, new) == pod_template(resource, old)
    {
        // A workload from before a rule was added can still be scaled and deleted.
        let mut existing = ErrorList::default();
        pod_spec::check_template(
            pod_template(resource, old),
            &FieldPath::root(&kind.pod_template.join(".")),
            &mut existing,
        );
        let existing: BTreeSet<String> = existing.0.iter().map(ToString::to_string).collect();
        errors
            .0
            .retain(|error| !existing.contains(&error.to_string()));
    }
    (kind.validate_update)(new, old, &mut errors);
    errors.0
}

/// Validates an update of a subresource that is part of the object.
pub fn subresource_update(
    resource: &Resource,
    subresource: &Subresource,
    new: &Value,
    old: &Value,
) -> Vec<FieldError> {
    let mut errors = check_common(resource, new, Some(old));
    (subresource.validate_update)(new, old, &mut errors);
    errors.0
}

/// Returns the warnings about a valid object. `old` is the object before an update.
pub fn warnings(resource: &Resource, new: &Value, old: Option<&Value>) -> Vec<String> {
    let kind = resource.behavior;
    let mut warnings = if old.is_none() {
        (kind.warnings_on_create)(new)
    } else {
        Vec::new()
    };
    if !kind.pod_template.is_empty()
        && old.is_none_or(|old| old["metadata"]["generation"] != new["metadata"]["generation"])
    {
        let path = kind.pod_template.join(".");
        warnings.extend(pod_warnings::of(Field::new(
            pod_template(resource, new),
            &FieldPath::root(&path),
        )));
    }
    warnings
}

/// Validates the metadata, and the schema of a custom resource; `old` is the existing object in an update.
fn check_common(resource: &Resource, object: &Value, old: Option<&Value>) -> ErrorList {
    let mut errors = ErrorList::default();
    metadata::check(resource, object, &mut errors);
    if let Some(old) = old {
        metadata::check_update(object, old, &mut errors);
    }
    if let Some(crd_version) = &resource.crd_version {
        errors
            .0
            .extend(check_custom_resource(crd_version, object, old));
    }
    errors
}

/// Validates a custom resource; `old` is the existing object in an update.
fn check_custom_resource(
    version: &CrdVersion,
    object: &Value,
    old: Option<&Value>,
) -> Vec<FieldError> {
    let mut errors = version.check(object, old);
    for path in version
        .scale
        .iter()
        .flat_map(|scale| [&scale.spec, &scale.status])
    {
        if let Some(number) = crd::at(object, path)
            .and_then(Value::as_i64)
            .filter(|number| *number < 0)
        {
            errors.push(FieldError::invalid(
                path.join("."),
                number,
                "should be a non-negative integer",
            ));
        }
    }
    errors
}

fn pod_template<'a>(resource: &Resource, object: &'a Value) -> &'a Value {
    resource
        .behavior
        .pod_template
        .iter()
        .fold(object, |parent, name| &parent[name])
}

#[cfg(test)]
mod tests;
