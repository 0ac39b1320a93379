//! What a name means for a pod: its hosts file, its resolver settings, and the zone of the cluster.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use api_typed::object::Object;
use controller_core::network_rules::is_headless;
use explain_types::{Finding, Fix, ObjectId, Permission, Verdict};
use k8s_openapi::api::core::v1::{Namespace, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use nodeagent_core::network_files::{DnsConfig, resolv_conf};
use proxy_core::zone::{
    ALIAS_SUBDOMAIN, ClusterZone, DNS_SERVICE, LookupResult, QueryType, Record,
};

use crate::kinds::network_policy::flow::{self, dns_address, uses_host_network};
use crate::kinds::service::{self, external_name};
use crate::near_match::distance;
use crate::{Context, Unreadable};

/// Maximum number of Services of the type ExternalName that lead to each other.
const MAX_ALIASES: usize = 4;
/// Age after which a failed lookup says nothing about the present.
const MAX_LOOKUP_SECONDS: u64 = 60;

/// Result of a lookup.
pub(super) enum Resolved {
    Service(Arc<Service>),
    Address(IpAddr),
    /// The name is outside of the cluster.
    External,
    Failed(Box<Finding>),
}

/// What a lookup meets on its way.
#[derive(Default)]
pub(super) struct Trace {
    /// Services of the type ExternalName, each with its target.
    pub aliases: Vec<(ObjectId, String)>,
    /// Finding that a policy drops the query.
    pub dropped: Option<Finding>,
}

/// Resolves a name, as if no policy dropped the query.
pub(super) fn resolve(
    cx: &Context<'_>,
    pod: &Pod,
    host: &str,
    trace: &mut Trace,
) -> Result<Resolved, Unreadable> {
    if let Some(address) = without_dns(pod, host) {
        return Ok(Resolved::Address(address));
    }
    let domain = &cx.config().cluster_domain;
    let server = dns_address(cx);
    let config = DnsConfig {
        cluster_dns: vec![server],
        cluster_domain: domain.clone(),
        node_resolv_conf: String::new(),
    };
    let settings = resolv_conf(pod, &config);
    if values(&settings, "nameserver ").first() != Some(&server.to_string().as_str()) {
        // The name as a pod with the default settings would resolve it.
        let usual = resolv_conf(
            &Pod {
                metadata: pod.metadata.clone(),
                ..Pod::default()
            },
            &config,
        );
        let is_internal = lookup(cx, host, &values(&usual, "search "))?.is_some();
        return Ok(if is_internal {
            Resolved::Failed(Box::new(other_server(cx, pod, host)))
        } else {
            Resolved::External
        });
    }
    trace.dropped = flow::to_dns(cx, pod)?;
    let mut name = host.to_owned();
    for _ in 0..MAX_ALIASES {
        let Some(found) = lookup(cx, &name, &values(&settings, "search "))? else {
            return Ok(
                not_found(cx, pod, &name).map_or(Resolved::External, |finding| {
                    Resolved::Failed(Box::new(finding))
                }),
            );
        };
        let Resolved::Service(alias) = &found else {
            return Ok(found);
        };
        let Some(target) = external_name(alias).map(|target| target.trim_end_matches('.')) else {
            return Ok(found);
        };
        let own = service::alias(cx, ObjectId::of::<Service>(alias), target);
        if own.verdict == Verdict::Broken && own.causes.is_empty() {
            return Ok(Resolved::Failed(Box::new(own)));
        }
        trace.aliases.push((own.object, target.to_owned()));
        // The search domains do not apply to the target of an alias.
        name = format!("{target}.");
    }
    let message =
        format!("cannot resolve {host}: its Services of the type ExternalName lead to each other");
    Ok(Resolved::Failed(Box::new(Finding::broken(
        "AliasLoop",
        ObjectId::of(pod),
        message,
    ))))
}

/// Returns the address of a host that needs no DNS server.
fn without_dns(pod: &Pod, host: &str) -> Option<IpAddr> {
    if api_typed::pod::is_host_gateway(pod, host) {
        // Error ignored: the server has validated the address.
        return pod.status.as_ref()?.host_ip.as_ref()?.parse().ok();
    }

    let mut aliases = pod
        .spec
        .iter()
        .flat_map(|spec| spec.host_aliases.iter().flatten());
    let alias = aliases.find(|alias| alias.hostnames.iter().flatten().any(|name| name == host));
    let local = (host == "localhost").then_some(IpAddr::V4(Ipv4Addr::LOCALHOST));
    local.or_else(|| alias.map_or(host, |alias| alias.ip.as_str()).parse().ok())
}

/// Returns the values of the lines of a `resolv.conf` that start with a keyword.
fn values<'a>(settings: &'a str, keyword: &str) -> Vec<&'a str> {
    settings
        .lines()
        .filter_map(|line| line.strip_prefix(keyword))
        .flat_map(str::split_whitespace)
        .collect()
}

/// Looks a name up with each search domain, and as it is. `None` if the zone does not have it.
fn lookup(cx: &Context<'_>, host: &str, search: &[&str]) -> Result<Option<Resolved>, Unreadable> {
    let domain = &cx.config().cluster_domain;
    let mut zone = ClusterZone::new(domain);
    // The Service of the DNS has the hosts that administrators have added.
    if cx.may(
        &Permission::new("get", "", "services", DNS_SERVICE.0),
        DNS_SERVICE.1,
    ) && let Some(service) = cx.get::<Service>(DNS_SERVICE.0, DNS_SERVICE.1)?
    {
        zone.set(
            DNS_SERVICE.0,
            DNS_SERVICE.1,
            Some((service.as_ref(), &mut std::iter::empty::<&EndpointSlice>())),
        );
    }
    let suffix = format!(".svc.{domain}");
    let mut unreadable = None;
    let mut failure = None;
    let alias_suffix = format!(".{ALIAS_SUBDOMAIN}.{domain}");

    // A name that ends with a dot is absolute, so the search domains do not apply.
    let search: &[&str] = if host.ends_with('.') { &[] } else { search };
    let searched = search
        .iter()
        .map(|domain| format!("{host}.{}", domain.trim_end_matches('.')));
    for name in searched.chain([host.trim_end_matches('.').to_owned()]) {
        let labels: Vec<&str> = name
            .strip_suffix(&suffix)
            .unwrap_or_default()
            .rsplit('.')
            .collect();
        if let [namespace, service, prefix @ ..] = &labels[..] {
            match cx.get::<Service>(namespace, service) {
                Ok(Some(found)) if prefix.is_empty() => return Ok(Some(Resolved::Service(found))),
                // A later search domain may have the name.
                Ok(Some(found)) => match member(cx, &mut zone, &found, &name)? {
                    Resolved::Failed(finding) => failure = Some(Resolved::Failed(finding)),
                    resolved => return Ok(Some(resolved)),
                },
                Ok(None) => {}
                Err(error) => unreadable = Some(error),
            }
            if prefix.is_empty()
                && let Some(found) = service::with_alias(cx, namespace, service)
            {
                return Ok(Some(Resolved::Service(found)));
            }
        } else if let Some((alias, namespace)) = name
            .strip_suffix(&alias_suffix)
            .and_then(|prefix| prefix.rsplit_once('.'))
            && let Some(found) = service::with_alias(cx, namespace, alias)
        {
            return Ok(Some(Resolved::Service(found)));
        } else if let Some(address) = address(&zone, &name) {
            return Ok(Some(Resolved::Address(address)));
        }
    }
    match unreadable {
        Some(error) if failure.is_none() => Err(error),
        _ => Ok(failure),
    }
}

fn address(zone: &ClusterZone, name: &str) -> Option<IpAddr> {
    let LookupResult::Records(records) = zone.answer(name, QueryType::A) else {
        return None;
    };
    if let Some(Record::A(address)) = records.first() {
        Some(IpAddr::V4(*address))
    } else {
        None
    }
}

/// Resolves the name of one pod of a Service.
fn member(
    cx: &Context<'_>,
    zone: &mut ClusterZone,
    found: &Service,
    name: &str,
) -> Result<Resolved, Unreadable> {
    let slices = service::without_selector::slices(cx, found)?;
    zone.set(
        found.namespace(),
        found.name(),
        Some((found, &mut slices.iter().map(Arc::as_ref))),
    );
    if let Some(address) = address(zone, name) {
        return Ok(Resolved::Address(address));
    }
    let hostname = name.split('.').next().unwrap_or_default();
    let finding = Finding::broken(
        "NoPodName",
        ObjectId::of(found),
        format!("has no DNS name for {hostname}"),
    );
    let finding = match cx.get::<Pod>(found.namespace(), hostname)? {
        _ if !is_headless(found) => {
            finding.field("spec.clusterIP").evidence("only a headless Service (clusterIP: None) has names for its pods")
        }
        Some(pod) if pod.spec.as_ref().and_then(|spec| spec.subdomain.as_deref()) != Some(found.name()) => {
            finding.evidence("the subdomain of the pod is not the name of the Service; a StatefulSet sets it to spec.serviceName")
        }
        Some(pod) => finding
            .evidence("a pod has its name only while the Service selects it and it is ready, or with publishNotReadyAddresses")
            .because(cx.causes(&ObjectId::of::<Pod>(&pod))),
        None => finding.evidence("no pod has this name"),
    };
    Ok(Resolved::Failed(Box::new(finding)))
}

fn other_server(cx: &Context<'_>, pod: &Pod, host: &str) -> Finding {
    let template = cx.pod_template(pod);
    let policy = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.dns_policy.as_deref())
        .unwrap_or("ClusterFirst");
    let (wanted, with) = if uses_host_network(pod) {
        ("ClusterFirstWithHostNet", " and hostNetwork")
    } else {
        ("ClusterFirst", "")
    };
    // The node's resolver may lead to the cluster DNS, but it lacks the search domains.
    let is_complete = host
        .trim_end_matches('.')
        .ends_with(&cx.config().cluster_domain);
    let verdict = if is_complete && policy != "None" {
        Verdict::Unknown
    } else {
        Verdict::Broken
    };
    let field = template.field("spec.dnsPolicy");
    let fix = Fix::simulated(format!("use the dnsPolicy {wanted}"));
    let message = format!(
        "does not ask the cluster DNS for {host}: it has the dnsPolicy {policy}{with}, and needs {wanted}"
    );
    Finding::new(verdict, "NotClusterDns", template.object, message)
        .field(field)
        .fix_field(fix, wanted)
}

/// Returns why a name that the zone lacks is not resolved. `None` if it can be a name outside of the cluster.
fn not_found(cx: &Context<'_>, pod: &Pod, host: &str) -> Option<Finding> {
    let host = host.trim_end_matches('.');
    let labels: Vec<&str> = host.split('.').collect();
    let is_internal = match labels[..] {
        [_] | [_, _, "svc", ..] => true,
        [_, namespace] => matches!(cx.get::<Namespace>("", namespace), Ok(Some(_))),
        _ => host.ends_with(&cx.config().cluster_domain),
    };
    let workload = cx.pod_template(pod).object;
    if !is_internal {
        let lookups = cx.failed_lookups(pod).ok()?;
        let failed = lookups
            .iter()
            .find(|lookup| lookup.name == host && lookup.age_seconds <= MAX_LOOKUP_SECONDS)?;
        let message = format!(
            "got {} for {host} from the upstream DNS servers {} s ago",
            failed.code, failed.age_seconds
        );
        return Some(Finding::broken("LookupFails", workload, message));
    }
    let wanted = ObjectId::named::<Service>(
        labels.get(1).copied().unwrap_or(pod.namespace()),
        labels.first()?,
    );
    let services = cx.list_visible::<Service>().items;
    let mut named: Vec<&Arc<Service>> = services
        .iter()
        .filter(|service| service.name() == wanted.name)
        .collect();
    named.sort_by_key(|service| {
        distance(service.namespace(), &wanted.namespace).unwrap_or(usize::MAX)
    });
    if let Some(other) = named.first() {
        let name = format!(
            "{}.{}.svc.{}",
            other.name(),
            other.namespace(),
            cx.config().cluster_domain
        );
        let (reason, field) = if other.namespace() == wanted.namespace {
            ("OtherName", "")
        } else {
            ("OtherNamespace", "metadata.namespace")
        };
        let message = format!(
            "is not found as {host} from namespace {}: its name is {name}",
            pod.namespace()
        );
        let fix = Fix::guess(format!("make the client connect to {name}"));
        let finding = Finding::broken(reason, ObjectId::of::<Service>(other), message)
            .field(field)
            .fix(fix);
        let line = |name: String| {
            format!(
                "namespace {} has a Service with a similar name: {name}",
                wanted.namespace
            )
        };
        return Some(finding.with_evidence(cx.similar_name(&wanted).map(line)));
    }
    Some(
        cx.not_found(&wanted)
            .evidence(format!("so the name {host} is not resolved")),
    )
}
