//! PodCertificateRequest: request of a node for a certificate of one of its pods.

mod status;

use base64::Engine as _;
use x509_parser::error::X509Error;
use x509_parser::prelude::{FromDer, X509CertificationRequest};
use x509_parser::public_key::PublicKey;

use crate::checks::signer::{check_signer, check_user_annotations, max_expiration_seconds};
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names::new(
        "certificates.k8s.io",
        "PodCertificateRequest",
        "podcertificaterequests",
    ),
    requires_resource_version: true,
    subresources: &[status::SUBRESOURCE],
    validate_create,
    validate_update: |new, old, errors| check_same(new, old, &["spec"], errors),
    generation: Generation::Absent,
    columns,
    selectable_fields: &[
        SelectableField::new("spec.signerName"),
        SelectableField::new("spec.podName"),
        SelectableField::new("spec.nodeName"),
    ],
    ..Kind::NAMESPACED
};

const HOUR: i64 = 3600;
const MAX_UID_BYTES: usize = 128;
const MAX_REQUEST_BYTES: usize = 10 * 1024;
const REQUEST_PATH: &str = "spec.stubPKCS10Request";

fn columns(object: &Value, _: Timestamp) -> Vec<Column> {
    let spec = &object["spec"];
    vec![
        Column::name(object),
        Column::text("PodName", text(&spec["podName"]).into()),
        Column::text(
            "ServiceAccountName",
            text(&spec["serviceAccountName"]).into(),
        ),
        Column::text("NodeName", text(&spec["nodeName"]).into()),
        Column::text("SignerName", text(&spec["signerName"]).into()),
        Column::text("State", status::outcome(object).unwrap_or("Pending").into()),
        Column::wide(
            "UnverifiedUserAnnotations",
            cell::pairs(&spec["unverifiedUserAnnotations"]),
        ),
    ]
}

fn validate_create(object: &Value, errors: &mut ErrorList) {
    let spec = Field::spec(object);
    let signer = spec.get("signerName");
    let annotations = spec.get("unverifiedUserAnnotations");
    check_signer(signer.text(), &signer, errors);
    check_user_annotations(annotations.value, &annotations, errors);
    for (name, uid) in [
        ("podName", "podUID"),
        ("serviceAccountName", "serviceAccountUID"),
        ("nodeName", "nodeUID"),
    ] {
        spec.get(name)
            .or_empty()
            .check(names::dns1123_subdomain, errors);
        if spec.text_of(uid).is_empty() {
            errors.invalid(&spec.field(uid), "", "must not be empty");
        }
        spec.get(uid).max_bytes(MAX_UID_BYTES, errors);
    }
    let max = max_expiration_seconds(signer.text());
    let detail = format!("must be in the range [{HOUR}, {max}]");
    spec.get("maxExpirationSeconds")
        .in_range(HOUR..=max, &detail, errors);
    if let Err(error) = requested_key(spec.value) {
        errors.add(error);
    }
}

/// Verifies the PKCS #10 request, which proves that the node has the private key. Returns the public key.
fn requested_key(spec: &Value) -> Result<Vec<u8>, FieldError> {
    // Error ignored: an empty request is refused.
    let der = base64::prelude::BASE64_STANDARD
        .decode(text(&spec["stubPKCS10Request"]))
        .unwrap_or_default();
    if der.len() > MAX_REQUEST_BYTES {
        return Err(FieldError::too_long(REQUEST_PATH, MAX_REQUEST_BYTES));
    }
    let Ok(([], request)) = X509CertificationRequest::from_der(&der) else {
        return Err(invalid(REQUEST_PATH, "must be a valid PKCS#10 CSR"));
    };
    let key = &request.certification_request_info.subject_pki;
    if let Ok(PublicKey::RSA(rsa)) = key.parsed() {
        let bits = rsa.modulus.iter().skip_while(|byte| **byte == 0).count() * 8;
        if !matches!(bits, 3072 | 4096) {
            let detail = "RSA keys must have modulus size 3072 or 4096";
            return Err(FieldError::invalid(
                REQUEST_PATH,
                format!("{bits}-bit modulus"),
                detail,
            ));
        }
    }
    match request.verify_signature() {
        Ok(()) => Ok(key.subject_public_key.data.to_vec()),
        Err(X509Error::SignatureUnsupportedAlgorithm) => {
            let detail =
                "unknown public key type; supported types are Ed25519, ECDSA (P256, P384), and RSA";
            Err(invalid(REQUEST_PATH, detail))
        }
        Err(_) => Err(invalid(REQUEST_PATH, "invalid signature")),
    }
}

/// Returns an error that does not repeat the value.
fn invalid(path: &str, detail: &str) -> FieldError {
    FieldError::new(ErrorKind::InvalidWithoutValue, path, Value::Null, detail)
}
