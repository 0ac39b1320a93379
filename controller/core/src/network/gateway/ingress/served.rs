//! Ingresses that Orlop serves, and the settings that concern all Ingresses of a namespace with the
//! same hostname.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use annotations_core::class::Dialect;
use annotations_core::reading::{Consequence, Finding, Reading, read};
use annotations_core::settings::{PathMatcher, Settings};
use api_typed::object::Object as _;
use gateway_core::model::ClientCertificate;
use k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress, IngressRule, IngressSpec};

use super::paths::has_regex_paths;
use crate::network::gateway::annotations::references::References;
use crate::network::gateway::annotations::{middleware, pairs};
use crate::network::gateway::certificates::{Fallback, Secrets};
use crate::network::gateway::classes;
use crate::network::gateway::hostname::covers;
use crate::network::gateway::solver::is_solver_path;

/// Ingress of one of Orlop's classes.
pub struct Served<'a> {
    pub ingress: &'a Ingress,
    pub spec: &'a IngressSpec,
    /// Dialect of its class.
    pub dialect: Dialect,
    pub reading: Reading,
    /// Policy for client certificates.
    pub client_certificate: Option<ClientCertificate>,
    /// Whether it is within the limits of its namespace. Otherwise it has no routes.
    pub fits: bool,
    /// Whether its own paths refuse some clients. Unlike [`Self::restricts`], it looks into the
    /// Middleware objects.
    pub refuses_clients: bool,
}

/// Work that a search has taken, by namespace.
pub type Costs = RefCell<BTreeMap<String, u64>>;

/// Hostnames of the served Ingresses.
pub struct Hosts<'a> {
    /// By hostname and namespace.
    all: BTreeMap<&'a str, BTreeMap<&'a str, Host<'a>>>,
    pub secrets: Secrets<'a>,
    /// Work that the search for shadowed paths has taken.
    pub search_costs: Costs,
    /// Work that comparing priorities across hostnames has taken. It is counted separately, because
    /// requests are refused at its limit.
    pub priority_costs: Costs,
}

/// Ingresses of a namespace with the same hostname. Canaries are omitted, because they use the
/// settings of their primary Ingress.
#[derive(Default)]
pub struct Host<'a> {
    pub hostname: &'a str,
    /// Whether the paths in the dialect of ingress-nginx are regular expressions.
    pub uses_regex: bool,
    /// Whether an Ingress has a priority of Traefik.
    pub has_priorities: bool,
    /// Whether an Ingress has Traefik's matcher for regular expressions.
    pub has_traefik_regex: bool,
    /// Ingresses, the oldest first.
    ingresses: Vec<&'a Served<'a>>,
    /// Ingresses within the limits, by [`path_key`].
    by_path: BTreeMap<(&'a str, bool), Vec<&'a Served<'a>>>,
}

pub fn rule_host(rule: &IngressRule) -> &str {
    rule.host.as_deref().unwrap_or_default()
}

/// Returns the text of a path.
pub fn path_text(path: &HTTPIngressPath) -> &str {
    path.path
        .as_deref()
        .filter(|text| !text.is_empty())
        .unwrap_or("/")
}

/// Returns the text of a path, and whether it is exact.
fn path_key(path: &HTTPIngressPath) -> (&str, bool) {
    (path_text(path), path.path_type == "Exact")
}

/// Returns the controller whose paths an Ingress with these annotations and this dialect has.
pub fn path_dialect(reading: &Reading, dialect: Dialect) -> Dialect {
    let routing = &reading.settings.routing;
    match dialect {
        _ if routing.uses_regex || routing.rewrite_target.is_some() => Dialect::Nginx,
        _ if routing.path_matcher.is_some() => Dialect::Traefik,
        Dialect::Orlop if reading.is_for_traefik => Dialect::Traefik,
        Dialect::Orlop if reading.is_for_nginx => Dialect::Nginx,
        dialect => dialect,
    }
}

/// Returns a finding that blocks all Ingresses of the same hostnames.
fn blocks_hosts(subject: &str, reason: impl std::fmt::Display) -> Finding {
    Finding::new(subject, reason, Consequence::BlocksHosts)
}

// === impl Served ===

impl<'a> Served<'a> {
    pub fn new(
        ingress: &'a Ingress,
        spec: &'a IngressSpec,
        dialect: Dialect,
        references: References<'_>,
        fits: bool,
    ) -> Self {
        let mut reading = read(pairs(&ingress.metadata), dialect);
        reading
            .findings
            .extend(classes::restriction(&references.cache, ingress));

        let policy = references.client_certificate(&reading.settings.access.client);
        let client_certificate = policy.unwrap_or_else(|problem| {
            reading
                .findings
                .push(blocks_hosts("the CA of client certificates", problem));
            None
        });
        let rules = spec.rules.as_deref().unwrap_or_default();
        if client_certificate.is_some()
            && (rules.is_empty() || rules.iter().any(|rule| rule_host(rule).is_empty()))
        {
            let reason = "each rule needs a host, because all namespaces share the handshakes \
                for other names";
            reading
                .findings
                .push(blocks_hosts("the check of client certificates", reason));
        }

        let refuses_clients = middleware::refuse_clients(references, &reading);
        Self {
            ingress,
            spec,
            dialect,
            reading,
            client_certificate,
            fits,
            refuses_clients,
        }
    }

    pub fn settings(&self) -> &Settings {
        &self.reading.settings
    }

    pub fn is_canary(&self) -> bool {
        self.settings().canary.is_enabled
    }

    /// Returns whether its annotations restrict access, or try to.
    pub fn restricts(&self) -> bool {
        self.settings().access.restricts() || self.reading.block().is_some()
    }

    /// Returns the controller whose paths it has. Without the class of another controller, its
    /// annotations tell.
    pub fn path_dialect(&self) -> Dialect {
        path_dialect(&self.reading, self.dialect)
    }

    /// Returns the hostnames that it has routes for. A default backend is for all names.
    pub fn hostnames(&self) -> BTreeSet<&'a str> {
        let any_host = self.spec.default_backend.as_ref().map(|_| "");
        self.spec
            .rules
            .iter()
            .flatten()
            .map(rule_host)
            .chain(any_host)
            .collect()
    }

    /// Returns its paths for a hostname, except the paths of cert-manager's solver.
    pub fn paths(&self, hostname: &str) -> Vec<&'a HTTPIngressPath> {
        let rules = self
            .spec
            .rules
            .iter()
            .flatten()
            .filter(|rule| rule_host(rule) == hostname);
        rules
            .flat_map(|rule| &rule.http)
            .flat_map(|http| &http.paths)
            .filter(|path| !is_solver_path(path))
            .collect()
    }

    /// Returns whether there is a port on which both Ingresses have their paths.
    pub fn shares_port(&self, other: &Served<'_>) -> bool {
        let routing = &self.settings().routing;
        let other_routing = &other.settings().routing;
        let share_http = !routing.omits_http && !other_routing.omits_http;
        let share_https = !routing.omits_https && !other_routing.omits_https;
        share_http || share_https
    }

    /// Returns the priority that Traefik gives to one of its paths.
    pub fn priority(&self, hostname: &str, path: &str) -> i64 {
        let length = "Host(``) && PathPrefix(``)".len() + hostname.len() + path.len();
        self.settings()
            .routing
            .priority
            .unwrap_or(i64::try_from(length).unwrap_or(i64::MAX))
    }

    /// Returns when its hostnames without a certificate get the default one.
    pub fn certificate_fallback(&self) -> Fallback {
        let Settings {
            redirects, routing, ..
        } = self.settings();
        match self.dialect {
            _ if routing.omits_http => Fallback::Required,
            _ if redirects.forces_https => Fallback::Always,
            Dialect::Nginx | Dialect::Traefik => Fallback::IfValid,
            Dialect::Orlop => Fallback::Never,
        }
    }

    /// Returns whether `spec.tls` applies to one of its hostnames.
    fn has_tls(&self, hostname: &str) -> bool {
        let mut lists = self
            .spec
            .tls
            .iter()
            .flatten()
            .map(|tls| tls.hosts.as_deref().unwrap_or_default());
        lists.any(|hosts| hosts.is_empty() || hosts.iter().any(|listed| covers(listed, hostname)))
    }
}

// === impl Hosts ===

impl<'a> Hosts<'a> {
    /// Indexes Ingresses, which are sorted by age.
    pub fn new(served: &'a [Served<'a>]) -> Self {
        let mut hosts = BTreeMap::<&str, BTreeMap<&str, Host<'a>>>::new();
        let mut secrets = Secrets::default();
        for entry in served {
            if entry.fits {
                secrets.add(entry.ingress, &entry.hostnames());
            }
            for hostname in entry.hostnames() {
                let host = hosts
                    .entry(hostname)
                    .or_default()
                    .entry(entry.ingress.namespace())
                    .or_default();
                host.hostname = hostname;
                if !entry.is_canary() {
                    host.add(entry);
                }
            }
        }
        Self {
            all: hosts,
            secrets,
            search_costs: RefCell::default(),
            priority_costs: RefCell::default(),
        }
    }

    /// Returns the hostnames of an Ingress.
    pub fn for_ingress(&self, served: &Served<'a>) -> Vec<&Host<'a>> {
        let namespace = served.ingress.namespace();
        served
            .hostnames()
            .into_iter()
            .filter_map(|name| self.all.get(name)?.get(namespace))
            .collect()
    }

    /// Returns the wildcard for a hostname and the rules without a host, as far as a namespace has
    /// them.
    pub fn wider(&self, hostname: &str, namespace: &str) -> Vec<&Host<'a>> {
        let wildcard = hostname
            .split_once('.')
            .map(|(_, parent)| format!("*.{parent}"));
        let names = wildcard
            .as_deref()
            .into_iter()
            .chain([""])
            .filter(|name| *name != hostname);
        names
            .filter_map(|name| self.all.get(name)?.get(namespace))
            .collect()
    }

    /// Returns the name with or without `www.` that an Ingress redirects to one of its hostnames.
    /// Ingresses of other namespaces do not matter here: the owner of the name gets it.
    pub fn www_alias(&self, served: &Served<'_>, hostname: &str) -> Option<String> {
        if !served.settings().redirects.from_www || hostname.is_empty() || hostname.starts_with('*')
        {
            return None;
        }

        let alias = match hostname.strip_prefix("www.") {
            Some(domain) => domain.to_owned(),
            None => format!("www.{hostname}"),
        };
        if self.is_used_in(&alias, served.ingress.namespace()) {
            return None;
        }
        Some(alias)
    }

    /// Returns whether an Ingress of a namespace has exactly this hostname.
    pub fn is_used_in(&self, hostname: &str, namespace: &str) -> bool {
        self.all
            .get(hostname)
            .is_some_and(|hosts| hosts.contains_key(namespace))
    }
}

// === impl Host ===

impl<'a> Host<'a> {
    fn add(&mut self, served: &'a Served<'a>) {
        self.ingresses.push(served);
        if !served.fits {
            return;
        }

        let routing = &served.settings().routing;
        self.uses_regex |= routing.uses_regex;
        self.has_priorities |= routing.priority.is_some();
        self.has_traefik_regex |= routing.path_matcher == Some(PathMatcher::Regex);
        for path in served.paths(self.hostname) {
            self.uses_regex |= has_regex_paths(routing, path);
            self.by_path.entry(path_key(path)).or_default().push(served);
        }
    }

    /// Returns the paths of the Ingresses that are within the limits.
    pub fn paths(&self) -> Vec<(&'a Served<'a>, &'a HTTPIngressPath)> {
        let mut paths = Vec::new();
        for entry in self.ingresses.iter().copied().filter(|entry| entry.fits) {
            paths.extend(
                entry
                    .paths(self.hostname)
                    .into_iter()
                    .map(|path| (entry, path)),
            );
        }
        paths
    }

    pub fn has_tls(&self) -> bool {
        self.ingresses
            .iter()
            .any(|entry| entry.has_tls(self.hostname))
    }

    /// Returns the policy for client certificates, with the Ingress that it is from: the oldest
    /// that has one.
    pub fn client_certificate(&self) -> Option<(&'a Served<'a>, &'a ClientCertificate)> {
        self.ingresses
            .iter()
            .copied()
            .find_map(|entry| Some((entry, entry.client_certificate.as_ref()?)))
    }

    /// Returns the Ingress whose backend terminates TLS. There is none if that would bypass a
    /// restriction.
    pub fn passthrough(&self) -> Option<&'a Served<'a>> {
        let wanted = self
            .ingresses
            .iter()
            .copied()
            .find(|entry| entry.fits && entry.settings().backend.is_passthrough)?;
        if self.hostname.is_empty() || self.ingresses.iter().any(|entry| entry.restricts()) {
            return None;
        }
        Some(wanted)
    }

    /// Returns why all Ingresses of the hostname are blocked.
    pub fn block(&self) -> Option<Finding> {
        self.ingresses.iter().find_map(|entry| {
            let name = entry.ingress.name();
            let reason = match entry.reading.block() {
                Some(finding) if finding.consequence == Consequence::BlocksHosts => {
                    format!(
                        "Ingress {name} has it for the same hostname: {}",
                        finding.reason
                    )
                }
                // It has no routes, so its requests would go to the others.
                _ if !entry.fits && entry.restricts() => {
                    format!(
                        "Ingress {name} has it for the same hostname, and exceeds the limits of \
                         the namespace"
                    )
                }
                _ if entry.refuses_clients && self.ignores_priority_of(entry) => {
                    format!(
                        "Ingress {name} has it with a router.priority, which does not order \
                         regular expressions"
                    )
                }
                _ => return None,
            };
            Some(blocks_hosts("a restriction of access", reason))
        })
    }

    /// Returns whether the priority of an Ingress may have decided about requests that Orlop gives
    /// to another one.
    pub fn ignores_priority_of(&self, served: &Served<'_>) -> bool {
        served.settings().routing.priority.is_some()
            && (self.has_traefik_regex || self.uses_regex)
            && self.ingresses.len() > 1
    }

    /// Returns the Ingress that gets this path, among those that have it on a port of `served`: one
    /// that refuses some clients comes first, then the priority decides, and last the age.
    pub fn first_with(
        &self,
        path: &'a HTTPIngressPath,
        served: &Served<'_>,
    ) -> Option<&'a Served<'a>> {
        let candidates = self
            .by_path
            .get(&path_key(path))?
            .iter()
            .copied()
            .filter(|candidate| candidate.shares_port(served));
        let rank =
            |candidate: &&Served<'_>| Reverse(candidate.priority(self.hostname, path_text(path)));
        candidates.min_by_key(|candidate| (!candidate.refuses_clients, rank(candidate)))
    }

    /// Returns an Ingress that has a prefix of this path with a higher priority, so that Traefik
    /// gives it all requests. It never takes them from an Ingress that refuses some clients, unless
    /// it does so too.
    pub fn outranking(
        &self,
        path: &'a HTTPIngressPath,
        served: &Served<'_>,
    ) -> Option<&'a Served<'a>> {
        if !self.has_priorities || self.has_traefik_regex || self.uses_regex {
            return None;
        }

        let text = path_text(path);
        let priority = served.priority(self.hostname, text);
        let prefixes = (1..=text.len()).filter_map(|length| Some((text.get(..length)?, false)));
        prefixes
            .chain([path_key(path)])
            .find_map(|(prefix, is_exact)| {
                self.by_path
                    .get(&(prefix, is_exact))?
                    .iter()
                    .copied()
                    .find(|candidate| {
                        candidate.priority(self.hostname, prefix) > priority
                            && candidate.path_dialect() == Dialect::Traefik
                            && candidate.settings().routing.path_matcher != Some(PathMatcher::Exact)
                            && candidate.shares_port(served)
                            && (candidate.refuses_clients || !served.refuses_clients)
                    })
            })
    }
}
