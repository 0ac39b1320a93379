//! AppStatus: only the App controller and administrators write the status of Apps. Kubernetes does
//! not have this plugin.
//!
//! RBAC is not enough, since roles with wildcards are common. The status has the digests of the
//! kept revisions and the objects to prune, so whoever writes it could make the controller write or
//! delete any object of the namespace.

use api_typed::app::CONTROLLER;

use super::plugin::prelude::*;
use crate::cluster_state::orlop_registry::{APPS, GROUP};
use crate::user::User;

pub const PLUGIN: Plugin = Plugin {
    handles,
    validate,
    ..Plugin::NO_OP
};

fn handles(admission: &Admission<'_>) -> bool {
    admission.attributes.subresource == "status" && admission.call.resource.is(GROUP, APPS)
}

fn validate(admission: &mut Admission<'_>, new: &Value) -> PlanResult<()> {
    let user = admission.call.user;
    if user.name == User::service_account("kube-system", CONTROLLER).name || user.is_administrator()
    {
        return Ok(());
    }
    Err(admission.forbidden(
        new,
        "only the App controller writes the status; use `orlop rollout undo`",
    ))
}
