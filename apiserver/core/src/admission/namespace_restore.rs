//! NamespaceRestore: rejects new objects that the unfinished restore of their namespace must create
//! first, pods whose claims do not have their data yet, and revisions of Apps while data is
//! replaced. Kubernetes does not have this plugin.

use admin_types::restore::{RESTORING, RestoreLock};

use super::plugin::prelude::*;
use crate::cluster_state::orlop_registry::{APPS, GROUP};
use crate::json_scan;

pub const PLUGIN: Plugin = Plugin {
    handles,
    validate,
    ..Plugin::NO_OP
};

/// ConfigMap that a controller creates in each namespace, and that is never restored.
const ROOT_CA: &str = "kube-root-ca.crt";
/// Label of the Endpoints that the controller creates. They have no owner.
const ENDPOINTS_MANAGED_BY: &str = "endpoints.kubernetes.io/managed-by";

fn handles(admission: &Admission<'_>) -> bool {
    let operation = admission.attributes.operation;
    let updates_app =
        operation == AdmissionOperation::Update && admission.call.resource.is(GROUP, APPS);
    (operation == AdmissionOperation::Create || updates_app)
        && admission.attributes.subresource.is_empty()
        && admission.call.resource.namespaced()
        && !admission.is_restore
}

/// Checks a write against the restore's lock, an annotation of the Namespace. A creation cannot
/// miss a new lock, because NamespaceLifecycle makes its commit depend on the Namespace's revision.
fn validate(admission: &mut Admission<'_>, new: &Value) -> PlanResult<()> {
    let name = admission.call.namespace();
    let stored = admission.stored(kinds::NAMESPACE, name);
    let locked =
        stored.filter(|json| json_scan::has_field(json, &["metadata", "annotations", RESTORING]));
    let Some(lock) = locked.and_then(|json| RestoreLock::of(&object::parse(&json)?)) else {
        return Ok(());
    };

    let is_update = admission.attributes.operation == AdmissionOperation::Update;
    let replaces_data = !lock.command.is_empty() && !lock.has_data;
    let obstacle = match claims_of(admission, new)
        .into_iter()
        .find(|claim| lock.claims.contains(*claim))
    {
        Some(claim) => format!("claim {claim} does not have its data yet"),
        // A migration would run on the data that is about to be replaced, and count as done.
        None if is_update && replaces_data && new["spec"] != admission.attributes.old["spec"] => {
            "its data is about to be replaced".to_owned()
        }
        None if !is_update && lock.all_objects && !is_from_controller(admission, new) => {
            "the backup may have this object".to_owned()
        }
        None => return Ok(()),
    };
    let why = format!(
        "namespace {name} is being restored, and {obstacle}; try again later, or, {}",
        lock.advice(name)
    );
    Err(admission.forbidden(new, why))
}

/// Returns the name of a claim, or the names of the claims of a pod.
fn claims_of<'a>(admission: &Admission<'_>, new: &'a Value) -> Vec<&'a str> {
    if admission.creates(kinds::PERSISTENT_VOLUME_CLAIM) {
        return vec![meta(new, "name")];
    }
    if !admission.creates(kinds::POD) {
        return Vec::new();
    }
    items(&new["spec"]["volumes"])
        .iter()
        .filter_map(|volume| volume["persistentVolumeClaim"]["claimName"].as_str())
        .collect()
}

/// Returns whether a controller derives the object from others. A restore creates owners after
/// their dependents.
fn is_from_controller(admission: &Admission<'_>, new: &Value) -> bool {
    items(&new["metadata"]["ownerReferences"]).iter().any(|owner| owner["controller"] == true)
        || admission.call.resource.behavior.expires
        // The restore pushes images, and the registry creates their objects.
        || admission.call.user.name == crate::user::REGISTRY
        || new["metadata"]["labels"][ENDPOINTS_MANAGED_BY].is_string()
        || meta(new, "name") == ROOT_CA
}
