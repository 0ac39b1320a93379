//! Server-side apply: PATCH with the fields that a field manager wants to own.

use api::status::Status;
use api::{conversion, crd};
use serde_json::Value;

use crate::errors::{self, ApiError};
use crate::id_generator::IdGenerator;
use crate::object::{self, meta};
use crate::plan_types::PlanResult;
use crate::request::body::{self, ExpectedKind};
use crate::request_context::RequestContext;
use crate::resource_ops::ObjectPart;
use crate::verbs::{create, field_manager, update};

/// Plans an apply to an object, which may not exist yet, or to its status.
pub(crate) fn plan(call: &RequestContext<'_>, ids: &mut IdGenerator<'_>) -> PlanResult {
    let mut warnings = Vec::new();
    let config = body::apply_config(call.request, &mut warnings)?;
    let part = update::requested_part(call);
    let Some(entry) = call.state.snapshot.get(&call.key(call.name())) else {
        return match part {
            ObjectPart::Main => create(call, ids, &config, warnings),
            ObjectPart::Sub(_) => Err(Status::not_found(call.resource, call.name()).into()),
        };
    };

    let stored = update::StoredObject::read(call, entry)?;
    let mut new = field_manager::apply(call, Some(&stored.in_request_version(call)), &config)?;
    check_name(call, &new)?;
    body::decode(
        call.request,
        ExpectedKind::for_resource(call.resource),
        &mut new,
        &mut Vec::new(),
    )?;
    call.check_namespace(&mut new)?;
    conversion::to_storage_version(call.resource, &mut new);
    update::replace(call, ids, stored, new, part, warnings)
}

/// Creates the object, which does not exist yet.
fn create(
    call: &RequestContext<'_>,
    ids: &mut IdGenerator<'_>,
    config: &Value,
    warnings: Vec<String>,
) -> PlanResult {
    create::authorize(call)?;
    let uid = meta(config, "uid");
    if !uid.is_empty() {
        let why = format!(
            "uid mismatch: the provided object specified uid {uid}, and no existing object was \
             found"
        );
        return Err(call.conflict(call.name(), why).into());
    }

    let mut new = field_manager::apply(call, None, config)?;
    object::meta_mut(&mut new).remove("resourceVersion");
    check_name(call, &new)?;
    body::decode(
        call.request,
        ExpectedKind::for_resource(call.resource),
        &mut new,
        &mut Vec::new(),
    )?;
    create::create_object(call, ids, new, warnings)
}

/// Checks that name and namespace in a configuration match the request path.
pub(crate) fn check_name(call: &RequestContext<'_>, config: &Value) -> Result<(), ApiError> {
    if meta(config, "name").is_empty() {
        return Err(errors::bad_request(&format!(
            "the name of the object ({} based on URL) was undeterminable: name must be provided",
            call.name()
        )));
    }

    let namespace = meta(config, "namespace");
    if call.resource.namespaced() && !namespace.is_empty() && namespace != call.namespace() {
        return Err(errors::bad_request(&format!(
            "the namespace of the object ({namespace}) does not match the namespace on the \
             request ({})",
            call.namespace()
        )));
    }
    call.check_name(config)
}

/// Result of an apply to the subresource `scale`.
pub(crate) struct AppliedScale {
    pub scale: Value,
    /// The new `managedFields` of the workload.
    pub managed_fields: Value,
    pub warnings: Vec<String>,
}

/// Applies the `Scale` in the request to the workload `old`.
pub(crate) fn scale(call: &RequestContext<'_>, old: &Value) -> PlanResult<AppliedScale> {
    let mut warnings = Vec::new();
    let scale = body::apply_config(call.request, &mut warnings)?;
    check_name(call, &scale)?;

    // The workload records who owns its replicas, so translate the Scale to a configuration of the
    // workload.
    let mut config = serde_json::json!({
        "apiVersion": call.resource.api_version(),
        "kind": call.resource.kind,
        "metadata": {"name": call.name()},
    });
    let default_path = ["spec".into(), "replicas".into()];
    let path: &[Box<str>] = match call
        .resource
        .crd_version
        .as_ref()
        .and_then(|custom| custom.scale.as_ref())
    {
        Some(scale) => &scale.spec,
        None => &default_path,
    };
    if let Some(replicas) = scale["spec"].get("replicas") {
        crd::put(&mut config, path, replicas.clone());
    }

    let mut live = old.clone();
    conversion::from_storage_version(call.resource, &mut live);
    // A `Scale` omits 0 replicas, so applying any number changes the field, even 0.
    if crd::at(&live, path).is_some_and(|replicas| *replicas == 0) {
        crd::put(&mut live, path, Value::Null);
    }
    let mut applied = field_manager::apply(call, Some(&live), &config)?;

    let mut new_scale = scale;
    let replicas = crd::at(&applied, path).cloned().unwrap_or_default();
    object::set_or_remove(
        object::object_field_mut(&mut new_scale, "spec"),
        "replicas",
        replicas,
    );
    Ok(AppliedScale {
        scale: new_scale,
        managed_fields: field_manager::take_entries(&mut applied),
        warnings,
    })
}
