//! Services that cannot reach each other, because they share no network.

use api_typed::app::NETWORK_LABEL_PREFIX;
use explain_types::{Finding, Fix, Risk};
use k8s_openapi::api::core::v1::Pod;

use super::origin::Origin;
use crate::context::Context;

/// Reason of the finding.
pub(super) const SEPARATE: &str = "SeparateNetworks";

/// Returns the finding that two pods of one App are in different networks.
pub(in crate::kinds) fn separate(cx: &Context<'_>, client: &Pod, server: &Pod) -> Option<Finding> {
    let origin = Origin::of_pod(client)?;
    let other = Origin::of_pod(server).filter(|server_origin| {
        server_origin.app == origin.app && server_origin.namespace == origin.namespace
    })?;
    let own = networks(client);
    let theirs = networks(server);
    if own.is_empty() || own.iter().any(|network| theirs.contains(network)) {
        return None;
    }
    let joined = theirs.first()?;

    let name = &origin.service;
    let listed = own.join(", ");
    let diff = origin.diff(
        "",
        &[format!("networks: [{listed}]")],
        &[format!("networks: [{listed}, {joined}]")],
    );
    let fix = Fix::observed(format!("add the service {name} to the network {joined}"))
        .risk(Risk::WeakensSecurity);

    let message = format!("shares no network with the service {}", other.service);
    let finding = Finding::broken(SEPARATE, cx.pod_template(client).object, message)
        .field(origin.key("networks"))
        .evidence(format!(
            "{name} is in {listed}; {} is in {}",
            other.service,
            theirs.join(", ")
        ));
    Some(finding.fix(origin.edit(fix, diff)))
}

fn networks(pod: &Pod) -> Vec<&str> {
    let labels = pod.metadata.labels.iter().flatten();
    labels
        .filter_map(|(key, _)| key.strip_prefix(NETWORK_LABEL_PREFIX))
        .collect()
}
