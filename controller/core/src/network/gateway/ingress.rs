//! Ingress controller: translates the Ingresses of Orlop's classes, and writes the addresses of the
//! nodes to their status.
//!
//! All these Ingresses share the ports 80 and 443. Each hostname has one virtual host on each port.
//! All hosts of a port share one route table, so the fragment of an Ingress depends only on the
//! Ingresses in its namespace that match its hostnames.

mod backends;
pub(crate) mod dry_run;
pub(crate) mod paths;
mod routes;
pub(crate) mod served;
mod shadowing;

use std::collections::BTreeMap;
use std::fmt::Display;

use annotations_core::class::{self, CLASS_ANNOTATION, Class, Dialect, NotServed};
use annotations_core::reading::Finding;
use api::rbac::{READ, Rule};
use api_typed::gateway_api::{self, GrpcRoute, HttpRoute};
use api_typed::object::Object as _;
use api_typed::traefik::{self, Middleware};
use gateway_core::fragment::{Address, Fragment, Host};
use gateway_core::model::{Protocol, VirtualHost};
use k8s_openapi::api::core::v1::{Namespace, Node, Service};
use k8s_openapi::api::networking::v1::{Ingress, IngressClass, IngressSpec, NetworkPolicy};
use serde_json::json;

use self::served::{Hosts, Served, rule_host};
use super::annotations::blocked;
use super::annotations::references::References;
use super::publisher::{Publication, Publisher, by_age, only_key, source};
use super::tls_cache::TlsReader;
use super::{certificates, classes};
use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::plan::{InvolvedObject, Plan, PlannedWrite, status_patch};
use crate::framework::time::add_seconds;
use crate::framework::watches::Watches;
use crate::network::public_addresses;

const HTTP_PORT: u16 = 80;
const HTTPS_PORT: u16 = 443;
/// Ports of the nodes on which Ingresses are served.
pub const PORTS: [u16; 2] = [HTTP_PORT, HTTPS_PORT];
/// Start of the name of the Secret with the fragment of an Ingress. The UID follows.
pub const SECRET_PREFIX: &str = "orlop-ingress-";
/// Maximum size of the Ingresses of a namespace.
const MAX_PER_NAMESPACE: Size = Size {
    hosts: 1000,
    shared_routes: 100,
};
/// Maximum number of problems in the event of an Ingress.
const MAX_PROBLEMS: usize = 30;

/// Controller of Ingresses.
pub struct IngressController(Publisher);

/// Translation of one Ingress.
struct Translation<'a> {
    ingress: &'a Ingress,
    spec: &'a IngressSpec,
    served: &'a Served<'a>,
    hosts: &'a Hosts<'a>,
    references: References<'a>,
    fragment: Fragment,
    /// Settings that are not obeyed. They become problems at the end.
    findings: Vec<Finding>,
    /// Size of the routes so far, as JSON.
    route_bytes: usize,
    problems: Vec<String>,
}

/// Size of Ingresses.
#[derive(Clone, Copy, Default)]
struct Size {
    /// Number of hostnames in `rules` and `tls`.
    hosts: usize,
    /// Number of routes without an exact hostname. Requests for the hostnames of others are
    /// compared with them too.
    shared_routes: usize,
}

// === impl IngressController ===

impl Default for IngressController {
    fn default() -> Self {
        Self(Publisher::new(SECRET_PREFIX))
    }
}

impl Controller for IngressController {
    const NAME: &'static str = "ingress-controller";
    const RULES: &'static [Rule] = &[
        rule(
            "networking.k8s.io",
            &["ingressclasses", "ingresses", "networkpolicies"],
            READ,
        ),
        rule(gateway_api::GROUP, &["grpcroutes", "httproutes"], READ),
        rule("networking.k8s.io", &["ingresses/status"], &["patch"]),
        rule("", &["namespaces", "nodes", "services"], READ),
        rule(traefik::GROUP, &["middlewares"], READ),
        rule("", &["configmaps"], &["get"]),
        rule(
            "",
            &["secrets"],
            &["create", "delete", "get", "list", "patch"],
        ),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        let if_used = |cache: &Cache| {
            if cache.all::<Ingress>().next().is_some() {
                only_key()
            } else {
                Vec::new()
            }
        };

        w.all_metadata(|controller, change| controller.0.keys(change))
            .maps::<Ingress>(|_, _| only_key())
            .maps::<IngressClass>(move |_, change| if_used(&change.cache))
            .maps::<Middleware>(move |_, change| if_used(&change.cache))
            // These three can protect the Service of an authentication server.
            .maps::<NetworkPolicy>(move |_, change| if_used(&change.cache))
            .maps::<HttpRoute>(move |_, change| if_used(&change.cache))
            .when(|change| {
                change.differs(|route| (route.metadata.generation, &route.metadata.annotations))
            })
            .maps::<GrpcRoute>(move |_, change| if_used(&change.cache))
            .when(|change| {
                change.differs(|route| (route.metadata.generation, &route.metadata.annotations))
            })
            .maps::<Namespace>(move |_, change| if_used(&change.cache))
            .when(|change| change.differs(|namespace| &namespace.metadata.labels))
            .maps::<Service>(move |_, change| if_used(&change.cache))
            .when(|change| change.differs(|service| (&service.spec, &service.metadata.annotations)))
            .maps::<Node>(move |_, change| if_used(&change.cache))
            .when(|change| change.differs(public_addresses::offered));
    }

    fn reconcile(&self, cache: &Cache, _: &Key, cx: &mut Context) -> Plan {
        // Without its routes a Service would look unprotected, and without its Middleware an
        // Ingress would be blocked.
        if cache.is_listing::<HttpRoute>()
            || cache.is_listing::<GrpcRoute>()
            || cache.is_listing::<Middleware>()
        {
            return Plan::with_requeue(add_seconds(cx.now, 1));
        }

        self.0
            .plan(cx, |tls, publication| translate(cache, tls, publication))
    }
}

fn translate(cache: &Cache, tls: &TlsReader, publication: &mut Publication<'_>) {
    let addresses = public_addresses::select(cache.all::<Node>().map(AsRef::as_ref));
    let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    let served = served_ingresses(cache, tls, &mut |ingress, reason| {
        if publication.was_published(ingress.uid()) {
            publication.write(status(ingress, &[]));
        }
        if let Some(problem @ NotServed::MissingClass(_)) = reason {
            publication.report_unserved(&InvolvedObject::new(ingress), problem.to_string());
        }
    });

    let hosts = Hosts::new(&served);
    for entry in &served {
        let references = References {
            cache: *cache,
            tls,
            namespace: entry.ingress.namespace(),
        };
        let (mut fragment, problems) = fragment(entry, &hosts, references, publication);
        let has_host = publication
            .claims
            .restrict_ingress(entry.ingress, &mut fragment);
        if !entry.fits {
            let listed = entry
                .spec
                .tls
                .iter()
                .flatten()
                .flat_map(|tls| tls.hosts.iter().flatten());
            let hostnames = listed.map(String::as_str).chain(entry.hostnames());
            publication
                .claims
                .keep(entry.ingress, &fragment.source, hostnames);
        }

        let published =
            publication.publish(&InvolvedObject::new(entry.ingress), &fragment, problems);
        let is_reachable = entry.fits && has_host && published.is_ok();
        publication.write(status(
            entry.ingress,
            if is_reachable { &addresses } else { &[] },
        ));
    }
}

/// Returns the Ingresses of Orlop's classes, the oldest first. `skip` gets the others.
fn served_ingresses<'a>(
    cache: &Cache<'a>,
    tls: &TlsReader,
    skip: &mut dyn FnMut(&Ingress, Option<NotServed>),
) -> Vec<Served<'a>> {
    let classes = classes::all(cache);
    let mut sizes = BTreeMap::<&str, Size>::new();
    let mut served = Vec::new();
    for ingress in by_age::<Ingress>(cache) {
        match (dialect(&classes, ingress), &ingress.spec) {
            // Also while it is terminating: a shorter path of another Ingress would get its
            // requests without its restrictions.
            (Ok(dialect), Some(spec)) => {
                let references = References {
                    cache: *cache,
                    tls,
                    namespace: ingress.namespace(),
                };
                let fits = sizes.entry(ingress.namespace()).or_default().try_add(spec);
                served.push(Served::new(ingress, spec, dialect, references, fits));
            }
            (dialect, _) => skip(ingress, dialect.err()),
        }
    }
    served
}

/// Returns the fragment of an Ingress, and its problems.
fn fragment<'a>(
    served: &'a Served<'a>,
    hosts: &'a Hosts<'a>,
    references: References<'a>,
    publication: &Publication<'_>,
) -> (Fragment, Vec<String>) {
    if !served.fits {
        let Size {
            hosts,
            shared_routes,
        } = MAX_PER_NAMESPACE;
        let problem = format!(
            "not served: the Ingresses of a namespace can have {hosts} hostnames, and \
             {shared_routes} paths without an exact hostname"
        );
        return (
            Fragment {
                source: source(served.ingress),
                ..Fragment::default()
            },
            vec![problem],
        );
    }

    let translate = |block: Option<Finding>| {
        let mut translation = Translation::new(served, hosts, references);
        translation.add_routes(block);
        (translation.fragment, translation.problems)
    };
    let (fragment, problems) = translate(None);

    // If a restricted Ingress is too large, block it. Routes that respond with status 503 are
    // small, and keep its requests from reaching other Ingresses.
    if served.restricts()
        && let Err(problem) = publication.check_size(&fragment)
    {
        return translate(Some(blocked("a restriction of access", problem)));
    }
    (fragment, problems)
}

/// Returns the dialect of an Ingress.
///
/// # Errors
/// If Orlop does not serve it.
pub fn dialect(classes: &[Class], ingress: &Ingress) -> Result<Dialect, NotServed> {
    let field = ingress
        .spec
        .as_ref()
        .and_then(|spec| spec.ingress_class_name.as_deref());
    class::dialect(field, ingress.annotation(CLASS_ANNOTATION), classes)
}

/// Whether Orlop serves an Ingress.
pub fn is_served(cache: &Cache, ingress: &Ingress) -> bool {
    dialect(&classes::all(cache), ingress).is_ok()
}

/// Returns the write that sets the addresses in the status, unless it has them.
fn status(ingress: &Ingress, addresses: &[String]) -> Option<PlannedWrite> {
    let current = ingress
        .status
        .as_ref()
        .and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
    if current
        .into_iter()
        .flatten()
        .map(|entry| entry.ip.as_ref())
        .eq(addresses.iter().map(Some))
    {
        return None;
    }

    let entries: Vec<_> = addresses.iter().map(|ip| json!({"ip": ip})).collect();
    let entries = if entries.is_empty() {
        None
    } else {
        Some(entries)
    };
    let body = json!({"status": {"loadBalancer": {"ingress": entries}}});
    Some(status_patch::<Ingress>(&ingress.metadata, body))
}

fn route_table(port: u16) -> String {
    format!("ingress:{port}")
}

fn host(port: u16, hostname: &str, protocol: Protocol) -> Host {
    let is_http = matches!(protocol, Protocol::Http(_) | Protocol::Https(..));
    let host = VirtualHost {
        route_table: is_http.then(|| route_table(port)),
        ..VirtualHost::new(hostname, protocol)
    };
    Host {
        id: host_id(hostname, port),
        address: Address::All,
        port,
        host,
    }
}

fn host_id(hostname: &str, port: u16) -> String {
    format!("{hostname}:{port}")
}

// === impl Size ===

impl Size {
    /// Adds an Ingress, unless the sum would exceed [`MAX_PER_NAMESPACE`]. Returns whether it was
    /// added.
    fn try_add(&mut self, spec: &IngressSpec) -> bool {
        let rules = spec.rules.as_deref().unwrap_or_default();
        let default = usize::from(spec.default_backend.is_some());
        let names = rules.len() + default;
        // An entry without hosts applies to all hostnames of the Ingress.
        let tls = spec
            .tls
            .iter()
            .flatten()
            .map(|tls| tls.hosts.as_ref().map_or(0, Vec::len));
        let tls: usize = tls
            .map(|count| if count == 0 { names } else { count })
            .sum();

        let shared = rules
            .iter()
            .filter(|rule| rule_host(rule).is_empty() || rule_host(rule).starts_with('*'));
        let shared: usize = shared
            .map(|rule| rule.http.as_ref().map_or(1, |http| http.paths.len()))
            .sum();

        let sum = Self {
            hosts: self.hosts + names + tls,
            shared_routes: self.shared_routes + default + shared,
        };
        let fits = sum.hosts <= MAX_PER_NAMESPACE.hosts
            && sum.shared_routes <= MAX_PER_NAMESPACE.shared_routes;
        if fits {
            *self = sum;
        }
        fits
    }
}

// === impl Translation ===

impl<'a> Translation<'a> {
    /// Begins a translation with the virtual hosts.
    fn new(served: &'a Served<'a>, hosts: &'a Hosts<'a>, references: References<'a>) -> Self {
        let ingress = served.ingress;
        let spec = served.spec;
        let hostnames = served.hostnames();
        let aliases: Vec<String> = hostnames
            .iter()
            .filter_map(|name| hosts.www_alias(served, name))
            .collect();
        let names = (&hostnames, &aliases[..]);
        let fallback = served.certificate_fallback();
        let tls_settings =
            certificates::of_ingress(ingress, names, fallback, &hosts.secrets, references.tls);

        let fragment = Fragment {
            source: source(ingress),
            certificates: tls_settings.certificates,
            ..Fragment::default()
        };
        let findings = Vec::new();
        let problems = tls_settings.problems;
        let mut translation = Self {
            ingress,
            spec,
            served,
            hosts,
            references,
            fragment,
            findings,
            route_bytes: 0,
            problems,
        };

        for hostname in &hostnames {
            translation.add_host(HTTP_PORT, hostname, Protocol::Http(Vec::new()));
        }
        for (hostname, settings) in tls_settings.hosts {
            translation.add_host(HTTPS_PORT, hostname, Protocol::Https(settings, Vec::new()));
        }
        translation
    }

    fn add_host(&mut self, port: u16, hostname: &str, protocol: Protocol) {
        self.fragment.hosts.push(host(port, hostname, protocol));
    }

    fn report(&mut self, problem: impl Display) {
        let problem = problem.to_string();
        if self.problems.len() < MAX_PROBLEMS && !self.problems.contains(&problem) {
            self.problems.push(problem);
        }
    }
}

#[cfg(test)]
mod tests;
