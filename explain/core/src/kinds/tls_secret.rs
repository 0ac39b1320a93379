//! Certificates of Ingresses and Gateways: their Secrets, and their orders from ACME issuers.

mod chain;
#[cfg(test)]
mod tests;

use acme_core::tls_secret::{CERT_MANAGER_ANNOTATION, DIRECTORY_ANNOTATION};
use admin_types::certificates::validity;
use api_typed::object::Object;
use controller_core::network_rules::{DEFAULT_SECRET, secret_problem};
use explain_types::{Finding, Fix, ObjectId, Permission, Verdict, expiry};
use gateway_core::fragment::NAMESPACE;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Secret;
use serde_json::{Value, json};

use super::service::effect;
use crate::{Context, Unreadable};

/// Maximum number of Secrets in which a replacement is looked for.
const MAX_CANDIDATES: usize = 64;
/// Time in which an issuer is expected to deliver a certificate.
const ISSUE_TIME: SignedDuration = SignedDuration::from_mins(5);
/// Time by which cert-manager may be late with a renewal. It retries after an hour.
const RENEWAL_TIME: SignedDuration = SignedDuration::from_hours(2);
/// Remaining time that a person needs to replace a certificate, however short its lifetime is.
const MANUAL_RENEWAL_TIME: SignedDuration = SignedDuration::from_hours(48);
/// Lifetime up to which a certificate must be one that a program renews.
const SHORT_LIFETIME: SignedDuration = SignedDuration::from_hours(25);

/// Reason of the finding that the Secret of a certificate does not exist.
pub const SECRET_NOT_FOUND: &str = "CertificateSecretNotFound";
/// Reason before and after the expiry, so that its alert does not end then.
const EXPIRES: &str = "CertificateExpires";

/// Returns the finding for the condition that the ACME controller has written, unless all is well.
pub fn order_problem(cx: &Context<'_>, owner: &ObjectId, condition: &Value) -> Option<Finding> {
    let since = api::component::condition::transition_time(condition).map(str::parse);
    let is_overdue = matches!(since, Some(Ok(since)) if cx.age(since) > ISSUE_TIME);
    let (verdict, message) = match condition["reason"].as_str()? {
        "Issued" => return None,
        "Pending" if is_overdue => (Verdict::Broken, "has waited too long for its certificate"),
        "Pending" => (Verdict::Starting, "waits for its certificate"),
        "RenewalFailed" => (
            Verdict::Notice,
            "has a valid certificate, but its renewal fails",
        ),
        _ => (Verdict::Broken, "gets no certificate"),
    };
    let message = format!(
        "{message}: {}",
        condition["message"].as_str().unwrap_or_default()
    );
    let field = if condition["reason"] == "InvalidRequest" {
        "metadata.annotations"
    } else {
        ""
    };
    Some(Finding::new(verdict, "CertificateNotIssued", owner.clone(), message).field(field))
}

/// Returns why the Secret that `field` of `owner` names gives one of `hosts` no valid certificate, now or soon.
pub fn problem(
    cx: &Context<'_>,
    owner: &ObjectId,
    field: &str,
    secret: &ObjectId,
    hosts: &[&str],
) -> Option<Finding> {
    let finding = match cx.secret_with_values(&secret.namespace, &secret.name) {
        Ok(Some(found)) => match content_problem(cx, &found, hosts) {
            Ok(cause) => {
                let cause = cause?;
                let message = match cause.reason.as_str() {
                    EXPIRES => "needs a new certificate",
                    _ => "has a certificate that clients refuse",
                };
                effect("CertificateProblem", owner.clone(), message, vec![cause])
            }
            Err(error) => error.finding(secret.clone()),
        },
        Ok(None) => {
            let message = format!(
                "takes its certificate from {secret}, which does not exist in namespace {}",
                secret.namespace
            );
            let finding = Finding::broken(SECRET_NOT_FOUND, owner.clone(), message).field(field);
            let finding = finding.with_evidence(cx.namesakes(secret));
            // The answer names the permission if the Secrets cannot be listed.
            match replacement(cx, &secret.namespace, hosts).ok().flatten() {
                Some(name) => {
                    let summary =
                        format!("use the Secret {name}, whose certificate is valid for the hostnames");
                    finding.fix_field(Fix::simulated(summary), name)
                }
                None => finding.advice(
                    "create the Secret, or order a certificate with the annotation orlop.dev/acme-issuer",
                ),
            }
        }
        Err(error) => error.finding(secret.clone()),
    };
    Some(finding)
}

/// Whether the caller can see that the default certificate is valid for `hosts`.
pub fn has_default(cx: &Context<'_>, hosts: &[&str]) -> bool {
    cx.may(
        &Permission::new("get", "", "secrets", NAMESPACE),
        DEFAULT_SECRET,
    ) && matches!(cx.secret_with_values(NAMESPACE, DEFAULT_SECRET), Ok(Some(secret)) if first_problem(cx, &secret, hosts).is_none())
}

/// Returns the worst finding about the certificate in a Secret.
fn content_problem(
    cx: &Context<'_>,
    secret: &Secret,
    hosts: &[&str],
) -> Result<Option<Finding>, Unreadable> {
    let id = ObjectId::of(secret);
    let file = |name: &str| {
        secret
            .data
            .as_ref()
            .and_then(|data| data.get(name))
            .map_or(&[][..], |bytes| &bytes.0[..])
    };
    let period = validity(file("tls.crt"));

    if let Some(message) = first_problem(cx, secret, hosts) {
        let has_expired = period.is_some_and(|(_, end)| end <= cx.now());
        let reason = if has_expired {
            EXPIRES
        } else {
            "CertificateInvalid"
        };
        let fix = Fix::guess(
            "store a valid certificate for the hostnames, with its own key, in the Secret",
        );
        return Ok(Some(
            Finding::broken(reason, id, message).field("data").fix(fix),
        ));
    }

    let mut findings = Vec::from_iter(chain::problem(
        &id,
        file("tls.crt"),
        file("ca.crt"),
        cx.now(),
    ));
    if let Some((start, end)) = period {
        findings.extend(expiry_problem(cx, secret, start, end)?);
    }
    Ok(findings.into_iter().max_by_key(|finding| finding.verdict))
}

/// Returns the finding that a certificate expires soon, unless its renewal is on schedule.
fn expiry_problem(
    cx: &Context<'_>,
    secret: &Secret,
    start: Timestamp,
    end: Timestamp,
) -> Result<Option<Finding>, Unreadable> {
    let manager = secret.annotation(CERT_MANAGER_ANNOTATION);
    let is_from_acme = manager.is_none() && secret.annotation(DIRECTORY_ANNOTATION).is_some();
    let is_urgent = end.duration_since(cx.now()) < MANUAL_RENEWAL_TIME
        && end.duration_since(start) > SHORT_LIFETIME;

    // ACME renews with a third of the lifetime left, so with a quarter it has failed for some time.
    let verdict = match expiry::verdict(start, end, cx.now()) {
        Verdict::Notice if is_from_acme => Verdict::Broken,
        _ if is_urgent && !is_from_acme => Verdict::Broken,
        Verdict::Healthy => return Ok(None),
        verdict => verdict,
    };

    // The schedule of cert-manager can be later than that.
    if let Some(name) = manager {
        let certificate = cx.get_json(&ObjectId::new(
            "cert-manager.io",
            "Certificate",
            secret.namespace(),
            name,
        ))?;
        let renewal =
            certificate.and_then(|certificate| time(&certificate["status"]["renewalTime"]));
        if renewal.is_some_and(|renewal| cx.age(renewal) < RENEWAL_TIME) {
            return Ok(None);
        }
    }

    let advice = if is_from_acme || manager.is_some() {
        "its renewal is overdue: remove the cause that the events of the namespace name"
    } else {
        "store a new certificate in the Secret, or order one with the annotation orlop.dev/acme-issuer"
    };
    let message = format!("has a certificate that {}", expiry::text(end, cx.now()));
    Ok(Some(
        Finding::new(verdict, EXPIRES, ObjectId::of(secret), message)
            .field("data")
            .advice(advice),
    ))
}

fn time(value: &Value) -> Option<Timestamp> {
    value.as_str()?.parse().ok()
}

fn first_problem(cx: &Context<'_>, secret: &Secret, hosts: &[&str]) -> Option<String> {
    let document = json!({"data": secret.data});
    hosts
        .iter()
        .chain(&[""])
        .find_map(|host| secret_problem(&document, host, cx.now()))
}

fn replacement(
    cx: &Context<'_>,
    namespace: &str,
    hosts: &[&str],
) -> Result<Option<String>, Unreadable> {
    let secrets = cx.list::<Secret>(namespace)?;
    let candidates = secrets
        .iter()
        .filter(|secret| secret.type_.as_deref() == Some(acme_core::tls_secret::TYPE));
    for candidate in candidates.take(MAX_CANDIDATES) {
        let secret = cx.secret_with_values(namespace, candidate.name())?;
        if secret.is_some_and(|secret| first_problem(cx, &secret, hosts).is_none()) {
            return Ok(Some(candidate.name().to_owned()));
        }
    }
    Ok(None)
}
