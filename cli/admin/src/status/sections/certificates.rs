//! Section about certificates: of the CA, the user, servers and nodes, and of Ingresses and Gateways.

use std::collections::BTreeSet;

use acme_core::source::CONDITION;
use api::json::fields::items;
use api::time::human_duration;
use api_admin::certificates::validity;
use api_admin::keys::KeyringStatus;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::Secret;
use serde_json::Value;

use crate::status::fields::{self, condition_text, text_at};
use crate::status::observation::{Cause, GATEWAYS, INGRESSES, Observation, Reading, TLS_SECRETS};
use crate::status::report::{Finding, Health, Section};

/// Remaining lifetimes below which a certificate is a warning and a problem.
type Limits = [SignedDuration; 2];

/// Limits for long-lived certificates. For others, they are a quarter and a tenth of the lifetime.
const EXPIRY: Limits = [SignedDuration::from_hours(90 * 24), SignedDuration::from_hours(14 * 24)];
/// Node certificates are valid for 30 days, and are renewed at least 10 days before they expire.
const NODE_EXPIRY: Limits = [SignedDuration::from_hours(9 * 24), SignedDuration::from_hours(2 * 24)];
/// Time in which an issuer is expected to deliver a certificate.
const ISSUE_TIME: SignedDuration = SignedDuration::from_mins(5);

/// Checks that no certificate expires soon or cannot be issued.
pub fn check(observation: &Observation) -> Reading<Section> {
    let mut section = Section::default();
    let mut parts = Vec::new();
    let own = observation.own_certificate.clone().map(Ok);
    let ca = (!observation.is_other_distribution()).then(|| observation.server.ca_bundle.clone());
    for (name, title, pem) in [("ca", "CA", ca), ("client", "your certificate", own)] {
        let (text, finding) = match pem {
            Some(Ok(pem)) => check_pem(observation, pem.as_bytes()),
            Some(Err(failure)) => ("unknown".to_owned(), Some(failure.into())),
            None => continue,
        };
        parts.push(format!("{title} {text}"));
        section.findings.extend(finding.map(|it| it.named("Certificate", name)));
    }
    match &observation.server.keys {
        Ok(keys) => check_keyring(observation, keys, &mut section),
        Err(_) if observation.is_other_distribution() => {}
        Err(failure) => section.findings.push(failure.clone().into()),
    }
    for (kind, source) in [("Ingress", INGRESSES), ("Gateway", GATEWAYS)] {
        match observation.objects(source) {
            Ok(objects) => section.findings.extend(objects.values().filter_map(|object| {
                let finding = check_tls(observation, object).unwrap_or_else(|failure| Some(failure.into()));
                finding.map(|it| it.about(kind, object))
            })),
            // Gateway API need not be installed.
            Err(failure) if failure.cause == Cause::NotFound => {}
            Err(failure) => section.findings.push(failure.into()),
        }
    }
    let is_other = |finding: &&Finding| finding.kind != "Certificate";
    match section.findings.iter().filter(is_other).map(|finding| finding.health).max() {
        Some(Health::Problem) => parts.push("others have problems".to_owned()),
        Some(Health::Unknown) => parts.push("others unknown".to_owned()),
        _ => {}
    }
    section.summary = if parts.is_empty() { section.health().as_str().to_owned() } else { parts.join(", ") };
    Ok(section)
}

/// Returns the state of the first certificate of a PEM file, such as `expires in 30d`, and its finding.
fn check_pem(observation: &Observation, pem: &[u8]) -> (String, Option<Finding>) {
    let Some((start, end)) = validity(pem) else {
        let text = "is not a valid certificate";
        return (text.to_owned(), Some(Health::Problem.finding("Invalid", text)));
    };
    let lifetime = end.duration_since(start);
    check_expiry(observation, end, [EXPIRY[0].min(lifetime / 4), EXPIRY[1].min(lifetime / 10)])
}

fn check_expiry(
    observation: &Observation,
    end: Timestamp,
    [warning, problem]: Limits,
) -> (String, Option<Finding>) {
    let left = end.duration_since(observation.server.now);
    if left.is_negative() {
        let text = format!("expired {} ago", human_duration(left.abs()));
        return (text.clone(), Some(Health::Problem.finding("Expired", text)));
    }
    let is_endless = left > SignedDuration::from_hours(1000 * 365 * 24);
    let text = if is_endless {
        "does not expire".to_owned()
    } else {
        format!("expires in {}", human_duration(left))
    };
    let health = if left < problem { Health::Problem } else { Health::Warning };
    let finding = (left < warning).then(|| health.finding("Expiring", text.clone()));
    (text, finding)
}

/// Adds the certificates whose automatic renewal is overdue, and the keys that are being rotated.
fn check_keyring(observation: &Observation, keys: &KeyringStatus, section: &mut Section) {
    if let Some((name, end)) = keys.certificates.iter().min_by_key(|(_, end)| *end) {
        let line = format!("next expiry of a server or node certificate: {name}, at {end:.0}");
        section.table.push(vec![line]);
    }
    for (owner, end) in &keys.certificates {
        // The certificates of servers do not expire.
        let Some(name) = owner.strip_prefix("node ") else { continue };
        if let (text, Some(finding)) = check_expiry(observation, *end, NODE_EXPIRY) {
            let message = format!("its certificate is not being renewed, and {text}");
            section.findings.push(Finding { message, ..finding }.named("Node", name));
        }
    }
    for (name, key) in
        [("ca", &keys.ca), ("service-account", &keys.token_key), ("encryption", &keys.store_key)]
    {
        let mut steps = Vec::from_iter(key.next.iter().map(|next| format!("next key {next} announced")));
        steps.extend(key.retired.iter().map(|(id, until)| format!("old key {id} valid until {until:.0}")));
        if !steps.is_empty() {
            section.table.push(vec![format!("rotation of the {name} key: {}", steps.join("; "))]);
        }
        if !key.blocked_by.is_empty() {
            let message = format!("waiting for {}", key.blocked_by.join(", "));
            section.findings.push(Health::Progressing.finding("Rotating", message).named("Key", name));
        }
    }
}

/// Returns the worst finding for the certificates of an Ingress or a Gateway.
fn check_tls(observation: &Observation, object: &Value) -> Reading<Option<Finding>> {
    let is_overdue = observation.age(fields::spec_changed(object)) > ISSUE_TIME;
    let annotation = object["metadata"]["annotations"][CONDITION]
        .as_str()
        .and_then(|json| serde_json::from_str(json).ok());
    let acme = api::component::json::condition(object, CONDITION).cloned().or(annotation);
    if let Some(condition) = acme.filter(|it| it["reason"] != "Issued") {
        let reason = text_at(&condition, "/reason");
        let health = Health::problem_if(reason != "Pending" || is_overdue);
        return Ok(Some(health.finding(reason, condition_text(&condition))));
    }
    let mut findings = Vec::new();
    for (namespace, name) in tls_secrets(object) {
        if observation.namespace.as_ref().is_some_and(|selected| selected != namespace) {
            continue;
        }
        let Some(secret) = observation.get(TLS_SECRETS, namespace, name)? else {
            let message = format!("there is no TLS Secret {name}");
            findings.push(Health::problem_if(is_overdue).finding("NoSecret", message));
            continue;
        };
        let (text, finding) =
            check_pem(observation, &STANDARD.decode(text_at(secret, "/data/tls.crt")).unwrap_or_default());
        findings.extend(finding.map(|it| Finding { message: format!("Secret {name} {text}"), ..it }));
    }
    Ok(findings.into_iter().max_by_key(|finding| finding.health))
}

/// Returns the namespaces and names of the Secrets of an Ingress or a Gateway.
fn tls_secrets(object: &Value) -> BTreeSet<(&str, &str)> {
    let own = fields::namespace(object);
    let of_ingress = items(&object["spec"]["tls"]).iter().map(|tls| (own, text_at(tls, "/secretName")));
    let listeners =
        items(&object["spec"]["listeners"]).iter().filter(|it| it["tls"]["mode"] != "Passthrough");
    let references = listeners.flat_map(|listener| items(&listener["tls"]["certificateRefs"]));
    let secrets = references.filter(|it| matches!(text_at(it, "/kind"), "" | Secret::KIND));
    let of_gateway = secrets.map(|it| (it["namespace"].as_str().unwrap_or(own), text_at(it, "/name")));
    of_ingress.chain(of_gateway).filter(|(_, name)| !name.is_empty()).collect()
}
