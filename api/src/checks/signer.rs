//! Checks the names of certificate signers, and what pods request from them.

use serde_json::Value;

use super::{ErrorList, FieldPath, annotations};
use crate::field_error::{FieldError, quote};
use crate::json::fields::entries;
use crate::names;

const MAX_DOMAIN_BYTES: usize = 253;
/// Enough for `DOMAIN/NAMESPACE.NAME`.
const MAX_BYTES: usize = 571;
const DAY_SECONDS: i64 = 24 * 60 * 60;

/// Checks a name of the form `example.com/signer-name`.
pub fn check_signer(signer: &str, path: &FieldPath<'_>, errors: &mut ErrorList) {
    if signer.is_empty() {
        return errors.required(path, "");
    }
    let Some((domain, name)) = signer
        .split_once('/')
        .filter(|(_, name)| !name.contains('/'))
    else {
        return errors.invalid(
            path,
            signer,
            "must be a fully qualified domain and path of the form 'example.com/signer-name'",
        );
    };
    errors.reasons(
        path,
        domain,
        first_invalid_label(domain, names::dns1123_label),
    );
    if !domain.contains('.') {
        errors.invalid(
            path,
            domain,
            "should be a domain with at least two segments separated by dots",
        );
    }
    errors.reasons(
        path,
        name,
        first_invalid_label(name, names::dns1123_subdomain),
    );
    for (text, max) in [(domain, MAX_DOMAIN_BYTES), (signer, MAX_BYTES)] {
        if text.len() > max {
            errors.add(FieldError::too_long(path.to_string(), max));
        }
    }
}

fn first_invalid_label(text: &str, rule: fn(&str) -> Vec<String>) -> Vec<String> {
    let Some(label) = text.split('.').find(|label| !rule(label).is_empty()) else {
        return Vec::new();
    };
    rule(label)
        .iter()
        .map(|reason| format!("validating label {}: {reason}", quote(label)))
        .collect()
}

/// Returns the longest lifetime of a pod certificate that can be requested from a signer.
pub fn max_expiration_seconds(signer: &str) -> i64 {
    if names::is_in_domain(signer, "kubernetes.io") {
        DAY_SECONDS
    } else {
        91 * DAY_SECONDS
    }
}

/// Checks the annotations that a pod passes to a signer.
pub fn check_user_annotations(annotations: &Value, path: &FieldPath<'_>, errors: &mut ErrorList) {
    annotations::check(annotations, path, errors);
    for (key, _) in entries(annotations).filter(|(key, _)| !key.contains('/')) {
        errors.invalid(
            path,
            key.to_lowercase(),
            "must be a domain-prefixed key (such as \"acme.io/foo\")",
        );
    }
}
