//! CertificateApproval: approving a CertificateSigningRequest needs the permission `approve` on its
//! signer.

use super::plugin::certificates::check_signer_permission;
use super::plugin::prelude::*;

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| {
        admission.updates_subresource(kinds::CERTIFICATE_SIGNING_REQUEST, "approval")
    },
    validate,
    ..Plugin::NO_OP
};

fn validate(admission: &mut Admission<'_>, _: &Value) -> PlanResult<()> {
    check_signer_permission(
        admission,
        admission.attributes.old,
        "approve",
        "approve requests with",
    )
}
