//! ClusterTrustBundle: trusted root certificates.

use crate::kind::prelude::*;
use crate::validation::signer::check_signer;

pub const KIND: Kind = Kind {
    names: Names {
        group: "certificates.k8s.io",
        version: "v1",
        kind: "ClusterTrustBundle",
        plural: "clustertrustbundles",
        short: &[],
        categories: &[],
    },
    requires_resource_version: true,
    no_controller: true,
    check_name: names::path_segment,
    validate,
    validate_update: |new, old, errors| {
        check_same(new, old, &["spec", "signerName"], errors);
    },
    generation: Generation::Absent,
    columns: COLUMNS,
    selectable_fields: &[SelectableField::new("spec.signerName")],
    ..Kind::CLUSTER
};

const COLUMNS: Columns = Columns { definitions: &[NAME, Column::text("SignerName")], cells };

fn cells(object: &Value, _: Timestamp) -> Vec<Value> {
    vec![cell::name(object), cell::or_none(cell::str(&object["spec"]["signerName"]))]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let root = FieldPath::root("spec");
    let signer = text(&object["spec"]["signerName"]);
    let name = text(&object["metadata"]["name"]);
    let prefix = signer.replace('/', ":");
    match signer {
        "" if name.contains(':') => {
            let detail = "ClusterTrustBundle without signer name must not have \":\" in its name";
            errors.invalid(&FieldPath::root("metadata.name"), name, detail);
        }
        "" => {}
        _ if !name.starts_with(&format!("{prefix}:")) => {
            let detail =
                format!("ClusterTrustBundle for signerName {signer} must be named with prefix {prefix}:");
            errors.invalid(&FieldPath::root("metadata.name"), name, detail);
        }
        _ => check_signer(signer, &root.field("signerName"), errors),
    }
    let field_path = root.field("trustBundle");
    match text(&object["spec"]["trustBundle"]) {
        "" => errors.required(&field_path, "ClusterTrustBundle must have non-empty trustBundle"),
        bundle if !bundle.contains("-----BEGIN CERTIFICATE-----") => {
            errors.invalid(&field_path, "<value omitted>", "at least one trust anchor must be provided");
        }
        _ => {}
    }
}
