//! Checks the environment variables of containers, and references to the downward API.

use super::volumes::Volumes;
use super::{ErrorList, Field};
use crate::field_error::FieldError;
use crate::names;

/// Pod fields that an environment variable can use.
const ENV_FIELDS: &[&str] = &[
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];
/// Other pod fields that the downward API knows.
const OTHER_FIELDS: &[&str] = &[
    "metadata.annotations",
    "metadata.labels",
    "spec.restartPolicy",
    "spec.schedulerName",
    "status.phase",
];
const RESOURCES: &[&str] = &[
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
];
const BYTE_DIVISORS: &[&str] = &[
    "1", "1k", "1M", "1G", "1T", "1P", "1E", "1Ki", "1Mi", "1Gi", "1Ti", "1Pi", "1Ei",
];
const SEVERAL_SOURCES: &str = "may not have more than one field specified at a time";

/// Checks `env` and `envFrom`.
pub fn check(container: Field<'_, '_>, volumes: &Volumes<'_>, errors: &mut ErrorList) {
    const NO_SOURCE: &str = "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, `secretKeyRef` or `fileKeyRef`";
    for variable in container.get("env").items() {
        variable
            .get("name")
            .check_required(names::env_var_name, errors);
        let Some(source) = variable.find("valueFrom") else {
            continue;
        };
        check_source(source, volumes, errors);
        match source.value.as_object().map_or(0, serde_json::Map::len) {
            0 => errors.invalid(&source, "", NO_SOURCE),
            _ if variable.has("value") => errors.invalid(
                &source,
                "",
                "may not be specified when `value` is not empty",
            ),
            1 => {}
            _ => errors.invalid(&source, "", SEVERAL_SOURCES),
        }
    }
    let sources = container.get("envFrom");
    for source in sources.items() {
        source.get("prefix").check(names::env_var_name, errors);
        for reference in ["configMapRef", "secretRef"]
            .iter()
            .filter_map(|name| source.find(name))
        {
            reference
                .get("name")
                .check_required(subdomain_prefix, errors);
        }
        match (source.has("configMapRef"), source.has("secretRef")) {
            (false, false) => errors.invalid(
                &sources,
                "",
                "must specify one of: `configMapRef` or `secretRef`",
            ),
            (true, true) => errors.invalid(&sources, "", SEVERAL_SOURCES),
            _ => {}
        }
    }
}

/// Validates a DNS subdomain that can end with a dash.
fn subdomain_prefix(name: &str) -> Vec<String> {
    match name.strip_suffix('-').filter(|rest| !rest.is_empty()) {
        Some(rest) => names::dns1123_subdomain(&format!("{rest}a")),
        None => names::dns1123_subdomain(name),
    }
}

fn check_source(source: Field<'_, '_>, volumes: &Volumes<'_>, errors: &mut ErrorList) {
    if let Some(reference) = source.find("fieldRef") {
        check_field_ref(reference, ENV_FIELDS, errors);
    }
    if let Some(reference) = source.find("resourceFieldRef") {
        check_resource_ref(reference, errors);
    }
    for reference in ["configMapKeyRef", "secretKeyRef"]
        .iter()
        .filter_map(|name| source.find(name))
    {
        reference
            .get("name")
            .or_empty()
            .check(names::dns1123_subdomain, errors);
        reference
            .get("key")
            .check_required(names::config_map_key, errors);
    }
    if let Some(reference) = source.find("fileKeyRef") {
        let name = reference.get("volumeName");
        reference
            .get("key")
            .check_required(names::env_var_name, errors);
        name.check_required(names::dns1123_label, errors);
        reference
            .get("path")
            .check_required(names::path_without_backsteps, errors);
        match volumes.get(name.text()) {
            None => name.not_found("", errors),
            Some(volume) if volume["emptyDir"].is_null() => {
                name.invalid("referenced volume must be of type emptyDir", errors)
            }
            Some(_) => {}
        }
    }
}

/// Checks a `fieldRef`. Single labels and annotations are always accepted.
pub fn check_field_ref(reference: Field<'_, '_>, accepted: &[&str], errors: &mut ErrorList) {
    let field = reference.get("fieldPath");
    if !field.require(errors) {
        return;
    }
    let name = if field.text() == "spec.host" {
        "spec.nodeName"
    } else {
        field.text()
    };
    let version = reference.text_of("apiVersion");
    let problem = match name
        .strip_suffix("']")
        .and_then(|rest| rest.split_once("['"))
    {
        _ if version != "v1" => format!("unsupported pod version: {version}"),
        Some((map @ ("metadata.labels" | "metadata.annotations"), key)) => {
            let key = if map == "metadata.labels" {
                key.to_owned()
            } else {
                key.to_lowercase()
            };
            return errors.reasons(&reference, &key, names::qualified_name(&key));
        }
        Some(_) => format!("field label does not support subscript: {name}"),
        None if accepted.contains(&name) => return,
        None if ENV_FIELDS.contains(&name) || OTHER_FIELDS.contains(&name) => {
            return errors.add(FieldError::not_supported(field.to_string(), name, accepted));
        }
        None => format!("field label not supported: {name}"),
    };
    field.invalid(format!("error converting fieldPath: {problem}"), errors);
}

/// Checks a `resourceFieldRef`.
pub fn check_resource_ref(reference: Field<'_, '_>, errors: &mut ErrorList) {
    let resource = reference.get("resource");
    let divisor = reference.get("divisor");
    let (name, divisors, separator): (_, &[&str], _) = match resource.text().split_once('.') {
        Some(("limits" | "requests", "cpu")) => ("cpu", &["1m", "1"], " and "),
        Some(("limits" | "requests", "memory")) => ("memory", BYTE_DIVISORS, ", "),
        Some(("limits" | "requests", "ephemeral-storage")) => {
            ("local ephemeral storage", BYTE_DIVISORS, ", ")
        }
        Some(("limits" | "requests", name)) if name.starts_with("hugepages-") => {
            ("hugepages", BYTE_DIVISORS, ", ")
        }
        _ => return resource.require_one_of(RESOURCES, errors),
    };
    if !matches!(divisor.text(), "" | "0") && !divisors.contains(&divisor.text()) {
        let divisors = divisors.join(separator);
        errors.invalid(
            &divisor,
            resource.text(),
            format!("only divisor's values {divisors} are supported with the {name} resource"),
        );
    }
}
