//! Certificates of Ingresses and Gateways: their Secrets, and their orders from ACME issuers.

use api_typed::object::Object;
use controller_core::network_rules::{DEFAULT_SECRET, secret_problem};
use explain_types::{Finding, Fix, ObjectId, Permission, Verdict, Write};
use gateway_core::fragment::NAMESPACE;
use k8s_openapi::api::core::v1::Secret;
use serde_json::{Value, json};

use super::service::effect;
use crate::{Context, Unreadable};

/// Maximum number of Secrets in which a replacement is looked for.
const MAX_CANDIDATES: usize = 64;

/// Returns the finding for the condition that the ACME controller has written, unless all is well.
pub fn order_problem(owner: &ObjectId, condition: &Value) -> Option<Finding> {
    let (verdict, message) = match condition["reason"].as_str()? {
        "Issued" => return None,
        "Pending" => (Verdict::Starting, "waits for its certificate"),
        "RenewalFailed" => (Verdict::Notice, "has a valid certificate, but its renewal fails"),
        _ => (Verdict::Broken, "gets no certificate"),
    };
    let message = format!("{message}: {}", condition["message"].as_str().unwrap_or_default());
    let field = if condition["reason"] == "InvalidRequest" { "metadata.annotations" } else { "" };
    Some(Finding::new(verdict, "CertificateNotIssued", owner.clone(), message).field(field))
}

/// Returns why the Secret that `field` of `owner` names gives one of `hosts` no valid certificate.
pub fn problem(
    cx: &Context<'_>,
    owner: &ObjectId,
    field: &str,
    secret: &ObjectId,
    hosts: &[&str],
) -> Option<Finding> {
    let finding = match cx.secret_with_values(&secret.namespace, &secret.name) {
        Ok(Some(found)) => {
            let message = first_problem(cx, &found, hosts)?;
            let fix =
                Fix::guess("store a valid certificate for the hostnames, with its own key, in the Secret");
            let cause = Finding::broken("InvalidCertificate", secret.clone(), message).field("data").fix(fix);
            effect("NoValidCertificate", owner.clone(), "has no certificate that clients accept", vec![cause])
        }
        Ok(None) => {
            let message = format!(
                "takes its certificate from {secret}, which does not exist in namespace {}",
                secret.namespace
            );
            let mut finding = Finding::broken("SecretNotFound", owner.clone(), message).field(field);
            finding.evidence = cx.namesakes(secret);
            // The answer names the permission if the Secrets cannot be listed.
            finding.fixes.push(match replacement(cx, &secret.namespace, hosts).ok().flatten() {
                Some(name) => Fix::simulated(format!(
                    "use the Secret {name}, whose certificate is valid for the hostnames"
                ))
                .write(Write::set(owner.clone(), field, name)),
                None => Fix::guess(
                    "create the Secret, or order a certificate with the annotation orlop.dev/acme-issuer",
                ),
            });
            finding
        }
        Err(error) => error.finding(secret.clone()),
    };
    Some(finding)
}

/// Whether the caller can see that the default certificate is valid for `hosts`.
pub fn has_default(cx: &Context<'_>, hosts: &[&str]) -> bool {
    cx.may(&Permission::new("get", "", "secrets", NAMESPACE), DEFAULT_SECRET)
        && matches!(cx.secret_with_values(NAMESPACE, DEFAULT_SECRET), Ok(Some(secret)) if first_problem(cx, &secret, hosts).is_none())
}

fn first_problem(cx: &Context<'_>, secret: &Secret, hosts: &[&str]) -> Option<String> {
    let document = json!({"data": secret.data});
    hosts.iter().chain(&[""]).find_map(|host| secret_problem(&document, host, cx.now()))
}

fn replacement(cx: &Context<'_>, namespace: &str, hosts: &[&str]) -> Result<Option<String>, Unreadable> {
    let secrets = cx.list::<Secret>(namespace)?;
    let candidates =
        secrets.iter().filter(|secret| secret.type_.as_deref() == Some(acme_core::tls_secret::TYPE));
    for candidate in candidates.take(MAX_CANDIDATES) {
        let secret = cx.secret_with_values(namespace, candidate.name())?;
        if secret.is_some_and(|secret| first_problem(cx, &secret, hosts).is_none()) {
            return Ok(Some(candidate.name().to_owned()));
        }
    }
    Ok(None)
}
