//! ClusterTrustBundleAttest: writing the ClusterTrustBundle of a signer needs the permission
//! `attest` on that signer.

use super::plugin::certificates::check_signer_permission;
use super::plugin::prelude::*;

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| admission.writes(kinds::CLUSTER_TRUST_BUNDLE),
    validate,
    ..Plugin::NO_OP
};

fn validate(admission: &mut Admission<'_>, bundle: &Value) -> PlanResult<()> {
    let old = admission.attributes.old;
    let has_signer = bundle["spec"]["signerName"]
        .as_str()
        .is_some_and(|signer| !signer.is_empty());
    // The garbage collector must be able to change finalizers and owner references.
    let is_content_unchanged = ["/spec", "/metadata/labels", "/metadata/annotations"]
        .iter()
        .all(|path| bundle.pointer(path) == old.pointer(path));
    if !has_signer || is_content_unchanged {
        return Ok(());
    }
    check_signer_permission(admission, bundle, "attest", "attest for")
}
