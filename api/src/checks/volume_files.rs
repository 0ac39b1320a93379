//! Checks volumes whose files come from the API: ConfigMaps, Secrets, the downward API, and projections.

use std::collections::BTreeSet;

use serde_json::Value;

use super::signer::{check_signer, check_user_annotations, max_expiration_seconds};
use super::{ErrorList, Field, environment, labels};
use crate::field_error::quote;
use crate::json::fields::{entries, items, text};
use crate::names;

/// Pod fields that a file can contain.
const FIELDS: &[&str] = &[
    "metadata.name",
    "metadata.namespace",
    "metadata.labels",
    "metadata.annotations",
    "metadata.uid",
];
/// Fields of a `podCertificate` that name a file, and its content.
const CERTIFICATE_FILES: [(&str, &str); 3] = [
    ("certificateChainPath", "chain"),
    ("keyPath", "key"),
    ("credentialBundlePath", "credential bundle"),
];

/// Checks the files of a ConfigMap or Secret.
pub fn check_keys(source: Field<'_, '_>, errors: &mut ErrorList) {
    check_permissions(source, errors);
    for item in source.get("items").items() {
        item.get("key").require(errors);
        check_file(item, errors);
    }
}

/// Checks the files of the downward API.
pub fn check_downward_api(source: Field<'_, '_>, errors: &mut ErrorList) {
    check_permissions(source, errors);
    for item in source.get("items").items().map(|item| item.at(&source)) {
        check_file(item, errors);
        match (item.find("fieldRef"), item.find("resourceFieldRef")) {
            (Some(field), None) => environment::check_field_ref(field, FIELDS, errors),
            (None, Some(resource)) => {
                resource.get("containerName").require(errors);
                environment::check_resource_ref(resource, errors);
            }
            (None, None) => {
                errors.required(&item, "one of fieldRef and resourceFieldRef is required")
            }
            _ => errors.invalid(
                &item,
                "resource",
                "fieldRef and resourceFieldRef can not be specified simultaneously",
            ),
        }
    }
}

/// Checks a projected volume.
pub fn check_projected(projected: Field<'_, '_>, errors: &mut ErrorList) {
    check_permissions(projected, errors);
    let mut paths = BTreeSet::new();
    for source in projected.get("sources").items() {
        for (kind, value) in entries(source.value) {
            let projection = source.get(kind);
            match kind {
                "configMap" | "secret" => {
                    projection.get("name").require(errors);
                    check_keys(projection, errors);
                }
                "downwardAPI" => check_downward_api(projection, errors),
                "clusterTrustBundle" => check_trust_bundle(projection, errors),
                "podCertificate" => check_certificate(projection, errors),
                "serviceAccountToken" => {
                    let seconds = projection.get("expirationSeconds");
                    seconds.in_range(
                        600..=i64::MAX,
                        "may not specify a duration less than 10 minutes",
                        errors,
                    );
                    seconds.in_range(
                        i64::MIN..=1 << 32,
                        "may not specify a duration larger than 2^32 seconds",
                        errors,
                    );
                    check_file(projection.at(&projected), errors);
                    // A token with the path of another file only causes a warning.
                    continue;
                }
                _ => {}
            }
            let duplicates: Vec<_> = files(value)
                .map(|(path, _)| path)
                .filter(|path| !paths.insert(*path))
                .collect();
            if let Some(path) = duplicates.first() {
                let shown = if matches!(kind, "configMap" | "secret") {
                    projection.text_of("name")
                } else {
                    path
                };
                errors.invalid(&projected, shown, "conflicting duplicate paths");
            }
        }
        if entries(source.value).count() > 1 {
            errors.forbidden(
                &source,
                "may not specify more than 1 volume type per source",
            );
        }
    }
}

/// Returns the paths of the files of a source. The paths of a `podCertificate` come with their
/// content.
pub fn files(source: &Value) -> impl Iterator<Item = (&str, Option<&'static str>)> {
    let plain = items(&source["items"])
        .iter()
        .chain([source])
        .map(|item| (text(&item["path"]), None));
    let certificates =
        CERTIFICATE_FILES.map(|(field, content)| (text(&source[field]), Some(content)));
    plain
        .chain(certificates)
        .filter(|(path, _)| !path.is_empty())
}

/// Describes a source for messages, such as `ConfigMap "settings"`.
pub fn describe(kind: &str, source: &Value) -> String {
    let (first, rest) = kind.split_at_checked(1).unwrap_or_default();
    let name = ["name", "secretName", "signerName"]
        .iter()
        .find_map(|field| source[field].as_str());
    let suffix = match name {
        Some(name) if kind != "podCertificate" => format!(" {}", quote(name)),
        _ => String::new(),
    };
    format!("{}{rest}{suffix}", first.to_uppercase())
}

fn check_trust_bundle(bundle: Field<'_, '_>, errors: &mut ErrorList) {
    let selector = bundle.get("labelSelector");
    match (bundle.find("name"), bundle.find("signerName")) {
        (Some(_), Some(_)) => bundle.invalid("only one of name and signerName may be used", errors),
        (None, None) => errors.required(&bundle, "either name or signerName must be specified"),
        (Some(name), None) => {
            // The name can begin with a signer name, which ends with a colon.
            let parts = name
                .text()
                .rsplit_once(':')
                .filter(|(signer, _)| !signer.is_empty() && !signer.contains('/'));
            for reason in names::dns1123_subdomain(parts.map_or(name.text(), |(_, rest)| rest)) {
                name.invalid(
                    format!("not a valid clustertrustbundlename: {reason}"),
                    errors,
                );
            }
            if !selector.value.is_null() {
                selector.invalid("labelSelector must be unset if name is specified", errors);
            }
        }
        (None, Some(signer)) => {
            check_signer(signer.text(), &signer, errors);
            labels::check_selector(selector.value, &selector, errors);
        }
    }
    check_file(bundle, errors);
}

fn check_certificate(certificate: Field<'_, '_>, errors: &mut ErrorList) {
    let signer = certificate.get("signerName");
    let annotations = certificate.get("userAnnotations");
    check_signer(signer.text(), &signer, errors);
    check_user_annotations(annotations.value, &annotations, errors);
    check_permissions(certificate, errors);
    let key_types = [
        "RSA3072",
        "RSA4096",
        "ECDSAP256",
        "ECDSAP384",
        "ECDSAP521",
        "ED25519",
    ];
    certificate
        .get("keyType")
        .or_empty()
        .one_of(&key_types, errors);
    let seconds = certificate.get("maxExpirationSeconds");
    let max = max_expiration_seconds(signer.text());
    seconds.in_range(
        3600..=i64::MAX,
        "if provided, maxExpirationSeconds must be >= 3600",
        errors,
    );
    seconds.in_range(
        i64::MIN..=max,
        &format!("if provided, maxExpirationSeconds must be <= {max}"),
        errors,
    );
    CERTIFICATE_FILES
        .iter()
        .for_each(|(field, _)| certificate.get(field).check(file_path, errors));
    if files(certificate.value).next().is_none() {
        errors.required(
            &certificate,
            "specify at least one of credentialBundlePath, keyPath, and certificateChainPath",
        );
    }
}

fn check_file(file: Field<'_, '_>, errors: &mut ErrorList) {
    file.get("path").check_required(file_path, errors);
    check_permissions(file, errors);
}

/// Validates the path of a file in a volume. The agent uses names that begin with `..` for atomic updates.
fn file_path(path: &str) -> Vec<String> {
    let mut reasons = names::relative_path(path);
    if path.starts_with("..") && !path.starts_with("../") {
        reasons.push("must not start with '..'".to_owned());
    }
    reasons
}

/// Checks the mode and owner of a file, or their defaults in a volume.
fn check_permissions(parent: Field<'_, '_>, errors: &mut ErrorList) {
    for (mode, user) in [("mode", "user"), ("defaultMode", "defaultUser")] {
        parent.get(mode).in_range(
            0..=0o777,
            "must be a number between 0 and 0777 (octal), both inclusive",
            errors,
        );
        parent.get(user).check_id(errors);
    }
}
