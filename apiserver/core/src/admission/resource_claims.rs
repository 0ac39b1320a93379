//! Permissions for ResourceClaims that depend on their content: admin access, allocations, and the
//! status of devices. Kubernetes checks them as part of validation, so a refusal has the code 422.
//! <https://kubernetes.io/docs/concepts/security/hardening-guide/dynamic-resource-allocation/>

use std::collections::BTreeSet;

use api::component::devices::{self, ADMIN_ACCESS_LABEL};
use api::field_error::FieldError;
use api::json::fields::text;
use api::status::Status;

use super::plugin::prelude::*;
use crate::authn::EXTRA_NODE_NAME;
use crate::authz::{self, AuthzAttributes};
use crate::json_scan;

pub const PLUGIN: Plugin = Plugin {
    handles,
    validate,
    ..Plugin::NO_OP
};

fn handles(admission: &Admission<'_>) -> bool {
    admission.creates(kinds::RESOURCE_CLAIM)
        || admission.creates(kinds::RESOURCE_CLAIM_TEMPLATE)
        || admission.updates_subresource(kinds::RESOURCE_CLAIM, "status")
}

fn validate(admission: &mut Admission<'_>, new: &Value) -> PlanResult<()> {
    let call = admission.call;
    let status = &new["status"];
    let old_status = &admission.attributes.old["status"];

    let mut errors = Vec::new();
    if let Some(path) = admin_access_path(admission, new)
        && !allows_admin_access(admission)
    {
        let why = format!(
            "admin access to devices requires the `{ADMIN_ACCESS_LABEL}: true` label on the \
             containing namespace"
        );
        errors.push(FieldError::forbidden(path, why));
    }
    if call.subresource() == "status" {
        errors.extend(binding_permission_error(call, status, old_status));
        for driver in changed_drivers(status, old_status) {
            if let Some(error) = driver_permission_error(call, driver, status) {
                errors.push(error);
            }
        }
    }

    if errors.is_empty() {
        return Ok(());
    }
    Err(Status::invalid(
        &call.resource.group,
        &call.resource.kind,
        display_name(new),
        &errors,
    )
    .into())
}

/// Returns the path of the first field with which the write asks for admin access.
fn admin_access_path(admission: &Admission<'_>, new: &Value) -> Option<String> {
    if admission.call.subresource() == "status" {
        let first_admin_device = |claim: &Value| {
            devices::results(&claim["status"]["allocation"])
                .iter()
                .position(|result| result["adminAccess"] == true)
        };
        let index = first_admin_device(new)?;
        if first_admin_device(admission.attributes.old).is_some() {
            // An earlier write has already been granted admin access.
            return None;
        }
        return Some(format!(
            "status.allocation.devices.results[{index}].adminAccess"
        ));
    }

    let spec = if admission.call.is(kinds::RESOURCE_CLAIM) {
        &new["spec"]
    } else {
        &new["spec"]["spec"]
    };
    let index = items(&spec["devices"]["requests"])
        .iter()
        .position(|request| request["exactly"]["adminAccess"] == true)?;
    Some(format!("spec.devices.requests[{index}].adminAccess"))
}

fn allows_admin_access(admission: &Admission<'_>) -> bool {
    let namespace = admission.stored(kinds::NAMESPACE, admission.call.namespace());
    let label = namespace
        .as_ref()
        .and_then(|json| json_scan::text(json, &["metadata", "labels", ADMIN_ACCESS_LABEL]));
    label.as_deref() == Some("true")
}

/// Allocating and reserving affects other namespaces, so it needs a permission for the whole
/// cluster.
fn binding_permission_error(
    call: &RequestContext<'_>,
    status: &Value,
    old_status: &Value,
) -> Option<FieldError> {
    if status["allocation"] == old_status["allocation"]
        && items(&status["reservedFor"]) == items(&old_status["reservedFor"])
    {
        return None;
    }

    let verb = call.request.info.verb.as_str();
    let why = denial(call, &subresource_attributes(verb, "binding"))?;
    let why = format!(
        "changing status.allocation or status.reservedFor requires \
         resource=\"resourceclaims/binding\", verb=\"{verb}\" permission: {why}"
    );
    Some(FieldError::forbidden("status", why))
}

/// Returns the drivers whose entries in `status.devices` change. Removing the entry of a
/// deallocated device does not count.
fn changed_drivers<'a>(status: &'a Value, old_status: &'a Value) -> BTreeSet<&'a str> {
    let new = items(&status["devices"]);
    let old = items(&old_status["devices"]);
    let written = new.iter().filter(|device| !old.contains(device));
    let removed = old.iter().filter(|device| {
        !new.contains(device) && devices::is_allocated(&status["allocation"], device)
    });
    written
        .chain(removed)
        .map(|device| text(&device["driver"]))
        .collect()
}

fn driver_permission_error(
    call: &RequestContext<'_>,
    driver: &str,
    status: &Value,
) -> Option<FieldError> {
    let verb = call.request.info.verb.as_str();
    let mut verbs = vec![format!("arbitrary-node:{verb}")];
    if is_on_allocated_node(call, &status["allocation"]) {
        verbs.insert(0, format!("associated-node:{verb}"));
    }

    // One allowed verb is enough. If all are denied, report the first denial.
    let mut denials = Vec::new();
    for verb in &verbs {
        let attributes = subresource_attributes(verb, "driver").at(call.namespace(), driver);
        denials.push(denial(call, &attributes)?);
    }
    let why = denials.first()?;
    let why = format!(
        "changing status.devices requires resource=\"resourceclaims/driver\", verb=\"[{}]\" \
         permission: {why}",
        verbs.join(" ")
    );
    Some(FieldError::forbidden("status.devices", why))
}

/// Whether the user is a ServiceAccount with a token of the one node that the allocation is for.
fn is_on_allocated_node(call: &RequestContext<'_>, allocation: &Value) -> bool {
    let Some([node]) = call.user.extra.get(EXTRA_NODE_NAME).map(Vec::as_slice) else {
        return false;
    };
    let [term] = items(&allocation["nodeSelector"]["nodeSelectorTerms"]) else {
        return false;
    };
    call.user.name.starts_with("system:serviceaccount:")
        && items(&term["matchExpressions"]).is_empty()
        && term["matchFields"]
            == json!([{"key": "metadata.name", "operator": "In", "values": [node]}])
}

fn subresource_attributes<'a>(verb: &'a str, subresource: &'a str) -> AuthzAttributes<'a> {
    let names = kinds::RESOURCE_CLAIM.names;
    AuthzAttributes {
        subresource,
        ..AuthzAttributes::new(verb, names.group, names.plural)
    }
}

/// Returns why the user lacks a permission; `None` if the user has it.
fn denial(call: &RequestContext<'_>, attributes: &AuthzAttributes<'_>) -> Option<String> {
    if authz::authorize(&call.state, call.user, attributes).allowed() {
        return None;
    }

    let why = authz::forbidden_message(call.user, attributes);
    Some(format!(
        "resourceclaims.resource.k8s.io {:?} is forbidden: {why}",
        attributes.name
    ))
}
