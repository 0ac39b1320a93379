//! Converts objects to the version that a policy or webhook matches, and decodes the objects that
//! they have changed.

use api::conversion;
use api::registry::Resource;

use super::Matcher;
use super::admission_request::RequestKind;
use crate::admission::plugin::prelude::*;
use crate::request::body::ExpectedKind;
use crate::{crd_conversion, errors, resource_ops, served_resource};

/// The objects of a request in the version that a policy or webhook matches.
#[derive(Clone)]
pub(crate) struct VersionedObjects<'r> {
    pub resource: &'r Resource,
    /// Null for a deletion.
    pub object: Value,
    /// Null for a creation.
    pub old: Value,
}

// === impl Matcher ===

impl Matcher<'_> {
    /// Converts the new and the old object to the version of `resource`.
    ///
    /// # Errors
    ///
    /// Fails if a conversion webhook has failed, or must be called first.
    pub fn in_version<'r>(
        &self,
        resource: &'r Resource,
        object: &Value,
    ) -> PlanResult<VersionedObjects<'r>> {
        Ok(VersionedObjects {
            resource,
            object: self.convert(resource, object)?,
            old: self.convert(resource, self.attributes.old)?,
        })
    }

    fn convert(&self, resource: &Resource, object: &Value) -> PlanResult<Value> {
        // Bodies of subresources, such as `Scale`, have only one version.
        if object.is_null() || !RequestKind::for_resource(self.call, resource).is_resource_kind {
            return Ok(object.clone());
        }
        if needs_webhook(self.call, resource) {
            return crd_conversion::convert_object(self.call, resource, object);
        }

        let mut object = object.clone();
        conversion::from_storage_version(resource, &mut object);
        // A custom object may be stored in a former storage version.
        object::map_of(&mut object).insert("apiVersion".to_owned(), resource.api_version().into());
        Ok(object)
    }

    /// Decodes a changed object in the version `matched` as if a client had sent it, converts it
    /// back, and sets its defaults.
    ///
    /// # Errors
    ///
    /// Fails if the object does not fit its schema, names another namespace, or cannot be
    /// converted.
    pub fn decode_changed(&self, matched: &Resource, mut object: Value) -> PlanResult<Value> {
        let call = self.call;
        let RequestKind {
            group,
            version,
            kind,
            schemas,
            schema,
            is_resource_kind,
        } = RequestKind::for_resource(call, matched);
        let Some(schema) = schema else {
            return Ok(object);
        };
        let expected = ExpectedKind {
            group,
            version,
            kind,
            schemas,
            schema,
        };

        // Custom objects are pruned with the schema of the requested version.
        let is_custom = is_resource_kind && matched.crd_version.is_some();
        if is_custom && needs_webhook(call, matched) {
            object = crd_conversion::convert_object(call, call.resource, &object)?;
        }
        let expected = if is_custom {
            ExpectedKind::for_resource(call.resource)
        } else {
            expected
        };
        redecode(expected, &mut object)?;

        if is_resource_kind {
            call.check_namespace(&mut object)?;
            conversion::to_storage_version(
                if is_custom { call.resource } else { matched },
                &mut object,
            );
            resource_ops::set_defaults(call.storage_resource(), &mut object)?;
        }
        Ok(object)
    }
}

/// Whether only a conversion webhook can convert between the requested version and `matched`.
fn needs_webhook(call: &RequestContext<'_>, matched: &Resource) -> bool {
    served_resource::uses_webhook(matched) && matched.version != call.resource.version
}

/// Decodes a document that policies or webhooks have changed. Fields that its schema does not have
/// are dropped.
fn redecode(expected: ExpectedKind<'_>, object: &mut Value) -> Result<(), ApiError> {
    let map = object::map_of(object);
    map.insert("apiVersion".to_owned(), expected.api_version().into());
    map.insert("kind".to_owned(), expected.kind.into());
    let errors = expected.schemas.decode(expected.schema, object).errors;
    if errors.is_empty() {
        return Ok(());
    }

    let why: Vec<String> = errors.iter().map(ToString::to_string).collect();
    Err(errors::internal(&why.join("; ")))
}
