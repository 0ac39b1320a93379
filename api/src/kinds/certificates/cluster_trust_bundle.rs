//! ClusterTrustBundle: trusted root certificates.

use std::collections::BTreeMap;

use crate::checks::signer::check_signer;
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names::new(
        "certificates.k8s.io",
        "ClusterTrustBundle",
        "clustertrustbundles",
    ),
    requires_resource_version: true,
    check_name: names::path_segment,
    validate,
    validate_create: check_trust_bundle,
    validate_update: |new, old, errors| {
        check_same(new, old, &["spec", "signerName"], errors);
        if new["spec"]["trustBundle"] != old["spec"]["trustBundle"] {
            check_trust_bundle(new, errors);
        }
    },
    generation: Generation::Absent,
    columns,
    selectable_fields: &[SelectableField::new("spec.signerName")],
    ..Kind::CLUSTER
};

const MAX_BUNDLE_BYTES: usize = 1 << 20;

fn columns(object: &Value, _: Timestamp) -> Vec<Column> {
    vec![
        Column::name(object),
        Column::text(
            "SignerName",
            cell::or_none(text(&object["spec"]["signerName"])),
        ),
    ]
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
            let detail = format!(
                "ClusterTrustBundle for signerName {signer} must be named with prefix {prefix}:"
            );
            errors.invalid(&FieldPath::root("metadata.name"), name, detail);
        }
        _ => check_signer(signer, &root.field("signerName"), errors),
    }
}

/// Checks that the bundle consists of distinct CA certificates.
fn check_trust_bundle(object: &Value, errors: &mut ErrorList) {
    const PATH: &str = "spec.trustBundle";
    let bundle = text(&object["spec"]["trustBundle"]);
    if bundle.len() > MAX_BUNDLE_BYTES {
        return errors.add(FieldError::too_long(PATH, MAX_BUNDLE_BYTES));
    }
    let mut invalid =
        |detail: String| errors.add(FieldError::invalid(PATH, "<value omitted>", detail));
    let blocks = match pem::parse_many(bundle) {
        Ok(blocks) if blocks.is_empty() => {
            return invalid("at least one trust anchor must be provided".into());
        }
        Ok(blocks) => blocks,
        Err(error) => return invalid(format!("is not in PEM format: {error}")),
    };
    let mut indices: BTreeMap<&[u8], Vec<String>> = BTreeMap::new();
    for (index, block) in blocks.iter().enumerate() {
        match anchor_problem(block) {
            Some(problem) => invalid(format!("entry {index} {problem}")),
            None => indices
                .entry(block.contents())
                .or_default()
                .push(index.to_string()),
        }
    }
    for same in indices.values().filter(|same| same.len() > 1) {
        invalid(format!(
            "duplicate trust anchor (indices [{}])",
            same.join(" ")
        ));
    }
}

fn anchor_problem(block: &pem::Pem) -> Option<String> {
    if block.tag() != "CERTIFICATE" {
        return Some(format!("has bad block type: {}", block.tag()));
    }
    if block.headers().iter().next().is_some() {
        return Some("has PEM block headers".into());
    }
    match x509_parser::parse_x509_certificate(block.contents()) {
        Ok(([], certificate)) => {
            (!certificate.is_ca()).then(|| "does not have the CA bit set".into())
        }
        _ => Some("does not parse as X.509".into()),
    }
}
