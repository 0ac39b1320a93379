//! Values that a log rejects, traced to the variable, service link, argument or ConfigMap key that provides them.

use api_typed::object::Object as _;
use explain_types::fix::Fix;
use explain_types::{Finding, ObjectId};
use k8s_openapi::api::core::v1::Service;
use nodeagent_core::env::service_env_vars;

use super::config;
use super::subject::{PodContainer, mentions};

/// Parts of lines that reject a value.
const COMPLAINTS: [&str; 12] = [
    "invalid",
    "not a valid",
    "not valid",
    "pars",
    "malformed",
    "unknown",
    "unrecognized",
    "unsupported",
    "illegal",
    "bad ",
    "must be",
    "numberformat",
];
/// Values that are in many lines by chance.
const COMMON_VALUES: [&str; 8] = [
    "error", "fatal", "warn", "warning", "info", "debug", "true", "false",
];
/// Minimum length of a value that is looked for.
const MIN_LENGTH: usize = 3;

/// Returns the origin of the value in the last line that rejects one.
pub fn rejected(container: &PodContainer<'_>, lines: &[String]) -> Option<Finding> {
    let line = lines.iter().rfind(|line| mentions(line, &COMPLAINTS))?;
    service_link(container, line).or_else(|| setting(container, line))
}

fn service_link(container: &PodContainer<'_>, line: &str) -> Option<Finding> {
    let subject = container.subject;
    let cx = subject.cx;
    if !mentions(line, &["tcp://", "udp://"]) {
        return None;
    }
    let is_overridden = |name: &str| {
        container
            .spec
            .env
            .iter()
            .flatten()
            .any(|variable| variable.name == name)
    };
    let services = cx.list_if_allowed::<Service>(subject.pod.namespace());
    let (service, name, value) = services.iter().find_map(|service| {
        let service: &Service = service;
        let (name, value) = service_env_vars(subject.pod, std::iter::once(service))
            .into_iter()
            .find(|(name, value)| {
                value.contains("://") && quotes(line, value) && !is_overridden(name)
            })?;
        Some((service, name, value))
    })?;
    let message = format!(
        "sets the variable {name} to {value} in the pods of its namespace (a service link)"
    );
    let mut finding =
        Finding::broken("ServiceLink", ObjectId::of(service), message).field("metadata.name");
    let template = cx.pod_template(subject.pod);
    // Every pod gets the variables of this Service.
    if service.name() != "kubernetes" && template.is_mutable() {
        let field = template.field("spec.enableServiceLinks");
        let fix = Fix::guess("turn off enableServiceLinks; Services are still found by DNS");
        finding = finding.fix(fix.set(template.object, field, false));
    }
    Some(finding.advice(format!(
        "set {name} in the container, which overrides the service link"
    )))
}

/// Returns the setting with the longest value that the line contains.
fn setting(container: &PodContainer<'_>, line: &str) -> Option<Finding> {
    let spec = container.spec;
    let mut found = Vec::<(usize, Finding)>::new();
    let mut add = |value: &str, origin: String, field: String| {
        if quotes(line, value) {
            let message = format!("gets the value {value}, which its log rejects, from {origin}");
            found.push((
                value.len(),
                container
                    .broken("ValueRejected", &message)
                    .field(container.field(&field)),
            ));
        }
    };
    for (index, variable) in spec.env.iter().flatten().enumerate() {
        let value = variable.value.as_deref().unwrap_or_default();
        add(
            value,
            format!("the variable {}", variable.name),
            format!("env[{index}].value"),
        );
    }
    // Programs begin their errors with their own name.
    for (list, words, skipped) in [("command", &spec.command, 1), ("args", &spec.args, 0)] {
        for (index, word) in words.iter().flatten().enumerate().skip(skipped) {
            for value in [word.as_str()]
                .into_iter()
                .chain(word.split_once('=').map(|(_, value)| value))
            {
                add(value, "an argument".to_owned(), format!("{list}[{index}]"));
            }
        }
    }
    for (id, key, value) in config::variable_values(container) {
        if quotes(line, &value) {
            let message = format!("sets {key} to {value}, which the log rejects");
            found.push((
                value.len(),
                Finding::broken("ValueRejected", id, message).field(format!("data[{key}]")),
            ));
        }
    }
    let (_, finding) = found.into_iter().max_by_key(|(length, _)| *length)?;
    Some(finding.advice("correct that value"))
}

/// Whether a line contains a value as a whole, and not as its first word, which names the program or the level.
fn quotes(line: &str, value: &str) -> bool {
    let is_part = |character: char| character.is_alphanumeric() || "_-/".contains(character);
    value.len() >= MIN_LENGTH
        && !COMMON_VALUES
            .iter()
            .any(|common| common.eq_ignore_ascii_case(value))
        && line.match_indices(value).any(|(start, _)| {
            let before = line.get(..start);
            let after = line.get(start + value.len()..);
            before.is_some_and(|before| !before.is_empty() && !before.ends_with(is_part))
                && after.is_some_and(|after| !after.starts_with(is_part))
        })
}
