//! IdleService: whoever lets a Service scale a Deployment to zero must be allowed to change
//! Deployments. It also warns about an invalid idle time. Kubernetes has no such plugin.

use api::component::idle::{IDLE_AFTER, parse_idle_after};

use super::plugin::prelude::*;
use crate::authz::{self, AuthzAttributes};

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| admission.writes(kinds::SERVICE),
    validate,
    ..Plugin::NO_OP
};

fn validate(admission: &mut Admission<'_>, service: &Value) -> PlanResult<()> {
    let call = admission.call;
    let old = admission.attributes.old;
    let Some(idle_after) = service["metadata"]["annotations"][IDLE_AFTER].as_str() else {
        return Ok(());
    };
    if let Err(error) = parse_idle_after(idle_after) {
        admission
            .warnings
            .push(format!("annotation {IDLE_AFTER} is ignored: {error}"));
    }

    // The permission is needed only to change which Deployment is scaled, or when.
    if old["metadata"]["annotations"][IDLE_AFTER] == idle_after
        && old["spec"]["selector"] == service["spec"]["selector"]
    {
        return Ok(());
    }

    let attributes = AuthzAttributes::new("patch", "apps", "deployments").at(call.namespace(), "");
    if authz::check(&call.state, call.user, &attributes).is_err() {
        let why = format!("annotation {IDLE_AFTER} requires the permission to patch deployments");
        return Err(admission.forbidden(service, why));
    }
    Ok(())
}
