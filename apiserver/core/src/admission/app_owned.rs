//! AppOwned: a write to an object of an App works, is refused, or warns that the App can undo it.
//! Kubernetes does not have this plugin.
//!
//! It protects from mistakes, not from attackers, so the field manager identifies the App
//! controller and its dry runs.

use api::component::json::controller_of;
use api_typed::app::{APPLIED_DIGEST, CONTROLLER, ObjectId, SERVICE_LABEL, is_stopped, owning_app};

use super::plugin::prelude::*;
use crate::cluster_state::orlop_registry::{APPS, GROUP};

pub const PLUGIN: Plugin = Plugin {
    handles,
    validate,
    ..Plugin::NO_OP
};

/// Group of the controllers, which have nobody to show a warning to.
const CONTROLLERS_GROUP: &str = "system:serviceaccounts:kube-system";

fn handles(admission: &Admission<'_>) -> bool {
    match admission.attributes.subresource {
        "" => owning_app(admission.attributes.old).is_some(),
        subresource => subresource == "scale",
    }
}

fn validate(admission: &mut Admission<'_>, new: &Value) -> PlanResult<()> {
    let call = admission.call;
    let is_scale = admission.attributes.subresource == "scale";
    let scaled_workload = if is_scale {
        // Admission sees only the Scale, which has no owner references.
        let (_, workload) = call.stored()?;
        Some(workload)
    } else {
        None
    };
    let old = scaled_workload.as_ref().unwrap_or(admission.attributes.old);
    let Some(app) = owning_app(old) else {
        return Ok(());
    };

    // Only the server-side applies of the App controller have its name as their field manager.
    let account = call
        .user
        .name
        .strip_prefix("system:serviceaccount:kube-system:");
    if call.field_manager() == CONTROLLER || account == Some(CONTROLLER) {
        return Ok(());
    }

    let namespace = call.namespace();
    let is_deletion = admission.attributes.operation == AdmissionOperation::Delete;
    let changes = |path: &str| !is_scale && !is_deletion && old.pointer(path) != new.pointer(path);
    let digest_path = format!(
        "/metadata/annotations/{}",
        APPLIED_DIGEST.replace('/', "~1")
    );
    let undo_command = format!("`orlop rollout undo app/{app} -n {namespace}`");
    let compose = format!("orlop compose -p {app} -n {namespace}");

    // The refusal and the warning complete the sentence "it belongs to app/NAME, which ...".
    let refusal =
        if is_stopped(old) && new["spec"]["replicas"].as_i64() > old["spec"]["replicas"].as_i64() {
            let service = old["metadata"]["labels"][SERVICE_LABEL]
                .as_str()
                .unwrap_or(meta(old, "name"));
            Some(format!(
                "has stopped it; start it with `{compose} start {service}`"
            ))
        } else if changes(&digest_path)
            || (changes("/metadata/ownerReferences") && owning_app(new).is_none())
        {
            Some(format!(
                "would undo this at once; roll back with {undo_command}, or change the project and \
                 run `orlop deploy`"
            ))
        } else if changes("/spec/paused") && new["spec"]["paused"] == true {
            Some(format!(
                "cannot roll out a paused Deployment; to give up a rollout, run {undo_command}"
            ))
        } else {
            None
        };

    // `rollout restart` changes only the metadata of the template, which the App keeps.
    let spec_path = if old["spec"]["template"].is_object() {
        "/spec/template/spec"
    } else {
        "/spec"
    };
    let warning = if is_deletion && ObjectId::of(old).is_grant() {
        Some(
            "gets it back with its next revision; to prevent that, take it out of the project"
                .to_owned(),
        )
    } else if is_deletion && !ObjectId::of(old).is_job() {
        Some(format!(
            "creates it again; to remove it, take it out of the project and run `orlop deploy`, \
             or remove all with `{compose} down`"
        ))
    } else if [spec_path, "/data", "/metadata/labels"]
        .into_iter()
        .any(changes)
    {
        let text = "can undo this in its next revision; to keep it, change the project and run \
            `orlop deploy`";
        Some(text.to_owned())
    } else {
        None
    };

    let message_if_app_is_active = |text: String| {
        if !has_active_owner(call, old, app) {
            return None;
        }
        Some(format!("it belongs to app/{app}, which {text}"))
    };
    if let Some(why) = refusal.and_then(message_if_app_is_active) {
        return Err(admission.forbidden(old, why));
    }
    if let Some(warning) = warning
        && !call.user.in_group(CONTROLLERS_GROUP)
        && let Some(text) = message_if_app_is_active(warning)
    {
        admission
            .warnings
            .push(format!("{}: {text}", ObjectId::of(old)));
    }
    Ok(())
}

/// Returns whether the App that controls an object exists, and is not being deleted.
fn has_active_owner(call: &RequestContext<'_>, owned: &Value, app: &str) -> bool {
    let stored = object::find(call.state.snapshot, GROUP, APPS, call.namespace(), app);
    let (Some(stored), Some(owner)) = (stored, controller_of(owned)) else {
        return false;
    };
    owner["uid"] == meta(&stored, "uid") && meta(&stored, "deletionTimestamp").is_empty()
}
