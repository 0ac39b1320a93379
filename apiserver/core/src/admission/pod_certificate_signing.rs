//! Checks of a PodCertificateRequest's status that need the user or the time. Kubernetes has them
//! in the strategy of the kind, so they are reported as validation errors.

use api::field_error::FieldError;
use api::status::Status;
use jiff::SignedDuration;

use super::plugin::certificates::check_signer_permission;
use super::plugin::prelude::*;

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| admission.updates_subresource(kinds::POD_CERTIFICATE_REQUEST, "status"),
    validate,
    ..Plugin::NO_OP
};

const MAX_CLOCK_SKEW: SignedDuration = SignedDuration::from_mins(5);

fn validate(admission: &mut Admission<'_>, request: &Value) -> PlanResult<()> {
    let call = admission.call;
    let old = admission.attributes.old;
    if request["status"] == old["status"] {
        return Ok(());
    }

    let start = request["status"]["notBefore"].as_str().unwrap_or_default();
    let error = if api::time::parse(start)
        .is_ok_and(|start| start.duration_since(call.now).abs() >= MAX_CLOCK_SKEW)
    {
        FieldError::invalid(
            "status.notBefore",
            start,
            "must be set to within 5 minutes of kube-apiserver's current time",
        )
    } else if check_signer_permission(admission, old, "sign", "sign for").is_err() {
        let user = &call.user.name;
        let signer = &old["spec"]["signerName"];
        FieldError::forbidden(
            "spec.signerName",
            format!("User {user:?} is not permitted to \"sign\" for signer {signer}"),
        )
    } else {
        return Ok(());
    };

    let status = Status::invalid(
        &call.resource.group,
        &call.resource.kind,
        call.name(),
        &[error],
    );
    Err(ApiError::from(status).into())
}
