//! CertificateSubjectRestriction: rejects requests for client certificates with the group
//! `system:masters`.

use api::component::certificate_request::CLIENT_SIGNER;

use super::plugin::certificates::parse_request;
use super::plugin::prelude::*;
use crate::user::MASTERS;

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| admission.creates(kinds::CERTIFICATE_SIGNING_REQUEST),
    validate,
    ..Plugin::NO_OP
};

fn validate(admission: &mut Admission<'_>, request: &Value) -> PlanResult<()> {
    if request["spec"]["signerName"] != CLIENT_SIGNER {
        return Ok(());
    }
    let why = match parse_request(request) {
        Ok(subject) if subject.organizations.iter().all(|group| group != MASTERS) => return Ok(()),
        Ok(_) => format!("use of {CLIENT_SIGNER} signer with {MASTERS} group is not allowed"),
        Err(why) => format!("failed to parse CSR: {why}"),
    };
    Err(admission.forbidden(request, why))
}
