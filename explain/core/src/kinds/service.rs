//! Services: their address, the pods that they select, and whether these accept the traffic.

mod selector;
pub(super) mod sockets;
pub(super) mod without_selector;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use api::component::service_cidr::dns_address;
use api::selector::LabelSelector;
use api_typed::load_balancer;
use api_typed::object::Object;
use api_typed::pod::{addresses, is_ready, is_terminal};
use api_typed::service::cluster_ips;
use controller_core::network_rules::{managed_selector, publishes_not_ready};
use explain_types::{Finding, Fix, ObjectId, Permission, Verdict};
use formats::cidr::IpFamily;
use k8s_openapi::api::core::v1::{Endpoints, Pod, Service, ServicePort};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use proxy_core::services::has_all_ports;
use proxy_core::zone::{
    ClusterZone, DNS_SERVICE, MAX_DNS_ALIASES, dns_aliases, first_excess_alias,
};

use super::network_policy::drops;
use super::warnings;
use crate::Unreadable;
use crate::context::{Context, ExplainResult};

/// Time that a controller may take for a new object, and a program to open its ports.
pub(super) const START_SECONDS: i64 = 30;
/// Reason of the finding about a Service whose Deployment is scaled to zero until the gateway gets a request.
pub(super) const IDLE: &str = "Idle";
/// Reason of the finding about a Service whose workload its App has stopped.
pub(super) const STOPPED: &str = "Stopped";
/// Maximum number of pods that stand for the endpoints of a Service.
const MAX_SAMPLES: usize = 8;
/// Labels whose values differ between the pods or revisions of a workload.
const GENERATED_LABELS: [&str; 8] = [
    "controller-revision-hash",
    "controller-uid",
    "job-completion-index",
    "job-name",
    "pod-index",
    "pod-name",
    "pod-template-generation",
    "pod-template-hash",
];

/// Reasons of the warnings that the spec and status of a Service do not show.
const WARNINGS: [&str; 5] = [
    "AddressInUse",
    "FailedToCreateEndpoint",
    "PortConflict",
    "PortUnavailable",
    "TopologyAwareHintsDisabled",
];

pub(super) type Labels = BTreeMap<String, String>;

/// Services of a namespace by their DNS aliases.
struct Aliases(BTreeMap<String, Arc<Service>>);

/// What happens to the traffic for one port of a Service.
#[derive(Default)]
pub(super) struct Traffic {
    /// IP family of the connections to the targets. `None` stands for the primary one of the cluster.
    pub family: Option<IpFamily>,
    /// Reasons why it fails.
    pub problems: Vec<Finding>,
    /// Pods that stand for the endpoints, each with its port.
    pub targets: Vec<(Arc<Pod>, u16)>,
    /// Pods to which the node of a client in the cluster can send it.
    pub endpoints: Vec<Arc<Pod>>,
    /// Whether a target was seen to listen, and none is in doubt.
    pub is_observed: bool,
}

pub fn explain(cx: &Context<'_>, service: &Service) -> ExplainResult {
    let id = ObjectId::of(service);
    if let Some(name) = external_name(service) {
        return Ok(vec![alias(cx, id, name)]);
    }
    let mut findings = Vec::from_iter(load_balancer_problem(cx, service));
    let message = if managed_selector(service).is_some() {
        let (ready, problem) = ready_pods(cx, service)?;
        findings.extend(problem);
        let pods = samples(&ready);
        let by_port: Vec<Traffic> = (0..ports(service).len())
            .map(|index| sockets::of_port(cx, service, index, &pods))
            .collect();
        for (port, traffic) in ports(service).iter().zip(&by_port) {
            for (pod, target) in &traffic.targets {
                let notices = drops::notices(cx, pod, &|packet| {
                    !packet.egress && packet.port == *target && packet.protocol == protocol(port)
                });
                if !notices.is_empty() {
                    let message = format!(
                        "has clients whose connections to port {} are dropped",
                        port.port
                    );
                    findings.push(effect("ClientsDropped", id.clone(), message, notices));
                }
            }
        }
        // Charts declare ports, such as one for metrics, that the program opens only with some settings.
        let has_working_port = by_port.iter().any(|traffic| traffic.problems.is_empty());
        let mut problems = Vec::new();
        for (port, traffic) in ports(service).iter().zip(by_port) {
            let is_declared = traffic
                .targets
                .iter()
                .any(|(pod, target)| sockets::is_declared(pod, *target));
            for problem in traffic.problems {
                // A port that only the image names can be private on purpose, as Caddy's
                // administration API is.
                let is_unreachable = is_declared && is_on_loopback(&problem);
                if is_unreachable || !is_forwarded_anyway(service, port) {
                    problems.push(problem);
                }
            }
        }
        for mut problem in problems {
            if has_working_port {
                problem.visit_mut(&mut |link| link.verdict = link.verdict.min(Verdict::Notice));
            }
            findings.push(problem);
        }
        format!(
            "has {} ready endpoint{}",
            ready.len(),
            if ready.len() == 1 { "" } else { "s" }
        )
    } else {
        match without_selector::problem(cx, service, ports(service))? {
            Some(_) if without_selector::has_no_clients(cx, service) => {
                "needs no endpoints: all nodes are hollow, so no container can connect to it"
                    .to_owned()
            }
            problem => {
                findings.extend(problem);
                "has no selector; whether its endpoints respond is not checked".to_owned()
            }
        }
    };
    findings.extend(dns_problems(cx, service));
    warnings::add(cx, &id, service, &WARNINGS, &mut findings);
    let mut healthy = Finding::healthy("HasEndpoints", id, message);
    if load_balancer::has_local_policy(service) {
        healthy = healthy
            .evidence("with externalTrafficPolicy Local, only nodes with an endpoint serve clients outside of the cluster");
    }
    findings.extend(excess_aliases(service));
    Ok(or_healthy(findings, healthy))
}

/// Returns whether the Service would forward a port without listing it. Nothing needs to listen on
/// such a port.
fn is_forwarded_anyway(service: &Service, port: &ServicePort) -> bool {
    has_all_ports(service)
        && port
            .target_port
            .as_ref()
            .is_none_or(|target| *target == IntOrString::Int(port.port))
}

fn is_on_loopback(problem: &Finding) -> bool {
    problem
        .all()
        .iter()
        .any(|link| link.reason == "ListensOnLoopback")
}

/// Returns the Service that has a DNS alias in a namespace, if the caller may list its Services.
pub(super) fn with_alias(cx: &Context<'_>, namespace: &str, alias: &str) -> Option<Arc<Service>> {
    let owners = cx.cached(namespace, || {
        let services = cx.list_if_allowed::<Service>(namespace);
        let aliases = services.iter().flat_map(|service| {
            dns_aliases(service)
                .into_iter()
                .map(|name| (name, Arc::clone(service)))
        });
        Aliases(aliases.collect())
    });
    owners.0.get(&alias.to_ascii_lowercase()).cloned()
}

/// Returns the finding that a Service has more aliases than the DNS serves.
fn excess_aliases(service: &Service) -> Option<Finding> {
    let first = first_excess_alias(service)?;
    let message =
        format!("has more than {MAX_DNS_ALIASES} DNS aliases; those from {first:?} on are ignored");
    Some(Finding::notice(
        "TooManyAliases",
        ObjectId::of(service),
        message,
    ))
}

/// Returns how a Service disturbs the cluster DNS: by its address, or as its Service by invalid settings.
fn dns_problems(cx: &Context<'_>, service: &Service) -> Vec<Finding> {
    let id = ObjectId::of(service);
    let is_dns = (service.namespace(), service.name()) == DNS_SERVICE;
    let is_allocated = service
        .spec
        .as_ref()
        .is_some_and(|spec| spec.cluster_ip.is_some());
    let mut addresses = cx
        .config()
        .service_cidrs
        .iter()
        .copied()
        .filter_map(dns_address);
    let mut findings = Vec::new();
    if let Some(expected) =
        addresses.find(|dns| is_allocated && cluster_ips(service).any(|ip| ip == *dns) != is_dns)
    {
        let message = format!(
            "{} the address of the cluster DNS, {expected}",
            if is_dns { "lacks" } else { "has" }
        );
        let finding =
            Finding::notice("DNSAddressConflict", id.clone(), message).field("spec.clusterIP");
        findings.push(finding.advice("delete it, so that it can be created with another address"));
    }
    if is_dns {
        let mut zone = ClusterZone::new(&cx.config().cluster_domain);
        zone.set(
            DNS_SERVICE.0,
            DNS_SERVICE.1,
            Some((service, &mut std::iter::empty::<&EndpointSlice>())),
        );
        let evidence = zone.custom().problems.clone();
        if !evidence.is_empty() {
            let finding = Finding::notice(
                "InvalidDNSConfig",
                id,
                "has invalid settings for the cluster DNS",
            );
            findings.push(Finding {
                evidence,
                ..finding.field("metadata.annotations")
            });
        }
    }
    findings
}

/// Follows the traffic for the port with this index to the sockets of the pods.
pub(super) fn follow(
    cx: &Context<'_>,
    service: &Service,
    index: usize,
) -> Result<Traffic, Unreadable> {
    if managed_selector(service).is_none() {
        let port = ports(service).get(index..=index).unwrap_or_default();
        let problems = Vec::from_iter(without_selector::problem(cx, service, port)?);
        return Ok(Traffic {
            problems,
            ..Traffic::default()
        });
    }
    let (ready, problem) = ready_pods(cx, service)?;
    let mut traffic = sockets::of_port(cx, service, index, &samples(&ready));
    traffic.problems.extend(problem.map(for_client));
    Ok(traffic)
}

/// Returns a finding as a client of the Service sees it: an intended lack of endpoints is a failure too.
pub(super) fn for_client(mut finding: Finding) -> Finding {
    if matches!(finding.verdict, Verdict::Healthy | Verdict::Notice) {
        finding.visit_mut(&mut |link| link.verdict = Verdict::Broken);
    }
    finding
}

/// Returns the pods that get the traffic of a Service with a selector, or why there are none.
pub(super) fn ready_pods(
    cx: &Context<'_>,
    service: &Service,
) -> Result<(Vec<Arc<Pod>>, Option<Finding>), Unreadable> {
    let Some(labels) = managed_selector(service) else {
        return Ok((Vec::new(), None));
    };
    let selector = selector_of(labels);
    let is_live = |pod: &Pod| !is_terminal(pod) && !pod.is_terminating();
    let gets_traffic =
        |pod: &Pod| is_ready(pod) || (publishes_not_ready(service) && !addresses(pod).is_empty());
    let mut pods = published_pods(cx, service)?;
    pods.retain(|pod| is_live(pod) && gets_traffic(pod) && selector.matches(&pod.metadata.labels));
    if pods.is_empty() {
        pods = cx.select::<Pod>(service.namespace(), &selector)?;
        pods.retain(|pod| is_live(pod));
    }
    let (ready, unready): (Vec<_>, Vec<_>) = pods.into_iter().partition(|pod| gets_traffic(pod));
    let problem = if !ready.is_empty() {
        None
    } else if unready.is_empty() {
        Some(selector::without_pods(cx, service, labels)?)
    } else {
        let causes = samples(&unready)
            .iter()
            .flat_map(|pod| cx.causes(&ObjectId::of::<Pod>(pod)))
            .collect();
        Some(effect(
            "NoEndpoints",
            ObjectId::of(service),
            "has no ready endpoints",
            causes,
        ))
    };
    Ok((ready, problem))
}

/// Returns the pods to which a Service with all ports sends connections while none is ready.
pub(super) fn unready_pods(
    cx: &Context<'_>,
    service: &Service,
) -> Result<Vec<Arc<Pod>>, Unreadable> {
    let Some(labels) = managed_selector(service) else {
        return Ok(Vec::new());
    };
    let mut pods = cx.select::<Pod>(service.namespace(), &selector_of(labels))?;
    pods.retain(|pod| !is_terminal(pod) && !pod.is_terminating() && !addresses(pod).is_empty());
    Ok(pods)
}

/// Returns the pods in the Endpoints object. Unlike the selector, it needs no pass over all pods of the namespace.
fn published_pods(cx: &Context<'_>, service: &Service) -> Result<Vec<Arc<Pod>>, Unreadable> {
    let namespace = service.namespace();
    let name = service.name();
    if !cx.may(&Permission::new("get", "", "endpoints", namespace), name) {
        return Ok(Vec::new());
    }
    let Some(endpoints) = cx.get::<Endpoints>(namespace, name)? else {
        return Ok(Vec::new());
    };
    let addresses = endpoints
        .subsets
        .iter()
        .flatten()
        .flat_map(|subset| subset.addresses.iter().flatten());
    let names: BTreeSet<&str> = addresses
        .filter_map(|address| address.target_ref.as_ref()?.name.as_deref())
        .collect();
    names
        .into_iter()
        .filter_map(|name| cx.get::<Pod>(namespace, name).transpose())
        .collect()
}

/// Returns one pod of each controller: its pods run the same program with the same labels.
pub(super) fn samples(pods: &[Arc<Pod>]) -> Vec<Arc<Pod>> {
    one_per_controller(pods)
        .take(MAX_SAMPLES)
        .cloned()
        .collect()
}

fn one_per_controller(pods: &[Arc<Pod>]) -> impl Iterator<Item = &Arc<Pod>> {
    let mut seen = BTreeSet::new();
    pods.iter().filter(move |pod| {
        seen.insert(
            pod.controller()
                .map_or(pod.uid(), |owner| owner.uid.as_str())
                .to_owned(),
        )
    })
}

/// Returns a finding that is as bad as its worst cause, and unknown without any.
pub(super) fn effect(
    reason: &str,
    object: ObjectId,
    message: impl Into<String>,
    causes: Vec<Finding>,
) -> Finding {
    let verdict = if causes.is_empty() {
        Verdict::Unknown
    } else {
        Verdict::of(&causes)
    };
    Finding::new(verdict, reason, object, message).because(causes)
}

/// Returns the problems, or `healthy` if there are none.
pub(super) fn or_healthy(problems: Vec<Finding>, healthy: Finding) -> Vec<Finding> {
    if problems.is_empty() {
        vec![healthy]
    } else {
        problems
    }
}

/// Returns the verdict about an object for which a controller has not written a status.
pub(super) fn without_status(cx: &Context<'_>, object: &dyn Object) -> Verdict {
    if cx.age(object.creation_timestamp()).as_secs() < START_SECONDS {
        Verdict::Starting
    } else {
        Verdict::Unknown
    }
}

pub(super) fn ports(service: &Service) -> &[ServicePort] {
    service
        .spec
        .as_ref()
        .and_then(|spec| spec.ports.as_deref())
        .unwrap_or_default()
}

pub(super) fn protocol(port: &ServicePort) -> &str {
    port.protocol.as_deref().unwrap_or("TCP")
}

/// Returns the ports for a reader: `80/TCP (http), 53/UDP`.
pub(super) fn port_list(service: &Service) -> String {
    let text = |port: &ServicePort| {
        let name = port.name.as_deref().filter(|name| !name.is_empty());
        format!(
            "{}/{}{}",
            port.port,
            protocol(port),
            name.map(|name| format!(" ({name})")).unwrap_or_default()
        )
    };
    let all: Vec<String> = ports(service).iter().map(text).collect();
    if all.is_empty() {
        "none".to_owned()
    } else {
        all.join(", ")
    }
}

pub(super) fn external_name(service: &Service) -> Option<&str> {
    let spec = service
        .spec
        .as_ref()
        .filter(|spec| spec.type_.as_deref() == Some("ExternalName"))?;
    spec.external_name.as_deref()
}

pub(super) fn selector_of(labels: &Labels) -> LabelSelector {
    LabelSelector::from_map(
        labels
            .iter()
            .map(|(key, value)| (key.as_str(), value.as_str())),
    )
}

/// Returns the labels that the successors of a pod have too.
pub(super) fn stable_labels(pod: &Pod) -> Labels {
    let mut labels = pod.metadata.labels.clone().unwrap_or_default();
    labels.retain(|key, _| !GENERATED_LABELS.contains(&key.rsplit('/').next().unwrap_or_default()));
    labels
}

/// Returns labels as a selector is written: `app=web,tier=front`.
pub(super) fn label_list(labels: &Labels) -> String {
    let all: Vec<String> = labels
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    if all.is_empty() {
        "(none)".to_owned()
    } else {
        all.join(",")
    }
}

/// Explains a Service of the type ExternalName.
pub(super) fn alias(cx: &Context<'_>, id: ObjectId, name: &str) -> Finding {
    let name = name.trim_end_matches('.');
    if name.parse::<IpAddr>().is_ok() {
        let message = format!(
            "is an alias of {name}, which resolvers take for a name, and not for an address"
        );
        let fix =
            Fix::guess("use a Service without a selector, and an EndpointSlice with the address");
        return Finding::broken("AliasOfAddress", id, message)
            .field("spec.externalName")
            .fix(fix);
    }
    if let Some(full) = qualified(cx, &id.namespace, name) {
        let message = format!(
            "is an ExternalName alias of {name}, which is not resolved: search domains do not apply to an alias"
        );
        let fix = Fix::simulated(format!("use the fully qualified name {full}"));
        let finding = Finding::broken("AliasNotQualified", id, message).field("spec.externalName");
        return finding
            .evidence(format!("the fully qualified name is {full}"))
            .fix_field(fix, full);
    }
    let message = format!("is an alias of {name}");
    let inner = name
        .strip_suffix(&format!(".svc.{}", cx.config().cluster_domain))
        .unwrap_or_default();
    let causes = match inner.rsplit('.').collect::<Vec<_>>()[..] {
        [namespace, service, ..] => cx.causes(&ObjectId::named::<Service>(namespace, service)),
        _ => Vec::new(),
    };
    if causes.is_empty() {
        Finding::healthy("Alias", id, message)
    } else {
        effect("AliasFails", id, message, causes).field("spec.externalName")
    }
}

/// Returns the full name for a short name of a Service, as pods of a namespace can use it.
fn qualified(cx: &Context<'_>, own: &str, name: &str) -> Option<String> {
    let domain = &cx.config().cluster_domain;
    let (service, namespace) = match name.split('.').collect::<Vec<_>>()[..] {
        [.., _, _, "svc"] if !name.ends_with(&format!(".svc.{domain}")) => {
            return Some(format!("{name}.{domain}"));
        }
        [service] => (service, own),
        [service, namespace] => (service, namespace),
        _ => return None,
    };
    let exists = cx.may(&Permission::new("get", "", "services", namespace), service)
        && matches!(cx.get::<Service>(namespace, service), Ok(Some(found)) if external_name(&found) != Some(name));
    exists.then(|| format!("{service}.{namespace}.svc.{domain}"))
}

pub(super) fn load_balancer_problem(cx: &Context<'_>, service: &Service) -> Option<Finding> {
    if !load_balancer::is_load_balancer(service) {
        return None;
    }
    let id = ObjectId::of(service);
    match load_balancer::ready_condition(service) {
        Some(condition) if condition.status != "True" => {
            let is_named = |port: &ServicePort| {
                condition
                    .message
                    .contains(&format!("port {}/{}", port.port, protocol(port)))
            };
            let field = ports(service)
                .iter()
                .position(is_named)
                .map(|index| format!("spec.ports[{index}].port"));
            let message = format!("is not served as a load balancer. {}", condition.message);
            Some(
                Finding::broken("LoadBalancerNotReady", id, message)
                    .field(field.unwrap_or_default()),
            )
        }
        None if load_balancer::ingress(service).is_empty() => {
            let class = service
                .spec
                .as_ref()
                .and_then(|spec| spec.load_balancer_class.as_deref());
            let message = "has no external address, and no controller has said why";
            let is_new = without_status(cx, service) == Verdict::Starting;
            let verdict = if is_new {
                Verdict::Starting
            } else {
                Verdict::Broken
            };
            let evidence = class.map(|class| {
                format!("spec.loadBalancerClass leaves it to the controller of {class}")
            });
            Some(Finding::new(verdict, "NoExternalAddress", id, message).with_evidence(evidence))
        }
        _ => None,
    }
}

#[test]
fn fixtures() {
    crate::fixture::check(concat!(
        include_str!("testdata/network.txt"),
        include_str!("testdata/service.txt")
    ));
}
