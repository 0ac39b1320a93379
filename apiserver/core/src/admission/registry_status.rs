//! RegistryStatus: only the registry and administrators write the status of Images and Builds.
//! Kubernetes does not have this plugin.
//!
//! RBAC is not enough, since roles with wildcards are common. Whoever writes the status of an Image
//! could link any blob of the namespace into it, and so read repositories for which they have no
//! permission.

use super::plugin::prelude::*;
use crate::cluster_state::orlop_registry::{BUILDS, GROUP, IMAGES};
use crate::user::REGISTRY;

pub const PLUGIN: Plugin = Plugin {
    handles,
    validate,
    ..Plugin::NO_OP
};

fn handles(admission: &Admission<'_>) -> bool {
    admission.attributes.subresource == "status"
        && [IMAGES, BUILDS]
            .iter()
            .any(|plural| admission.call.resource.is(GROUP, plural))
}

fn validate(admission: &mut Admission<'_>, new: &Value) -> PlanResult<()> {
    let user = admission.call.user;
    if user.name == REGISTRY || user.is_administrator() {
        return Ok(());
    }
    Err(admission.forbidden(
        new,
        "only the registry writes the status; use `orlop image` or `orlop build`",
    ))
}
