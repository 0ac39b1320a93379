//! The names by which a service knows itself (rule 3 of docs/reference/app-rules.md).
//!
//! The *own names* of a service are the names under which other services reach it. Inside of its
//! pod they resolve to the pod instead of the Service, so `mongod --bind_ip mongo` can listen.
//!
//! The *host name* is what `hostname` prints. Programs such as RabbitMQ name their files after it,
//! so it must outlast the pod.

use std::collections::BTreeSet;

use api::names::is_dns1123_label;
use api_typed::annotations::OWN_NAMES;
use serde_json::json;

use crate::context::Context;
use crate::names::service_label;
use crate::template::Template;
use crate::workload::{Kind, Workload};

/// Returns the own names of the services of a workload, in lower case.
pub(crate) fn own_names(workload: &Workload<'_, '_>) -> BTreeSet<String> {
    let mut names = Vec::new();
    for member in &workload.members {
        let service = member.service;
        names.push(&service.name);
        names.extend(&service.container_name);
        names.extend(&service.hostname);
        for network in service.networks.values() {
            names.extend(&network.aliases);
        }
    }
    names.iter().map(|name| name.to_ascii_lowercase()).collect()
}

/// Lets the own names of a workload resolve to the address of each pod, inside of that pod.
pub(crate) fn resolve_own_names(workload: &Workload<'_, '_>, template: &mut Template) {
    // With `dnsrr`, replicas find each other by their name, so it must list all their addresses.
    let endpoint_mode = workload
        .deploy()
        .and_then(|deploy| deploy.endpoint_mode.as_deref());
    if endpoint_mode == Some("dnsrr") || ["host", "none"].contains(&workload.network_mode()) {
        return;
    }

    // `extra_hosts` takes precedence, as under Docker.
    let mut names = own_names(workload);
    for (name, _address) in &workload.main.service.extra_hosts {
        names.remove(&name.to_ascii_lowercase());
    }

    let names: Vec<String> = names.into_iter().collect();
    template
        .annotations
        .insert(OWN_NAMES.to_owned(), names.join(","));
}

/// Sets a host name that outlasts the pod, if the workload never has two pods at the same time.
///
/// Pods that overlap need different names, because queues tell their workers apart by them. The
/// pods of a StatefulSet have stable names anyway.
pub(crate) fn keep_host_name(
    cx: &mut Context<'_>,
    workload: &Workload<'_, '_>,
    template: &mut Template,
) {
    let has_one_pod = workload.kind == Kind::Deployment
        && workload.main.service.replicas() <= 1
        && workload.update_order() != Some("start-first")
        && template.is_exclusive
        && template.claim_template.is_none();
    let has_name = template.spec["hostname"].is_string()
        || template.spec["hostnameOverride"].is_string()
        || workload.network_mode() == "host";
    if has_name {
        return;
    }

    // Files can already be named after an earlier host name, so that name stays.
    let deployed = template
        .previous(cx)
        .and_then(|owner| owner.pod_spec()?.hostname.clone());
    if !has_one_pod {
        if let Some(name) = deployed
            && (template.is_exclusive || template.claim_template.is_some())
        {
            let message = format!(
                "loses its host name {name}, because it can now have several pods; if its files \
                 are named after the host, set hostname: {name}"
            );
            cx.warn(&workload.key(), message);
        }
        return;
    }

    let service = service_label(&workload.main.service.name);
    let running = cx.inputs.cluster.host_names.get(&service);
    let name = match deployed.as_ref().or(running) {
        Some(name) if is_dns1123_label(name) => name,
        _ => &workload.name,
    };
    template.spec["hostname"] = json!(name);
}
