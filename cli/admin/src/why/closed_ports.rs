//! Checks that this computer reaches the addresses of an Ingress.
//!
//! A server cannot check that. Connections to its own host pass no firewall, and the firewall of a
//! provider often admits the other hosts of the cluster.

use client::{Client, ClientError};
use explain_types::review::Answer;
use explain_types::{Finding, ObjectId, Verdict};
use futures::future::join_all;
use k8s_openapi::api::networking::v1::Ingress;

use crate::open_port::is_open;

/// If the answer is about an Ingress that Orlop serves, adds a notice for each address and port at
/// which connections are dropped. It is only a notice, because the firewall may admit other clients.
pub async fn add_notices(client: &Client, answer: &mut Answer) {
    let Some(subject) = answer.subject.clone() else {
        return;
    };
    if !subject.is::<Ingress>() || answer.verdict == Verdict::Unknown {
        return;
    }

    match closed_ports(client, &subject).await {
        Ok(notices) => {
            answer.findings.extend(notices);
            answer
                .findings
                .sort_by_key(|finding| std::cmp::Reverse(finding.verdict));
            answer.verdict = answer.verdict.max(Verdict::of(&answer.findings));
        }
        Err(error) if error.is_not_found() => {}
        Err(error) => answer
            .missing_observations
            .push(format!("the ports of {subject}, because {error}")),
    }
}

async fn closed_ports(client: &Client, id: &ObjectId) -> Result<Vec<Finding>, ClientError> {
    let ingress: Ingress = client.get(Some(&id.namespace), &id.name).await?;
    let has_tls = ingress.spec.is_some_and(|spec| spec.tls.is_some());
    let ports: &[u16] = if has_tls { &[80, 443] } else { &[80] };
    let entries = ingress
        .status
        .and_then(|status| status.load_balancer?.ingress);

    let mut checks = Vec::new();
    for entry in entries.iter().flatten() {
        if let Some(address) = &entry.ip {
            checks.extend(ports.iter().map(|port| check(id, address, *port)));
        }
    }
    Ok(join_all(checks).await.into_iter().flatten().collect())
}

async fn check(id: &ObjectId, address: &str, port: u16) -> Option<Finding> {
    if is_open(address, port).await {
        return None;
    }

    let message = format!(
        "has the address {address}, but this computer gets no answer from port {port} there"
    );
    let advice = format!(
        "open TCP port {port} in the firewall of that host or of its provider, or leave {address} \
         out of your DNS records"
    );
    Some(Finding::notice("PortClosed", id.clone(), message).advice(advice))
}
