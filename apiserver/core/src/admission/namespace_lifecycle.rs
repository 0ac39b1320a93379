//! NamespaceLifecycle: rejects new objects in missing and terminating namespaces, and protects
//! system namespaces.

use api::status::{GroupResource, Status};
use store_core::{Compare, Condition, Txn};

use super::plugin::prelude::*;
use crate::{json_scan, storage_keys};

pub const PLUGIN: Plugin = Plugin {
    handles,
    // This changes no object. As a mutating plugin it runs first, so later plugins see only new
    // objects whose namespace exists.
    mutate: check_request,
    ..Plugin::NO_OP
};

/// Namespaces that cannot be deleted.
const PROTECTED_NAMESPACES: &[&str] = &["default", "kube-system", "kube-public"];

fn handles(admission: &Admission<'_>) -> bool {
    (admission.attributes.operation == AdmissionOperation::Create
        && admission.call.resource.namespaced())
        || admission.is(AdmissionOperation::Delete, kinds::NAMESPACE, "")
}

fn check_request(admission: &mut Admission<'_>, object: &mut Value) -> PlanResult<()> {
    if admission.attributes.operation == AdmissionOperation::Create {
        check_namespace(admission.call, object, &mut admission.txn)?;
    }

    let deletes_namespace = admission.is(AdmissionOperation::Delete, kinds::NAMESPACE, "");
    if deletes_namespace && PROTECTED_NAMESPACES.contains(&admission.attributes.name) {
        return Err(admission.forbidden(object, "this namespace may not be deleted"));
    }
    Ok(())
}

/// Checks that the namespace of a new object exists and is not being deleted.
fn check_namespace(call: &RequestContext<'_>, new: &Value, txn: &mut Txn) -> Result<(), ApiError> {
    let name = call.namespace();
    let key = storage_keys::namespace_object(name);
    let namespaces = GroupResource {
        group: "",
        resource: "namespaces",
    };
    let entry = call
        .state
        .snapshot
        .get(&key)
        .ok_or_else(|| Status::not_found(namespaces, name))?;

    if json_scan::has_field(&entry.value(), &["metadata", "deletionTimestamp"]) {
        let why = format!(
            "unable to create new content in namespace {name} because it is being terminated"
        );
        let status = Status::forbidden(call.resource, display_name(new), why).with_cause(
            "NamespaceTerminating",
            format!("namespace {name} is being terminated"),
            "metadata.namespace",
        );
        return Err(status.into());
    }

    // The commit fails if the deletion of the namespace begins in the meantime.
    txn.compares.push(Compare {
        key,
        expect: Condition::Revision(entry.mod_revision),
    });
    Ok(())
}
