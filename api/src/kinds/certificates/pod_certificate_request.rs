//! PodCertificateRequest: request of a node for a certificate of one of its pods.

use crate::kind::prelude::*;
use crate::validation::signer::check_signer;

pub const KIND: Kind = Kind {
    names: Names {
        group: "certificates.k8s.io",
        version: "v1",
        kind: "PodCertificateRequest",
        plural: "podcertificaterequests",
        short: &[],
        categories: &[],
    },
    requires_resource_version: true,
    subresources: &[STATUS],
    no_controller: true,
    validate,
    validate_update: |new, old, errors| {
        check_same(new, old, &["spec"], errors);
    },
    generation: Generation::Absent,
    selectable_fields: &[
        SelectableField::new("spec.signerName"),
        SelectableField::new("spec.podName"),
        SelectableField::new("spec.nodeName"),
    ],
    ..Kind::NAMESPACED
};

fn validate(object: &Value, errors: &mut ErrorList) {
    let root = FieldPath::root("spec");
    let spec = &object["spec"];
    for field in ["podName", "podUID", "serviceAccountName", "serviceAccountUID", "nodeName", "nodeUID"] {
        if text(&spec[field]).is_empty() {
            errors.required(&root.field(field), "");
        }
    }
    check_signer(text(&spec["signerName"]), &root.field("signerName"), errors);
}
