//! Patches objects: applies a patch to the stored object, then replaces it with the result.

use api::conversion;
use api::status::Status;
use serde_json::Value;

use crate::errors::{self, ApiError};
use crate::id_generator::IdGenerator;
use crate::plan_types::PlanResult;
use crate::request::body::{self, ExpectedKind};
use crate::request_context::RequestContext;
use crate::resource_ops;
use crate::verbs::unparsed_fields::UnparsedFields;
use crate::verbs::{apply, update};

/// Supported patch types.
const ACCEPTED: &[&str] = &[
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
    body::APPLY_PATCH,
];

/// Supported patch types for custom resources, which have no merge keys.
const ACCEPTED_FOR_CUSTOM: &[&str] = &[
    "application/json-patch+json",
    "application/merge-patch+json",
    body::APPLY_PATCH,
];

/// Plans a PATCH of an object or its status.
pub(crate) fn plan(call: &RequestContext<'_>, ids: &mut IdGenerator<'_>) -> PlanResult {
    if call.request.is_apply() {
        return apply::plan(call, ids);
    }

    let mut warnings = Vec::new();
    let (kind, patch) = read(call, &mut warnings)?;
    let entry = call.entry()?;
    let stored = match UnparsedFields::for_status_patch(call, &patch, entry) {
        Some((document, unparsed)) => update::StoredObject {
            entry,
            document,
            unparsed,
            is_outdated: false,
        },
        None => update::StoredObject::read(call, entry)?,
    };

    let mut new = stored.in_request_version(call);
    resource_ops::patch(call.resource.schema, kind, &mut new, &patch)?;
    call.check_name(&new)?;
    body::decode(
        call.request,
        ExpectedKind::for_resource(call.resource),
        &mut new,
        &mut warnings,
    )?;
    call.check_namespace(&mut new)?;
    update::require_resource_version(call, &new)?;

    conversion::to_storage_version(call.resource, &mut new);
    update::replace(
        call,
        ids,
        stored,
        new,
        update::requested_part(call),
        warnings,
    )
}

/// Returns the type of the patch and its document.
pub(crate) fn read(
    call: &RequestContext<'_>,
    warnings: &mut Vec<String>,
) -> Result<(resource_ops::PatchType, Value), ApiError> {
    let kind = match body::media_type(call.request) {
        "application/json-patch+json" => resource_ops::PatchType::Json,
        "application/merge-patch+json" => resource_ops::PatchType::Merge,
        "application/strategic-merge-patch+json" if call.resource.crd_version.is_none() => {
            resource_ops::PatchType::Strategic
        }
        _ if call.resource.crd_version.is_some() => {
            return Err(Status::unsupported_media_type(ACCEPTED_FOR_CUSTOM).into());
        }
        _ => return Err(Status::unsupported_media_type(ACCEPTED).into()),
    };

    let patch = body::json(&call.request.body, warnings)?;
    if kind != resource_ops::PatchType::Json && !patch.is_object() {
        let prefix = if kind == resource_ops::PatchType::Merge {
            "error decoding patch: "
        } else {
            ""
        };
        let json_type = match &patch {
            Value::Bool(_) => "bool",
            Value::Number(_) => "number",
            Value::String(_) => "string",
            _ => "array",
        };
        return Err(errors::bad_request(&format!(
            "{prefix}json: cannot unmarshal {json_type} into Go value of type \
             map[string]interface {{}}"
        )));
    }
    Ok((kind, patch))
}
