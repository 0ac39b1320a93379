//! NextImages: only the App controller and administrators ask a node to pull the images for the
//! successor of a pod. Kubernetes does not have this plugin.
//!
//! The request is an annotation, so policies for the images of pods do not see it.

use api_typed::app::CONTROLLER;
use api_typed::next_images::NEXT_IMAGES;

use super::plugin::prelude::*;
use crate::user::User;

pub const PLUGIN: Plugin = Plugin {
    handles,
    mutate,
    validate,
};

/// Includes subresources, because `status` and `binding` can set annotations too.
fn handles(admission: &Admission<'_>) -> bool {
    admission.call.is(kinds::POD)
}

/// Drops the request from a new pod, which may be a harmless copy of a running pod.
fn mutate(admission: &mut Admission<'_>, pod: &mut Value) -> PlanResult<()> {
    if admission.creates(kinds::POD)
        && let Some(metadata) = pod.get_mut("metadata")
        && let Some(Value::Object(annotations)) = metadata.get_mut("annotations")
    {
        annotations.remove(NEXT_IMAGES);
    }
    Ok(())
}

fn validate(admission: &mut Admission<'_>, new: &Value) -> PlanResult<()> {
    let user = admission.call.user;
    if request(new).is_none()
        || request(new) == request(admission.attributes.old)
        || user.name == User::service_account("kube-system", CONTROLLER).name
        || user.is_administrator()
    {
        return Ok(());
    }
    let why = format!("only the App controller sets the annotation {NEXT_IMAGES}; leave it out");
    Err(admission.forbidden(new, why))
}

fn request(object: &Value) -> Option<&str> {
    object["metadata"]["annotations"][NEXT_IMAGES].as_str()
}
