//! Checks volume sources that refer to external storage.

use std::sync::LazyLock;

use regex::Regex;

use super::{ErrorList, Field};
use crate::json::fields::entries;
use crate::names;

const MAX_DRIVER_BYTES: usize = 63;
const INVALID_LUN: &str = "must be between 0 and 255, inclusive";

pub fn check_csi_driver_name(name: Field<'_, '_>, errors: &mut ErrorList) {
    name.max_bytes(MAX_DRIVER_BYTES, errors);
    name.check_required(
        |name| names::dns1123_subdomain(&name.to_lowercase()),
        errors,
    );
}

pub fn check_csi(source: Field<'_, '_>, errors: &mut ErrorList) {
    check_csi_driver_name(source.get("driver"), errors);
    if let Some(secret) = source.find("nodePublishSecretRef") {
        secret.get("name").require(errors);
        secret
            .at(&source)
            .get("name")
            .check(names::dns1123_subdomain, errors);
    }
}

pub fn check_partition(source: Field<'_, '_>, errors: &mut ErrorList) {
    source
        .get("partition")
        .in_range(0..=255, "must be between 1 and 255, inclusive", errors);
}

pub fn check_secret_ref(source: Field<'_, '_>, errors: &mut ErrorList) {
    if let Some(secret) = source.find("secretRef") {
        secret.get("name").require(errors);
    }
}

pub fn check_nfs(source: Field<'_, '_>, errors: &mut ErrorList) {
    if !source.text_of("path").starts_with('/') {
        source
            .get("path")
            .invalid("must be an absolute path", errors);
    }
}

pub fn check_iscsi(source: Field<'_, '_>, errors: &mut ErrorList) {
    source.get("iqn").check_required(iscsi_name, errors);
    source.get("lun").in_range(0..=255, INVALID_LUN, errors);
    if (source.value["chapAuthDiscovery"] == true || source.value["chapAuthSession"] == true)
        && !source.has("secretRef")
    {
        errors.required(&source.field("secretRef"), "");
    }
    source
        .get("initiatorName")
        .at(&source.field("initiatorname"))
        .check(iscsi_name, errors);
}

/// Validates the name of an iSCSI node (RFC 7143, section 4.2.7).
fn iscsi_name(name: &str) -> Vec<String> {
    const FORMATS: &str = r"^(iqn\.[0-9]{4}-[0-9]{2}\.[[:alnum:].-]+:[^,;*&$|[:space:]]+|eui.[[:alnum:]]{16}|naa.[[:alnum:]]{32})$";
    static PATTERN: LazyLock<Option<Regex>> = LazyLock::new(|| Regex::new(FORMATS).ok());
    match name.get(..3) {
        _ if PATTERN
            .as_ref()
            .is_some_and(|pattern| pattern.is_match(name)) =>
        {
            Vec::new()
        }
        Some("iqn" | "eui" | "naa") => vec!["must be valid format".to_owned()],
        _ => vec!["must be valid format starting with iqn, eui, or naa".to_owned()],
    }
}

pub fn check_fibre_channel(source: Field<'_, '_>, errors: &mut ErrorList) {
    let targets = source.get("targetWWNs");
    match (source.has("targetWWNs"), source.has("wwids")) {
        (false, false) => {
            return errors.required(
                &targets,
                "must specify either targetWWNs or wwids, but not both",
            );
        }
        (false, true) => return,
        (true, true) => targets.invalid(
            "targetWWNs and wwids can not be specified simultaneously",
            errors,
        ),
        (true, false) => {}
    }
    match source.find("lun") {
        Some(lun) => lun.in_range(0..=255, INVALID_LUN, errors),
        None => errors.required(
            &source.field("lun"),
            "lun is required if targetWWNs is specified",
        ),
    }
}

pub fn check_flocker(source: Field<'_, '_>, errors: &mut ErrorList) {
    match (source.has("datasetName"), source.has("datasetUUID")) {
        (false, false) => {
            errors.required(&source, "one of datasetName and datasetUUID is required")
        }
        (true, true) => errors.invalid(
            &source,
            "resource",
            "datasetName and datasetUUID can not be specified simultaneously",
        ),
        _ => {}
    }
    if source.text_of("datasetName").contains('/') {
        source
            .get("datasetName")
            .invalid("must not contain '/'", errors);
    }
}

pub fn check_quobyte(source: Field<'_, '_>, errors: &mut ErrorList) {
    const PAIRS: &str = "must be a host:port pair or multiple pairs separated by commas";
    let is_host = |host: &str| {
        !host.contains([':', '[', ']']) || (host.starts_with('[') && host.ends_with(']'))
    };
    let registry = source.get("registry");
    if registry.text().is_empty() {
        errors.required(&registry, PAIRS);
    } else if source.text_of("tenant").len() > 64 {
        errors.required(
            &source.field("tenant"),
            "must be a UUID and may not exceed a length of 64 characters",
        );
    } else if !registry
        .text()
        .split(',')
        .all(|pair| pair.rsplit_once(':').is_some_and(|(host, _)| is_host(host)))
    {
        registry.invalid(PAIRS, errors);
    }
}

pub fn check_flex(source: Field<'_, '_>, errors: &mut ErrorList) {
    for (key, _) in entries(&source.value["options"]) {
        if ["kubernetes.io", "k8s.io"]
            .iter()
            .any(|domain| names::is_in_domain(&key.to_lowercase(), domain))
        {
            errors.invalid(
                &source.field("options").entry(key),
                key,
                "kubernetes.io and k8s.io namespaces are reserved",
            );
        }
    }
}

pub fn check_azure_disk(source: Field<'_, '_>, errors: &mut ErrorList) {
    const MANAGED: &str = "/subscriptions/{sub-id}/resourcegroups/{group-name}/providers/microsoft.compute/disks/{disk-id}";
    const BLOB: &str =
        "https://{account-name}.blob.core.windows.net/{container-name}/{disk-name}.vhd";
    source
        .get("cachingMode")
        .one_of(&["None", "ReadOnly", "ReadWrite"], errors);
    source
        .get("kind")
        .one_of(&["Dedicated", "Managed", "Shared"], errors);
    let (prefix, form) = if source.text_of("kind") == "Managed" {
        ("/subscriptions/", MANAGED)
    } else {
        ("https://", BLOB)
    };
    if !source.text_of("diskURI").starts_with(prefix) {
        source.get("diskURI").one_of(&[form], errors);
    }
}

pub fn check_storage_os(source: Field<'_, '_>, errors: &mut ErrorList) {
    source.get("volumeName").check(names::dns1123_label, errors);
    source
        .get("volumeNamespace")
        .check(names::dns1123_label, errors);
    check_secret_ref(source, errors);
}
