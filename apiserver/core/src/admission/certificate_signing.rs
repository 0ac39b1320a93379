//! CertificateSigning: writing the result of a CertificateSigningRequest needs the permission
//! `sign` on its signer.

use super::plugin::certificates::check_signer_permission;
use super::plugin::prelude::*;

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| {
        admission.updates_subresource(kinds::CERTIFICATE_SIGNING_REQUEST, "status")
    },
    validate,
    ..Plugin::NO_OP
};

fn validate(admission: &mut Admission<'_>, request: &Value) -> PlanResult<()> {
    let new_status = &request["status"];
    let old_status = &admission.attributes.old["status"];
    if new_status["certificate"] == old_status["certificate"]
        && items(&new_status["conditions"]) == items(&old_status["conditions"])
    {
        return Ok(());
    }

    // Patches of the status do not parse the spec, so read the signer from the stored object.
    let (_, stored) = admission.call.stored()?;
    check_signer_permission(admission, &stored, "sign", "sign requests with")
}
