//! Services that a container cannot reach, found by the names and addresses in its log and its spec.

use std::net::IpAddr;
use std::sync::Arc;

use api_typed::object::Object as _;
use api_typed::pod::is_ready;
use api_typed::pod_failure::ContainerFailure;
use api_typed::service::cluster_ips;
use controller_core::network_rules::{is_headless, publishes_not_ready};
use explain_types::fix::{Fix, Risk, Write};
use explain_types::{Finding, ObjectId, Verdict};
use k8s_openapi::api::core::v1::{Pod, Service};
use proxy_core::services::has_all_ports;

use super::subject::{PodContainer, Subject, mentions};
use crate::destination::Destination;

/// Reason of a headless Service that lacks the records of the pods that look them up.
pub const UNPUBLISHED: &str = "PeersNotPublished";
/// Maximum number of words that are looked up as hosts.
const MAX_WORDS: usize = 128;
/// Maximum number of destinations that are explained.
const MAX_DESTINATIONS: usize = 3;
/// Seconds for which a failed lookup counts: the longest backoff of a crashing container, and a minute.
const LOOKUP_SECONDS: u64 = 360;
/// Parts of the errors of connections and lookups in common libraries and tools.
const CONNECTION_ERRORS: [&str; 16] = [
    "refused",
    "eai_again",
    "name resolution",
    "timed out",
    "timeout",
    "unreachable",
    "no route to host",
    "bad address",
    "no such host",
    "resolve",
    "nxdomain",
    "enotfound",
    "unknownhost",
    "not known",
    "t connect",
    "waiting for",
];
/// Parts of the errors of lookups alone.
const LOOKUP_ERRORS: [&str; 7] = [
    "bad address",
    "no such host",
    "resolve",
    "nxdomain",
    "enotfound",
    "unknownhost",
    "not known",
];

/// Service with the port that the container names, if it names one.
type Dependency = (Arc<Service>, Option<u16>);

pub fn has_connection_error(lines: &[String]) -> bool {
    lines.iter().any(|line| mentions(line, &CONNECTION_ERRORS))
}

/// Returns the broken and starting findings about what the container connects to.
pub fn problems(container: &PodContainer<'_>, lines: &[String]) -> Vec<Finding> {
    let subject = container.subject;
    let errors = lines
        .iter()
        .rev()
        .map(String::as_str)
        .filter(|line| mentions(line, &CONNECTION_ERRORS));
    let errors: Vec<&str> = errors.collect();
    let mut dependencies = services_in(subject, &errors);
    if dependencies.is_empty() {
        dependencies = services_in(subject, &container.settings());
    }
    let cx = subject.cx;
    let id = subject.id();
    let broken_on_way = |to: Destination| {
        cx.connect(&id, &to)
            .into_iter()
            .filter(|finding| finding.verdict == Verdict::Broken)
    };
    let mut problems = Vec::new();
    for (service, port) in &dependencies {
        let mut own = cx.causes(&ObjectId::of(service.as_ref()));
        own.retain(|finding| finding.verdict != Verdict::Unknown);
        let first = service
            .spec
            .as_ref()
            .and_then(|spec| spec.ports.as_ref()?.first());
        // The declared ports of a Service that forwards all say nothing about the one in use.
        let first = if has_all_ports(service) { None } else { first };
        let port = port.or(first.and_then(|first| u16::try_from(first.port).ok()));
        if own.is_empty()
            && !errors.is_empty()
            && let Some(port) = port
        {
            let host = format!("{}.{}", service.name(), service.namespace());
            own.extend(broken_on_way(Destination::tcp(&host, port)));
        }
        problems.extend(own);
    }
    // Other containers can get ready without their peers, and their probes show whether they do.
    let is_crashing = matches!(container.failure(), Some(ContainerFailure::Crashing(_)));
    if problems.is_empty()
        && (container.must_complete() || is_crashing || container.running_since().is_none())
    {
        problems.extend(unpublished_peers(subject, lines));
    }
    if problems.is_empty() {
        // Only names that the container's log or spec contains: the lookups are recorded for the
        // whole pod.
        let texts = [errors, container.settings()].concat();
        let lookups = cx.failed_lookups(subject.pod).unwrap_or_default().iter();
        let lookups = lookups
            .filter(|lookup| lookup.age_seconds <= LOOKUP_SECONDS)
            .filter_map(|lookup| {
                let (host, port) = hosts(&texts)
                    .into_iter()
                    .find(|(host, _)| *host == lookup.name)?;
                Some(Destination::tcp(host, port.unwrap_or(80)))
            });
        problems.extend(lookups.take(MAX_DESTINATIONS).flat_map(broken_on_way));
    }
    for problem in &mut problems {
        problem.visit_mut(&mut |finding| keep_writes_in(&id.namespace, finding));
    }
    problems
}

/// Returns the finding that a pod fails to look up names that its own headless Service has only for ready pods.
pub fn unpublished_peers(subject: &Subject<'_>, lines: &[String]) -> Option<Finding> {
    let cx = subject.cx;
    if is_ready(subject.pod) {
        return None;
    }
    let mut services = cx.list_if_allowed::<Service>(subject.pod.namespace());
    services.retain(|service| {
        is_headless(service) && !publishes_not_ready(service) && selects(service, subject.pod)
    });
    if services.is_empty() {
        return None;
    }
    let errors: Vec<&str> = lines
        .iter()
        .map(String::as_str)
        .filter(|line| mentions(line, &LOOKUP_ERRORS))
        .collect();
    let mut names: Vec<&str> = hosts(&errors).into_iter().map(|(host, _)| host).collect();
    let lookups = cx.failed_lookups(subject.pod).unwrap_or_default().iter();
    names.extend(
        lookups
            .filter(|lookup| lookup.age_seconds <= LOOKUP_SECONDS)
            .map(|lookup| lookup.name.as_str()),
    );
    services.iter().find_map(|service| {
        let name = names
            .iter()
            .find(|name| needs_readiness(subject, service, name))?;
        let id = ObjectId::of::<Service>(service);
        let summary =
            "set publishNotReadyAddresses, so that the pods find each other before they are ready";
        let finding = Finding::broken(UNPUBLISHED, id, "has DNS records only for ready pods")
            .field("spec.publishNotReadyAddresses")
            .evidence(format!(
                "its pods that are not ready fail to look up {name}"
            ));
        Some(finding.fix_field(Fix::guess(summary).risk(Risk::AffectsOthers), true))
    })
}

/// Whether a host is the name of a headless Service, or of one of its pods that is not ready.
fn needs_readiness(subject: &Subject<'_>, service: &Service, host: &str) -> bool {
    let name = service.name();
    let namespace = service.namespace();
    let is_service = |host: &str| {
        let mut labels = host.split('.');
        labels.next() == Some(name)
            && labels.next().is_none_or(|label| label == namespace)
            && labels.next().is_none_or(|label| label == "svc")
    };
    let Some((member, _)) = host.split_once('.').filter(|(_, rest)| is_service(rest)) else {
        return is_service(host);
    };
    subject
        .cx
        .get_if_allowed::<Pod>(namespace, member)
        .is_some_and(|pod| {
            !is_ready(&pod)
                && pod.spec.as_ref().and_then(|spec| spec.subdomain.as_deref()) == Some(name)
        })
}

/// Whether the selector of a Service matches a pod.
pub fn selects(service: &Service, pod: &Pod) -> bool {
    let selector = service
        .spec
        .as_ref()
        .and_then(|spec| spec.selector.as_ref());
    service.namespace() == pod.namespace()
        && selector.is_some_and(|selector| {
            !selector.is_empty()
                && selector
                    .iter()
                    .all(|(key, value)| pod.label(key) == Some(value.as_str()))
        })
}

/// Replaces the fixes that change another namespace. Otherwise a pod could get a policy there opened by logging an error.
fn keep_writes_in(namespace: &str, finding: &mut Finding) {
    let is_elsewhere = |write: &Write| !["", namespace].contains(&write.object.namespace.as_str());
    for fix in finding
        .fixes
        .iter_mut()
        .filter(|fix| fix.writes.iter().any(is_elsewhere))
    {
        *fix = Fix::guess(
            "this is in another namespace: ask about the object there, or about the connection with --to",
        );
    }
}

fn services_in(subject: &Subject<'_>, texts: &[&str]) -> Vec<Dependency> {
    let mut found: Vec<Dependency> = Vec::new();
    for (host, port) in hosts(texts) {
        let aliased =
            || crate::kinds::service::with_alias(subject.cx, subject.pod.namespace(), host);
        let Some(service) = service_of(subject, host).or_else(aliased) else {
            continue;
        };
        // The pod's own Service lacks endpoints because of the pod, not the other way round.
        let is_own = selects(&service, subject.pod);
        if !is_own && !found.iter().any(|(known, _)| known.uid() == service.uid()) {
            found.push((service, port));
        }
    }
    found.truncate(MAX_DESTINATIONS);
    found
}

fn service_of(subject: &Subject<'_>, host: &str) -> Option<Arc<Service>> {
    let own = subject.pod.namespace();
    if let Ok(address) = host.parse::<IpAddr>() {
        let mut services = subject.cx.list::<Service>(own).ok()?.into_iter();
        return services.find(|service| cluster_ips(service).any(|ip| ip == address));
    }
    let mut labels = host.split('.');
    let name = labels.next()?;
    let namespace = labels.next().unwrap_or(own);
    if labels.next().is_some_and(|label| label != "svc") {
        return None;
    }
    subject.cx.get_if_allowed::<Service>(namespace, name)
}

/// Returns the different words that can be a host, each with the port that follows it.
fn hosts<'t>(texts: &[&'t str]) -> Vec<(&'t str, Option<u16>)> {
    let is_separator =
        |character: char| !character.is_ascii_alphanumeric() && !".-:_".contains(character);
    let mut hosts = Vec::new();
    for word in texts
        .iter()
        .copied()
        .flat_map(|text| text.split(is_separator))
    {
        let mut parts = word.split(':');
        let host = parts.next().unwrap_or_default().trim_end_matches('.');
        let host = (host, parts.next().and_then(|port| port.parse().ok()));
        if hosts.len() < MAX_WORDS && !host.0.is_empty() && !hosts.contains(&host) {
            hosts.push(host);
        }
    }
    hosts
}

#[test]
fn a_log_leads_to_no_write_in_another_namespace() {
    let fix = |namespace| {
        Fix::guess("open").write(Write::delete(ObjectId::new("", "Pod", namespace, "a")))
    };
    let mut finding = Finding::broken("Drops", ObjectId::default(), "drops")
        .fix(fix("own"))
        .fix(fix("other"));
    keep_writes_in("own", &mut finding);
    assert_eq!(
        (finding.fixes[0].writes.len(), finding.fixes[1].writes.len()),
        (1, 0)
    );
}
