//! CertificateSubjectRestriction: rejects requests for client certificates with the group `system:masters`.

use super::plugin::certificates::Subject;
use super::plugin::prelude::*;
use crate::user::MASTERS;

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| admission.creates(kinds::CERTIFICATE_SIGNING_REQUEST),
    validate,
    ..Plugin::NO_OP
};

const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";

fn validate(admission: &mut Admission<'_>, request: &Value) -> PlanResult<()> {
    if request["spec"]["signerName"] != CLIENT_SIGNER {
        return Ok(());
    }
    let why = match Subject::of(request) {
        Ok(subject) if subject.organizations.iter().all(|group| group != MASTERS) => return Ok(()),
        Ok(_) => format!("use of {CLIENT_SIGNER} signer with {MASTERS} group is not allowed"),
        Err(why) => format!("failed to parse CSR: {why}"),
    };
    Err(admission.forbidden(request, why))
}
