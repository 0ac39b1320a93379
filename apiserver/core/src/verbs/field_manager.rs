//! Field ownership of a request.
//!
//! It is computed in the version of the request, after defaulting and before admission. So what
//! admission, the strategy and the allocators add has no owner, and a later apply leaves it
//! unchanged.

use std::cell::Cell;

use api::conversion;
use api::json::fields::items;
use api::kind::Action;
use api::managed_fields::{
    self, BuiltinVersions, ManagerInfo, ManagerOperation, NotConverted, VersionConverter,
};
use api::registry::Resource;
use serde_json::Value;

use crate::object::{self, meta_mut};
use crate::plan_types::{PlanError, PlanResult};
use crate::request_context::RequestContext;
use crate::resource_ops::{self, ObjectPart};
use crate::{crd_conversion, served_resource};

/// Converter for the resource of a request, which may need a conversion webhook.
struct RequestVersions<'a> {
    call: &'a RequestContext<'a>,
    /// Why a conversion had no result.
    error: Cell<Option<PlanError>>,
}

// === impl RequestVersions ===

impl VersionConverter for RequestVersions<'_> {
    fn version(&self, resource: &Resource, api_version: &str) -> Option<&Resource> {
        if resource.crd_version.is_none() {
            return BuiltinVersions.version(resource, api_version);
        }
        let definition = self.call.state.derived.crds().definition_of(resource)?;
        let mut versions = definition.resources.iter().chain(&definition.unserved);
        versions
            .find(|version| version.api_version() == api_version)
            .map(AsRef::as_ref)
    }

    fn convert(
        &self,
        object: &Value,
        from: &Resource,
        to: &Resource,
    ) -> Result<Value, NotConverted> {
        if !served_resource::uses_webhook(to) {
            return BuiltinVersions.convert(object, from, to);
        }
        crd_conversion::convert_object(self.call, to, object).map_err(|error| {
            self.error.set(Some(error));
            NotConverted
        })
    }
}

/// Calls `write` with the converter and the manager of the request. Also returns why a conversion
/// had no result.
fn with_manager<T>(
    call: &RequestContext<'_>,
    operation: ManagerOperation,
    write: impl FnOnce(&dyn VersionConverter, &ManagerInfo<'_>) -> T,
) -> (T, Option<PlanError>) {
    let versions = RequestVersions {
        call,
        error: Cell::new(None),
    };
    let writer = ManagerInfo {
        manager: &call.field_manager(),
        operation,
        subresource: call.subresource(),
        api_version: &call.resource.api_version(),
        time: &api::time::format(call.now),
    };
    (write(&versions, &writer), versions.error.take())
}

/// Merges an applied configuration into the live object, which has the version of the request.
/// Returns the result with its `managedFields`.
pub(crate) fn apply(
    call: &RequestContext<'_>,
    live: Option<&Value>,
    config: &Value,
) -> PlanResult<Value> {
    let (outcome, conversion_error) =
        with_manager(call, ManagerOperation::Apply, |versions, writer| {
            managed_fields::apply(
                versions,
                call.resource,
                live,
                config,
                writer,
                call.options().force,
            )
        });

    let mut outcome =
        outcome.map_err(|error| conversion_error.unwrap_or_else(|| error.to_status().into()))?;
    if !outcome.entries.is_empty() {
        set_entries(&mut outcome.object, outcome.entries.into());
    }
    Ok(outcome.object)
}

/// Makes the field manager of the request the owner of the changed fields. Both objects are in
/// their storage version. Does nothing for an apply, whose result already has its owners.
pub(crate) fn track(
    call: &RequestContext<'_>,
    part: ObjectPart,
    old: Option<&Value>,
    new: &mut Value,
) -> PlanResult<()> {
    if call.request.is_apply() {
        return Ok(());
    }

    let resource = call.resource;
    let writes_part = resource
        .subresource(part.name())
        .is_some_and(|subresource| subresource.behavior.action == Action::ObjectPart);
    if resource.served_version().is_none() && !writes_part {
        return update_entries(call, old, new);
    }

    // Compare copies of the objects in the version of the request.
    let mut old = old.cloned();
    let mut written = new.clone();
    if let Some(old) = &mut old {
        if writes_part {
            // The body is a whole object, of which the subresource ignores most fields.
            resource_ops::before_update(call.storage_resource(), part, &mut written, old, call.now);
        }
        conversion::from_storage_version(resource, old);
    }
    conversion::from_storage_version(resource, &mut written);
    update_entries(call, old.as_ref(), &mut written)?;
    set_entries(new, take_entries(&mut written));
    Ok(())
}

fn update_entries(
    call: &RequestContext<'_>,
    old: Option<&Value>,
    new: &mut Value,
) -> PlanResult<()> {
    let ((), conversion_error) =
        with_manager(call, ManagerOperation::Update, |versions, writer| {
            managed_fields::update(versions, call.resource, old, new, writer);
        });
    match conversion_error {
        Some(pending @ PlanError::NeedsWebhooks(_)) => Err(pending),
        // As in Kubernetes, a failed conversion keeps the previous entries and does not fail an
        // update.
        _ => Ok(()),
    }
}

/// Removes `managedFields` and returns it; null if there are no entries.
pub(crate) fn take_entries(object: &mut Value) -> Value {
    meta_mut(object).remove("managedFields").unwrap_or_default()
}

/// Sets `managedFields`, or removes it if `entries` is null.
pub(crate) fn set_entries(object: &mut Value, entries: Value) {
    object::set_or_remove(meta_mut(object), "managedFields", entries);
}

/// Whether both objects have the same `managedFields`. The times of the entries are ignored, and so
/// is their order, which depends on the times.
pub(crate) fn same_owners(new: &Value, old: &Value) -> bool {
    fn owners(object: &Value) -> Vec<([Option<&str>; 4], &Value)> {
        let entries = items(&object["metadata"]["managedFields"]).iter();
        let identity = ["manager", "operation", "apiVersion", "subresource"];
        let mut owners: Vec<_> = entries
            .map(|entry| {
                (
                    identity.map(|name| entry[name].as_str()),
                    &entry["fieldsV1"],
                )
            })
            .collect();
        owners.sort_by_key(|(identity, _)| *identity);
        owners
    }
    owners(new) == owners(old)
}
