//! Valid settings of an Ingress that keep requests from its backends, or change them.

use annotations_core::reading::Reading;
use api_typed::object::Object;
use controller_core::network_rules::path_text;
use explain_types::{Finding, Fix, ObjectId};
use k8s_openapi::api::networking::v1::Ingress;

use super::paths;

/// Names of annotations, and what clients see of them.
const EFFECTS: [(&[&str], &str); 8] = [
    (
        &[
            "whitelist-source-range",
            "allowlist-source-range",
            "allow-source-ranges",
        ],
        "other clients get 403",
    ),
    (
        &["denylist-source-range", "deny-source-ranges"],
        "these clients get 403",
    ),
    (
        &["proxy-body-size", "max-body-size"],
        "limits the size of bodies (status 413)",
    ),
    (
        &["limit-rps", "limit-rpm", "limit-connections", "rate-limit"],
        "requests above the limit are refused",
    ),
    (
        &["auth-url", "auth-secret", "basic-auth-secret"],
        "clients must authenticate",
    ),
    (
        &["auth-tls-secret", "client-ca-secret"],
        "client certificates are checked",
    ),
    (
        &["rewrite-target"],
        "the backend gets this in place of the whole path",
    ),
    (
        &["permanent-redirect", "temporal-redirect", "app-root"],
        "clients are redirected",
    ),
];
/// Maximum number of annotations that are named.
const MAX_LINES: usize = 5;

/// Returns the evidence for the question why an Ingress that works refuses or changes a request.
pub(super) fn evidence(ingress: &Ingress) -> Vec<String> {
    let lines = ingress
        .metadata
        .annotations
        .iter()
        .flatten()
        .filter_map(|(key, value)| {
            let name = key.split_once('/')?.1;
            let (_, effect) = EFFECTS.iter().find(|(names, _)| names.contains(&name))?;
            Some(format!("{key} is {value}: {effect}"))
        });
    lines.take(MAX_LINES).collect()
}

pub(super) fn notices(ingress: &Ingress, reading: &Reading) -> Vec<Finding> {
    let notice = |reason: &str, message: String| {
        Finding::notice(reason, ObjectId::of(ingress), message).field("metadata.annotations")
    };
    let mut findings = Vec::new();
    if reading.settings.maintenance_page.is_some() {
        let message =
            "responds to all requests with status 503: it has the annotation maintenance-page";
        findings.push(notice("Maintenance", message.to_owned()));
    }
    let target = reading
        .settings
        .routing
        .rewrite_target
        .as_deref()
        .unwrap_or_default();
    let groups = target
        .split('$')
        .skip(1)
        .filter_map(|rest| rest.chars().next()?.to_digit(10))
        .max();
    let all = paths(ingress);
    let lacks_group = |text: &&str| text.matches('(').count() < groups.unwrap_or(0) as usize;
    if let Some(path) = all
        .iter()
        .map(|path| path_text(path.spec))
        .find(lacks_group)
    {
        let message = format!(
            "has the rewrite-target {target}, but the path {path} lacks that capture group, so the rest of a path is lost"
        );
        let fix = Fix::guess(format!(
            "add the group to the path of {}, or remove the annotation",
            ingress.name()
        ));
        findings.push(notice("RewriteWithoutGroup", message).fix(fix));
    }
    findings
}
