//! Section about certificates: of the CA, the user, servers and nodes, and of Ingresses and Gateways.

use admin_types::certificates::validity;
use admin_types::keys::KeyringStatus;
use explain_types::{ObjectId, expiry};

use crate::status::observation::{Observation, Reading};
use crate::status::report::{Health, Section};

/// Shows when the CA and the user's certificate expire. Only this host knows the latter.
pub fn section(observation: &Observation) -> Reading<Section> {
    let server = &observation.server;
    let mut section = Section::new("", super::findings(observation, "certificates"));
    let of_others = section
        .findings
        .iter()
        .filter(|finding| finding.kind != "Key")
        .map(|finding| finding.health)
        .max();

    let ca = server
        .ca_bundle
        .iter()
        .find_map(validity)
        .map(|(_, end)| expiry::text(end, server.now));
    let mut parts = vec![format!("CA {}", ca.as_deref().unwrap_or("unknown"))];
    if let Some(pem) = &observation.own_certificate {
        let (health, text) = match validity(pem) {
            Some((start, end)) => (
                expiry::verdict(start, end, server.now).into(),
                expiry::text(end, server.now),
            ),
            None => (Health::Problem, "is not a valid certificate".to_owned()),
        };
        parts.push(format!("your certificate {text}"));
        let finding = health
            .finding("CertificateExpiry", text)
            .about(&ObjectId::part("Certificate", "client"));
        section
            .findings
            .extend((health != Health::Healthy).then_some(finding));
    }
    match of_others {
        Some(Health::Problem) => parts.push("others have problems".to_owned()),
        Some(Health::Unknown) => parts.push("others unknown".to_owned()),
        _ => {}
    }
    section.summary = parts.join(", ");

    match &server.keys {
        Ok(keys) => section.table = table(keys),
        Err(failure) => section.findings.push(failure.clone().into()),
    }
    Ok(section)
}

/// Returns the next expiry of a host's certificate, and the keys that are being rotated.
fn table(keys: &KeyringStatus) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    if let Some((name, end)) = keys.certificates.iter().min_by_key(|(_, end)| *end) {
        rows.push(vec![format!(
            "next expiry of a server or node certificate: {name}, at {end:.0}"
        )]);
    }

    for (name, key) in [
        ("ca", &keys.ca),
        ("service-account", &keys.token_key),
        ("encryption", &keys.store_key),
    ] {
        let mut steps = Vec::from_iter(
            key.next
                .iter()
                .map(|next| format!("next key {next} announced")),
        );
        steps.extend(
            key.retired
                .iter()
                .map(|(id, until)| format!("old key {id} valid until {until:.0}")),
        );
        if !steps.is_empty() {
            rows.push(vec![format!(
                "rotation of the {name} key: {}",
                steps.join("; ")
            )]);
        }
    }
    rows
}
