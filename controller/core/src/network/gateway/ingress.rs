//! Ingress controller: translates the Ingresses of Orlop's classes, and writes the addresses of the nodes to their status.
//!
//! All these Ingresses share the ports 80 and 443. Each hostname has one virtual host on each port. All hosts of a port
//! share one route table, so the fragment of an Ingress does not depend on other Ingresses.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use api::rbac::{READ, Rule};
use api_typed::load_balancer::{is_excluded, node_address};
use api_typed::node::is_node_ready;
use api_typed::object::Object as _;
use gateway_core::fragment::{Address, Attachment, Fragment, Host};
use gateway_core::model::{Backend, Filter, Match, PathMatch, Protocol, Redirect, Route, VirtualHost};
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::networking::v1::{Ingress, IngressBackend, IngressClass, IngressRule, IngressSpec};
use serde_json::json;

use super::classes::IS_DEFAULT;
use super::publisher::{Publication, Publisher, by_age, only_key, source};
use super::service_port::{self, PortRef};
use super::tls_cache::TlsReader;
use super::{CONTROLLER_NAME, annotations, certificates, solver};
use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller};
use crate::framework::plan::{InvolvedObject, Plan, PlannedWrite, merge_patch_at_revision};
use crate::framework::watches::Watches;

/// Deprecated annotation of an Ingress with the name of its class.
const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";
const HTTP_PORT: u16 = 80;
const HTTPS_PORT: u16 = 443;
/// Ports of the nodes on which Ingresses are served.
pub const PORTS: [u16; 2] = [HTTP_PORT, HTTPS_PORT];
/// Maximum size of the Ingresses of a namespace.
const MAX_PER_NAMESPACE: Size = Size { hosts: 1000, shared_routes: 100 };

/// Controller of Ingresses.
pub struct IngressController(Publisher);

/// Translation of one Ingress.
struct Translation<'a> {
    ingress: &'a Ingress,
    spec: &'a IngressSpec,
    fragment: Fragment,
    problems: Vec<String>,
}

/// Size of Ingresses.
#[derive(Clone, Copy, Default)]
struct Size {
    /// Number of hostnames in `rules` and `tls`.
    hosts: usize,
    /// Number of routes without an exact hostname. Requests for the hostnames of others are compared with them too.
    shared_routes: usize,
}

// === impl IngressController ===

impl Default for IngressController {
    fn default() -> Self {
        Self(Publisher::new("orlop-ingress-"))
    }
}

impl Controller for IngressController {
    const NAME: &'static str = "ingress-controller";
    const RULES: &'static [Rule] = &[
        Rule { group: "networking.k8s.io", resources: &["ingressclasses", "ingresses"], verbs: READ },
        Rule { group: "networking.k8s.io", resources: &["ingresses/status"], verbs: &["patch"] },
        Rule { group: "", resources: &["nodes", "services"], verbs: READ },
        Rule { group: "", resources: &["secrets"], verbs: &["create", "delete", "get", "list", "patch"] },
    ];

    fn watches(w: &mut impl Watches<Self>) {
        let if_used = |cache: &Cache| cache.all::<Ingress>().next().map(|_| only_key()).unwrap_or_default();
        w.all_metadata(|controller, change| controller.0.keys(change))
            .maps::<Ingress>(|_, _| only_key())
            .maps::<IngressClass>(move |_, change| if_used(&change.cache))
            .maps::<Service>(move |_, change| if_used(&change.cache))
            .when(|change| change.differs(|service| &service.spec))
            .maps::<Node>(move |_, change| if_used(&change.cache))
            .when(|change| change.differs(published_address));
    }

    fn reconcile(&self, cache: &Cache, _: &Key, cx: &mut Context) -> Plan {
        self.0.plan(cx, |tls, publication| translate(cache, tls, publication))
    }
}

fn translate(cache: &Cache, tls: &TlsReader, publication: &mut Publication<'_>) {
    let addresses: Vec<String> = cache.all::<Node>().filter_map(|node| published_address(node)).collect();
    let mut sizes = BTreeMap::<&str, Size>::new();
    for ingress in by_age::<Ingress>(cache) {
        let Some(spec) = ingress.spec.as_ref().filter(|_| is_served(cache, ingress)) else {
            if publication.was_published(ingress.uid()) {
                publication.write(status(ingress, &[]));
            }
            continue;
        };
        let fits = sizes.entry(ingress.namespace()).or_default().try_add(spec);
        let (mut fragment, problems) = if fits {
            let mut translation = Translation::new(cache, ingress, spec, tls);
            translation.add_routes(cache);
            (translation.fragment, translation.problems)
        } else {
            let Size { hosts, shared_routes } = MAX_PER_NAMESPACE;
            let problem = format!(
                "not served: the Ingresses of a namespace can have {hosts} hostnames, and {shared_routes} paths \
                 without an exact hostname"
            );
            (Fragment::default(), vec![problem])
        };
        let has_host = publication.claims.restrict_ingress(ingress, &mut fragment);
        let published = publication.publish(&InvolvedObject::of(ingress), &fragment, problems);
        publication
            .write(status(ingress, if fits && has_host && published.is_ok() { &addresses } else { &[] }));
    }
}

/// Whether Orlop serves an Ingress: its class is one of Orlop's, or it names none and only such classes are the default.
pub fn is_served(cache: &Cache, ingress: &Ingress) -> bool {
    let is_ours = |class: &IngressClass| {
        class.spec.as_ref().and_then(|spec| spec.controller.as_deref()) == Some(CONTROLLER_NAME)
    };
    let field = ingress.spec.as_ref().and_then(|spec| spec.ingress_class_name.as_deref());
    // Admission sets the field of an Ingress that is created without a class; a later annotation overrides that.
    let has_our_class = match ingress.annotation(CLASS_ANNOTATION).or(field) {
        Some(class) => cache.named::<IngressClass>("", class).is_some_and(|class| is_ours(class)),
        None => {
            let classes = cache.all::<IngressClass>();
            let mut defaults =
                classes.filter(|class| class.annotation(IS_DEFAULT) == Some("true")).peekable();
            defaults.peek().is_some() && defaults.all(|class| is_ours(class))
        }
    };
    has_our_class && !ingress.is_terminating()
}

/// Returns the address of a node that clients should use.
fn published_address(node: &Node) -> Option<String> {
    node_address(node)
        .filter(|_| is_node_ready(node) && !is_excluded(node))
        .map(|address| address.to_string())
}

/// Returns the write that sets the addresses in the status, unless it has them.
fn status(ingress: &Ingress, addresses: &[String]) -> Option<PlannedWrite> {
    let current = ingress.status.as_ref().and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
    if current.into_iter().flatten().map(|entry| entry.ip.as_ref()).eq(addresses.iter().map(Some)) {
        return None;
    }
    let entries: Vec<_> = addresses.iter().map(|ip| json!({"ip": ip})).collect();
    let body = json!({"status": {"loadBalancer": {"ingress": (!entries.is_empty()).then_some(entries)}}});
    Some(merge_patch_at_revision::<Ingress>(&ingress.metadata, Some("status"), body))
}

fn route_table(port: u16) -> String {
    format!("ingress:{port}")
}

fn rule_host(rule: &IngressRule) -> &str {
    rule.host.as_deref().unwrap_or_default()
}

// === impl Size ===

impl Size {
    /// Adds an Ingress, unless the sum would exceed [`MAX_PER_NAMESPACE`]. Returns whether it was added.
    fn try_add(&mut self, spec: &IngressSpec) -> bool {
        let rules = spec.rules.as_deref().unwrap_or_default();
        let default = usize::from(spec.default_backend.is_some());
        let names = rules.len() + default;
        // An entry without hosts applies to all hostnames of the Ingress.
        let tls = spec.tls.iter().flatten().map(|it| it.hosts.as_ref().map_or(0, Vec::len));
        let tls: usize = tls.map(|count| if count == 0 { names } else { count }).sum();
        let shared = rules.iter().filter(|it| rule_host(it).is_empty() || rule_host(it).starts_with('*'));
        let shared: usize = shared.map(|it| it.http.as_ref().map_or(1, |http| http.paths.len())).sum();
        let sum =
            Self { hosts: self.hosts + names + tls, shared_routes: self.shared_routes + default + shared };
        let fits =
            sum.hosts <= MAX_PER_NAMESPACE.hosts && sum.shared_routes <= MAX_PER_NAMESPACE.shared_routes;
        if fits {
            *self = sum;
        }
        fits
    }
}

// === impl Translation ===

impl<'a> Translation<'a> {
    /// Begins a translation with the virtual hosts.
    fn new(cache: &Cache, ingress: &'a Ingress, spec: &'a IngressSpec, tls: &TlsReader) -> Self {
        let fragment = Fragment { source: source(ingress), ..Fragment::default() };
        let mut translation = Self { ingress, spec, fragment, problems: Vec::new() };
        let hostnames = translation.hostnames();
        for hostname in &hostnames {
            translation.add_host(HTTP_PORT, hostname, Protocol::Http(Vec::new()));
        }
        let found = certificates::of_ingress(cache, ingress, tls, &hostnames);
        for (hostname, settings) in found.hosts {
            translation.add_host(HTTPS_PORT, hostname, Protocol::Https(settings, Vec::new()));
        }
        translation.fragment.certificates = found.certificates;
        translation.problems = found.problems;
        translation
    }

    /// Returns the hostnames that the Ingress has routes for. A default backend is for all names.
    fn hostnames(&self) -> BTreeSet<&'a str> {
        let all = self.spec.default_backend.as_ref().map(|_| "");
        self.spec.rules.iter().flatten().map(rule_host).chain(all).collect()
    }

    fn add_host(&mut self, port: u16, hostname: &str, protocol: Protocol) {
        let host =
            VirtualHost { route_table: Some(route_table(port)), ..VirtualHost::new(hostname, protocol) };
        self.fragment.hosts.push(Host {
            id: format!("{hostname}:{port}"),
            address: Address::All,
            port,
            host,
        });
    }

    fn report(&mut self, problem: impl Display) {
        let problem = problem.to_string();
        if !self.problems.contains(&problem) {
            self.problems.push(problem);
        }
    }

    fn add_routes(&mut self, cache: &Cache) {
        let (spec, meta) = (self.spec, &self.ingress.metadata);
        let max_body_bytes = annotations::max_body_bytes(meta).map_err(|problem| self.report(problem));
        let redirects =
            annotations::ssl_redirect(meta).map_err(|problem| self.report(problem)).unwrap_or(false);
        let template = Route {
            name: format!("Ingress/{}/{}", self.ingress.namespace(), self.ingress.name()),
            single_label_wildcard: true,
            max_body_bytes: max_body_bytes.unwrap_or_default(),
            ..Route::default()
        };
        for rule in spec.rules.iter().flatten() {
            let paths = || rule.http.iter().flat_map(|http| &http.paths);
            for path in paths().filter(|path| solver::is_solver_path(path)) {
                let backends = vec![self.backend(cache, &path.backend)];
                let path = PathMatch::Exact(path.path.clone().unwrap_or_default());
                let route =
                    Route { matches: vec![Match { path, ..Match::default() }], backends, ..template.clone() };
                self.attach(
                    Attachment { routes: vec![route], ..Attachment::default() },
                    rule_host(rule),
                    false,
                );
            }
            let routes = paths().filter(|path| !solver::is_solver_path(path)).map(|path| {
                let text =
                    path.path.clone().filter(|text| !text.is_empty()).unwrap_or_else(|| "/".to_owned());
                // `ImplementationSpecific` is a prefix too.
                let matched =
                    if path.path_type == "Exact" { PathMatch::Exact(text) } else { PathMatch::Prefix(text) };
                let matches = vec![Match { path: matched, ..Match::default() }];
                Route { matches, backends: vec![self.backend(cache, &path.backend)], ..template.clone() }
            });
            let attachment = Attachment { routes: routes.collect(), ..Attachment::default() };
            self.attach(attachment, rule_host(rule), redirects);
        }
        if let Some(backend) = &spec.default_backend {
            let route = Route { backends: vec![self.backend(cache, backend)], ..template };
            // For its own hostnames, it has precedence over the default backends of older Ingresses.
            for hostname in self.hostnames() {
                let attachment =
                    Attachment { routes: vec![route.clone()], is_fallback: true, ..Attachment::default() };
                self.attach(attachment, hostname, redirects);
            }
        }
    }

    /// Restricts routes to a hostname, and adds them to the route tables of both ports.
    fn attach(&mut self, mut attachment: Attachment, hostname: &str, redirects: bool) {
        if !hostname.is_empty() {
            attachment.routes.iter_mut().for_each(|route| route.hostnames = vec![hostname.to_owned()]);
        }
        attachment.route_tables = vec![route_table(HTTPS_PORT)];
        if redirects {
            let mut plain = Attachment { route_tables: vec![route_table(HTTP_PORT)], ..attachment.clone() };
            for route in &mut plain.routes {
                route.filters.insert(0, Filter::Redirect(Redirect::to_https()));
            }
            self.fragment.attachments.push(plain);
        } else {
            attachment.route_tables.push(route_table(HTTP_PORT));
        }
        self.fragment.attachments.push(attachment);
    }

    fn backend(&mut self, cache: &Cache, backend: &IngressBackend) -> Backend {
        let port = backend.service.as_ref().and_then(|service| Some((&service.name, service.port.as_ref()?)));
        let found = port.ok_or(service_port::BackendError::NotAService).and_then(|(service, port)| {
            let port = match port.name.as_deref().filter(|name| !name.is_empty()) {
                Some(name) => PortRef::Name(name),
                None => PortRef::Number(port.number.unwrap_or_default()),
            };
            service_port::find(cache, &Key::new(self.ingress.namespace(), service.as_str()), port)
        });
        let port = found.map_err(|problem| self.report(problem)).ok();
        let service = port.map(|port| service_port::add(&mut self.fragment, port));
        Backend { service, weight: 1, filters: Vec::new() }
    }
}

#[cfg(test)]
mod tests;
