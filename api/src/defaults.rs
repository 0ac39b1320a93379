//! Defaulting of objects, exactly as in Kubernetes v1. A kind has a function for defaults that its schema cannot declare.

use serde_json::Value;

use crate::json::fields::{object_in, set_default};
use crate::registry::Resource;
use crate::schema::{self, DefaultsTooLarge, Schemas};

/// Sets all defaults of an object, including the defaults that its schema declares.
///
/// # Errors
/// If the defaults of a custom resource are too large. This cannot happen with built-in resources.
pub fn apply(resource: &Resource, object: &mut Value) -> Result<(), DefaultsTooLarge> {
    apply_with_schemas(resource.schemas(), resource, object)
}

/// Same as [`apply`], but uses the given schemas instead of the resource's schemas.
///
/// # Errors
/// If the defaults of a custom resource are too large.
pub fn apply_with_schemas(
    schemas: &Schemas,
    resource: &Resource,
    object: &mut Value,
) -> Result<(), DefaultsTooLarge> {
    if let Value::Object(map) = &mut *object {
        (resource.behavior.set_defaults)(map);
    }
    schemas.default(resource.schema, object)
}

/// Returns a pod template with all zero values. A template that an earlier release stored without them is still the same
/// revision, and must not cause a rollout.
pub fn comparable_template(mut template: Value) -> Value {
    if let (Some(id), Some(map)) = (
        schema::builtin().by_name("core.v1.PodTemplateSpec"),
        template.as_object_mut(),
    ) {
        schema::builtin().default_object(id, map);
    }
    template
}

/// Sets the defaults of a `TokenRequest`.
pub fn token_request(object: &mut Value) {
    if let Value::Object(map) = object {
        set_default(object_in(map, "spec"), "expirationSeconds", 3600);
    }
}

#[cfg(test)]
mod tests;
