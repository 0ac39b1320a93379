//! Ingresses with certificates.

use gateway_core::ownership::PRIVATE_DOMAINS;
use serde_json::{Value, json};

use crate::context::prune;

/// Annotation of an Ingress: the issuer of its certificates.
pub(crate) const ACME_ISSUER: &str = "orlop.dev/acme-issuer";
/// Issuer for public names: Let's Encrypt, unless an administrator has configured another one.
const DEFAULT_ISSUER: &str = "default";

/// Returns the Ingress that sends all requests for `hosts` to a port of a Service.
///
/// Without an `issuer`, only public names get certificates. With the issuer `none`, no name does.
pub fn ingress(
    name: &str,
    service: &str,
    port: u16,
    hosts: &[String],
    issuer: Option<&str>,
) -> Value {
    let paths = [path("/", service, port)];
    let rules: Vec<Value> = hosts
        .iter()
        .map(|host| json!({"host": host, "http": {"paths": paths}}))
        .collect();
    // With one certificate for each host, a name whose DNS record is wrong does not hold up the
    // others.
    let secured = hosts.iter().filter(|host| has_certificate(host, issuer));
    let tls: Vec<Value> = secured
        .map(|host| json!({"hosts": [host], "secretName": format!("tls-{}", host.replace('*', "wildcard"))}))
        .collect();
    let annotations = (!tls.is_empty()).then(
        || json!({ACME_ISSUER: issuer.unwrap_or(DEFAULT_ISSUER), "orlop.dev/ssl-redirect": "true"}),
    );
    let mut object = json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "Ingress",
        "metadata": {"name": name, "annotations": annotations},
        "spec": {"tls": tls, "rules": rules},
    });
    prune(&mut object);
    object
}

/// Returns the part of a rule that sends the requests with a prefix to a port of a Service.
pub(crate) fn path(prefix: &str, service: &str, port: u16) -> Value {
    let backend = json!({"service": {"name": service, "port": {"number": port}}});
    json!({"path": prefix, "pathType": "Prefix", "backend": backend})
}

pub(crate) fn has_certificate(host: &str, issuer: Option<&str>) -> bool {
    // A generated name can have a private address, and shares the rate limits of its domain with
    // everybody.
    if host.contains(".orlop-") && host.ends_with(".sslip.io") {
        return false;
    }

    match issuer {
        Some(issuer) => issuer != "none",
        None => host
            .rsplit_once('.')
            .is_some_and(|(_, domain)| !PRIVATE_DOMAINS.contains(&domain)),
    }
}
