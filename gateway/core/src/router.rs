//! Listeners, virtual hosts and routes, compiled for lookup.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use http::request::Parts;

use crate::filter::{Canary, Filter};
use crate::hostname::HostnameMap;
use crate::hostname_users::{HostnameUsers, is_gateway};
use crate::matcher::Matcher;
use crate::model::{self, Match, PathMatch, Protocol, Retry, ServerTls, Timeouts};
use crate::pattern::Patterns;
use crate::route_error::RouteError;

/// All listeners of a configuration.
#[derive(Debug, Default)]
pub struct Router {
    listeners: BTreeMap<SocketAddr, Listener>,
    node_addresses: BTreeSet<IpAddr>,
    hostname_users: Arc<HostnameUsers>,
    patterns: Patterns,
    /// Names of the routes, by [`Route::index`]. A name can occur several times.
    pub route_names: Vec<String>,
    /// TLS settings of the virtual hosts, by [`VirtualHost::tls`].
    pub server_tls: Vec<ServerTls>,
    /// Messages about invalid parts of routes. An invalid match never matches; an invalid filter causes status 500.
    pub problems: BTreeSet<String>,
}

/// Compiled [`model::Listener`].
#[derive(Debug, Default)]
pub struct Listener {
    /// Whether connections begin with a TLS handshake.
    pub uses_tls: bool,
    /// Whether one of its hosts relays whole connections.
    relays: bool,
    hosts: HostnameMap<VirtualHost>,
    /// Source ranges of all its hosts. `None` if one of them admits all clients.
    source_ranges: Option<Vec<model::IpNet>>,
}

/// Compiled [`model::VirtualHost`].
#[derive(Debug)]
pub struct VirtualHost {
    /// Hostname, which identifies it within its listener.
    pub hostname: Arc<str>,
    /// Index in [`Router::server_tls`], if the gateway terminates TLS.
    pub tls: Option<usize>,
    /// Whether routes are selected for requests, and not for whole connections.
    pub is_http: bool,
    /// Filters that run before those of each route.
    pub(crate) filters: Vec<Filter>,
    candidates: Arc<RouteTable>,
    source_ranges: Option<Vec<model::IpNet>>,
    /// Value of [`model::VirtualHost::users`].
    users: Vec<String>,
    /// Whether its routes are those of a route table, which all namespaces share.
    is_shared: bool,
    hostname_users: Arc<HostnameUsers>,
}

/// Matches of routes by hostname, each list sorted by precedence.
type RouteTable = HostnameMap<Vec<Candidate>>;

/// One match of a route.
#[derive(Clone, Debug)]
pub(crate) struct Candidate {
    pub(crate) matcher: Arc<Matcher>,
    /// Matcher for folded paths, if the route protects its backends.
    pub(crate) lenient_matcher: Option<Arc<Matcher>>,
    pub(crate) route: Arc<Route>,
    single_label_wildcard: bool,
    /// Whether the route has hostnames, none of which is a wildcard.
    pub(crate) has_exact_hostname: bool,
    /// Whether the route has no conditions, like the default backend of an Ingress.
    pub(crate) is_default: bool,
    /// Namespace of the route, if it has no exact hostname.
    namespace: Option<Arc<str>>,
}

/// Compiled [`model::Route`] or [`model::StreamRoute`].
#[derive(Debug)]
pub struct Route {
    /// Index in [`Router::route_names`].
    pub index: usize,
    /// Timeouts, none of which is zero.
    pub timeouts: Timeouts,
    /// Retry policy.
    pub retry: Option<Retry>,
    /// Maximum size of a request body, in bytes.
    pub max_body_bytes: Option<u64>,
    /// Value of [`model::Route::streams_requests`].
    pub streams_requests: bool,
    pub(crate) filters: Vec<Filter>,
    /// Filters of the route and its backends that clients must not avoid.
    pub(crate) protections: Vec<model::Filter>,
    /// Filters of the route that keep all requests from its backends by a redirect.
    pub(crate) redirects: Vec<model::Filter>,
    pub(crate) backends: Vec<Backend>,
    /// Conditions for the last backend, which then has no weight.
    canary: Option<Box<Canary>>,
}

/// Compiled [`model::Backend`].
#[derive(Debug)]
pub struct Backend {
    /// Key of [`model::Config::services`]. `None` if the backend is invalid.
    pub service: Option<String>,
    /// Sum of the weights of this backend and those before it.
    cumulative_weight: u64,
    pub(crate) filters: Vec<Filter>,
}

// === impl Router ===

impl Router {
    /// Compiles the listeners of a configuration. Invalid parts affect only their own route.
    pub fn new(config: &model::Config) -> Router {
        Router::reusing(config, &Router::default())
    }

    /// Like [`Self::new`], but compiles only the regular expressions that `previous` lacks.
    pub fn reusing(config: &model::Config, previous: &Router) -> Router {
        let patterns = Patterns::reusing(&previous.patterns);
        let hostname_users = Arc::new(HostnameUsers::new(&config.hostname_users));
        let node_addresses = config
            .other_node_addresses
            .iter()
            .copied()
            .chain(config.node_address)
            .collect();
        let mut router = Router {
            hostname_users,
            node_addresses,
            patterns,
            ..Router::default()
        };
        let tables = config
            .route_tables
            .iter()
            .map(|(name, routes)| (name, router.compile_table(routes)));
        let tables: BTreeMap<_, _> = tables.collect();
        for listener in &config.listeners {
            let ranges: Option<Vec<_>> = listener
                .hosts
                .iter()
                .map(|it| it.source_ranges.as_deref())
                .collect();
            let mut compiled = Listener {
                source_ranges: ranges.map(|all| all.concat()),
                ..Listener::default()
            };
            for host in &listener.hosts {
                compiled.uses_tls |= !matches!(host.protocol, Protocol::Http(_) | Protocol::Tcp(_));
                compiled.relays |=
                    !matches!(host.protocol, Protocol::Http(_) | Protocol::Https(..));
                let table = host.route_table.as_ref().and_then(|name| tables.get(name));
                compiled
                    .hosts
                    .entry(&host.hostname, || router.compile_host(host, table));
            }
            router.listeners.insert(listener.address, compiled);
        }
        router.patterns.finish();
        router
    }

    /// Returns the listener for the connections that were accepted on a socket with this address.
    pub fn listener(&self, address: SocketAddr) -> Option<&Listener> {
        self.listeners.get(&address).or_else(|| {
            let all = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), address.port());
            self.listeners
                .get(&all)
                .filter(|_| self.node_addresses.contains(&address.ip()))
        })
    }

    /// Returns whether a connection of `client` may circulate if it is relayed to `endpoint`: it comes from this node, and
    /// the gateway would relay it again.
    pub fn may_loop(&self, client: IpAddr, endpoint: SocketAddr) -> bool {
        self.node_addresses.contains(&client)
            && self
                .listener(endpoint)
                .is_some_and(|listener| listener.relays)
    }

    fn compile_table(&mut self, routes: &[model::Route]) -> Arc<RouteTable> {
        let mut table = RouteTable::default();
        let mut canaries = BTreeMap::new();
        for route in routes.iter().filter(|route| route.canary.is_some()) {
            canaries.entry(canary_key(route)).or_insert(route);
        }
        for route in routes.iter().filter(|route| route.canary.is_none()) {
            let canary = if canaries.is_empty() {
                None
            } else {
                canaries.get(&canary_key(route)).copied()
            };
            self.add_route(route, canary, &mut table);
        }
        for candidates in table.values_mut() {
            // Stable, so the order of the routes decides last.
            candidates.sort_by(|a, b| b.matcher.precedence().cmp(&a.matcher.precedence()));
        }
        Arc::new(table)
    }

    fn compile_host(
        &mut self,
        host: &model::VirtualHost,
        shared: Option<&Arc<RouteTable>>,
    ) -> VirtualHost {
        let (is_http, candidates) = match &host.protocol {
            Protocol::Http(routes) | Protocol::Https(_, routes) => (
                true,
                shared
                    .cloned()
                    .unwrap_or_else(|| self.compile_table(routes)),
            ),
            Protocol::TlsPassthrough(routes)
            | Protocol::TlsTerminate(_, routes)
            | Protocol::Tcp(routes) => {
                let routes = routes.iter().cloned().map(
                    |model::StreamRoute {
                         name,
                         hostnames,
                         backends,
                     }| {
                        model::Route {
                            name,
                            hostnames,
                            backends,
                            ..model::Route::default()
                        }
                    },
                );
                (false, self.compile_table(&Vec::from_iter(routes)))
            }
        };
        let mut tls = None;
        let mut filters = Vec::new();
        if let Protocol::Https(settings, _) | Protocol::TlsTerminate(settings, _) = &host.protocol {
            tls = Some(self.server_tls.len());
            self.server_tls.push(settings.clone());
            if let Some(policy) = settings
                .client_validation
                .as_ref()
                .and_then(|it| it.policy.clone())
            {
                filters = Filter::compile(
                    &[model::Filter::ClientCertificate(policy)],
                    &mut self.patterns,
                )
                .unwrap_or_else(|error| vec![Filter::unavailable(&error.to_string())]);
            }
        }
        VirtualHost {
            hostname: host.hostname.as_str().into(),
            tls,
            is_http,
            filters,
            candidates,
            source_ranges: host.source_ranges.clone(),
            users: host.users.clone(),
            is_shared: shared.is_some(),
            hostname_users: self.hostname_users.clone(),
        }
    }

    fn add_route(
        &mut self,
        route: &model::Route,
        canary: Option<&model::Route>,
        candidates: &mut RouteTable,
    ) {
        let mut compiled = self.compile_route(route);
        if let Some(canary) = canary {
            self.add_canary(&mut compiled, canary);
        }
        let compiled = Arc::new(compiled);
        let is_exact =
            !route.hostnames.is_empty() && !route.hostnames.iter().any(|it| it.starts_with('*'));
        let namespace: Option<Arc<str>> = namespace_in(&route.name)
            .filter(|_| !is_exact)
            .map(Arc::from);
        let all_requests = [Match::default()];
        let all_hosts = [String::new()];
        for conditions in if route.matches.is_empty() {
            &all_requests[..]
        } else {
            &route.matches
        } {
            let Some(matcher) = self.check(route, |it| Matcher::new(conditions, it)) else {
                continue;
            };
            let single_label_wildcard = route.single_label_wildcard;
            let is_protected = compiled.is_closed() || !compiled.protections.is_empty();
            let lenient =
                is_protected.then(|| self.check(route, |it| Matcher::lenient(conditions, it)));
            let candidate = Candidate {
                matcher: Arc::new(matcher),
                lenient_matcher: lenient.flatten().map(Arc::new),
                route: compiled.clone(),
                single_label_wildcard,
                has_exact_hostname: is_exact,
                is_default: route.matches.is_empty(),
                namespace: namespace.clone(),
            };
            for hostname in if route.hostnames.is_empty() {
                &all_hosts[..]
            } else {
                &route.hostnames
            } {
                candidates.entry(hostname, Vec::new).push(candidate.clone());
            }
        }
    }

    fn compile_route(&mut self, route: &model::Route) -> Route {
        let filters = self.check(route, |it| Filter::compile(&route.filters, it));
        let mut backends = Vec::new();
        let mut cumulative_weight = 0;
        // A filter may protect a backend, so no request is forwarded without it.
        for backend in route.backends.iter().filter(|_| filters.is_some()) {
            cumulative_weight += u64::from(backend.weight);
            let filters = self.check(route, |it| Filter::compile(&backend.filters, it));
            let service = filters.as_ref().and(backend.service.clone());
            backends.push(Backend {
                service,
                cumulative_weight,
                filters: filters.unwrap_or_default(),
            });
        }
        self.route_names.push(route.name.clone());
        let all_filters = route
            .filters
            .iter()
            .chain(route.backends.iter().flat_map(|it| &it.filters));
        Route {
            index: self.route_names.len() - 1,
            timeouts: Timeouts {
                request: route.timeouts.request.filter(|timeout| !timeout.is_zero()),
                backend_request: route
                    .timeouts
                    .backend_request
                    .filter(|timeout| !timeout.is_zero()),
                read: route.timeouts.read.filter(|timeout| !timeout.is_zero()),
            },
            retry: route.retry.clone(),
            max_body_bytes: route.max_body_bytes,
            streams_requests: route.streams_requests,
            filters: filters.unwrap_or_default(),
            protections: all_filters
                .filter(|filter| filter.is_protection())
                .cloned()
                .collect(),
            redirects: route
                .filters
                .iter()
                .filter(|filter| filter.always_redirects())
                .cloned()
                .collect(),
            backends,
            canary: None,
        }
    }

    /// Adds the backend of a canary, unless the primary route is invalid, or has filters that this would avoid.
    fn add_canary(&mut self, primary: &mut Route, canary: &model::Route) {
        let Some((conditions, backend)) = canary.canary.as_ref().zip(canary.backends.first())
        else {
            return;
        };
        let Some(cumulative_weight) = primary.backends.last().map(|it| it.cumulative_weight) else {
            return;
        };
        if primary.forwards()
            && primary.backends.iter().all(|it| it.filters.is_empty())
            && let Some(conditions) = self.check(canary, |it| Canary::new(conditions, it))
        {
            primary.backends.push(Backend {
                service: backend.service.clone(),
                cumulative_weight,
                filters: Vec::new(),
            });
            primary.canary = Some(Box::new(conditions));
        }
    }

    /// Returns the namespace of the object that a route was translated from.
    pub(crate) fn namespace_of(&self, route: &Route) -> Option<&str> {
        namespace_in(self.route_names.get(route.index)?)
    }

    /// Compiles a part of `route`, and records an error as its problem.
    fn check<T>(
        &mut self,
        route: &model::Route,
        compile: impl FnOnce(&mut Patterns) -> Result<T, RouteError>,
    ) -> Option<T> {
        let result = compile(&mut self.patterns);
        result
            .map_err(|error| self.problems.insert(format!("{}: {error}", route.name)))
            .ok()
    }
}

fn is_in(ranges: Option<&[model::IpNet]>, client: IpAddr) -> bool {
    ranges.is_none_or(|ranges| {
        ranges
            .iter()
            .any(|range| range.contains(&client.to_canonical()))
    })
}

/// Returns the namespace in the name of a route, which is `KIND/NAMESPACE/NAME`.
fn namespace_in(name: &str) -> Option<&str> {
    name.split('/').nth(1)
}

/// Returns what a canary and its primary route have in common. Only the latter says whether a path is an expression.
fn canary_key(route: &model::Route) -> impl Ord + use<'_> {
    let paths = route
        .matches
        .iter()
        .map(|conditions| match &conditions.path {
            PathMatch::Exact(text) => (true, text),
            PathMatch::Prefix(text)
            | PathMatch::StartsWith(text)
            | PathMatch::Regex(text)
            | PathMatch::RegexPrefix(text)
            | PathMatch::RegexAnywhere(text)
            | PathMatch::GrpcMethod(text) => (false, text),
        });
    // Kind and namespace.
    (
        route.name.rsplit_once('/').map(|(owner, _)| owner),
        &route.hostnames,
        paths.collect::<Vec<_>>(),
    )
}

// === impl Listener ===

impl Listener {
    /// Returns whether a client may use any of its hosts.
    pub fn admits(&self, client: IpAddr) -> bool {
        is_in(self.source_ranges.as_deref(), client)
    }

    /// Returns the virtual host for a lower-case server name or host, which can be empty.
    pub fn host(&self, name: &str) -> Option<&VirtualHost> {
        self.hosts
            .matches(name)
            .map(|(host, _)| host)
            .find(|host| host.may_serve(name))
    }
}

// === impl VirtualHost ===

impl VirtualHost {
    /// Returns whether a client is in its source ranges.
    pub fn admits(&self, client: IpAddr) -> bool {
        is_in(self.source_ranges.as_deref(), client)
    }

    /// Returns whether the owner of a name that matches the hostname, if it has one, lets this host serve it.
    fn may_serve(&self, name: &str) -> bool {
        *self.hostname == *name
            || self.users.is_empty()
            || self
                .users
                .iter()
                .any(|user| self.hostname_users.allows(name, user))
    }

    /// Returns whether the routes of all namespaces may serve a name. A Gateway that gets a name only because its
    /// namespace has it must not pass it on to the routes of others.
    fn serves_with_all_routes(&self, name: &str) -> bool {
        let mut gateways = self.users.iter().filter(|user| is_gateway(user));
        !self.is_shared && gateways.all(|user| self.hostname_users.allows(name, user))
    }

    /// Returns whether its own filters allow relaying a whole connection of a client.
    pub fn admits_connection(&self, client: IpAddr) -> bool {
        self.filters
            .iter()
            .all(|filter| filter.admits_connection(client))
    }

    /// Returns the route of a whole connection with this server name, which can be empty.
    pub fn stream_route(&self, server_name: &str) -> Option<&Route> {
        self.candidates(server_name)
            .next()
            .map(|candidate| &*candidate.route)
    }

    /// Returns the match with the highest precedence for a normalized request.
    pub(crate) fn find(&self, host_name: &str, request: &Parts) -> Option<&Candidate> {
        self.find_path(host_name, request, request.uri.path())
    }

    /// Returns the match that a request would have with this path.
    pub(crate) fn find_path(
        &self,
        host_name: &str,
        request: &Parts,
        path: &str,
    ) -> Option<&Candidate> {
        self.candidates(host_name)
            .find(|candidate| candidate.matcher.matches(request, path))
    }

    /// Returns the matches for a host, the highest precedence first.
    pub(crate) fn candidates(&self, host_name: &str) -> impl Iterator<Item = &Candidate> {
        let matching =
            self.candidates
                .matches(host_name)
                .flat_map(|(candidates, has_several_labels)| {
                    candidates
                        .iter()
                        .filter(move |it| !(has_several_labels && it.single_label_wildcard))
                });
        matching.filter(move |it| {
            let namespace = it
                .namespace
                .as_deref()
                .filter(|_| !self.serves_with_all_routes(host_name));
            namespace.is_none_or(|namespace| self.hostname_users.allows(host_name, namespace))
        })
    }
}

// === impl Route ===

impl Route {
    /// Returns the services of the valid backends.
    pub(crate) fn services(&self) -> impl Iterator<Item = &str> {
        self.backends
            .iter()
            .filter_map(|backend| backend.service.as_deref())
    }

    pub(crate) fn has_service(&self, name: &str) -> bool {
        self.services().any(|service| service == name)
    }

    /// Whether a request can reach a backend.
    pub(crate) fn forwards(&self) -> bool {
        self.services().next().is_some()
    }

    /// Whether requests get an error. Naming a Service that does not exist is a common way to block a path, and a rule
    /// with an unsupported filter has no backends.
    pub(crate) fn is_closed(&self) -> bool {
        !self.forwards() && (!self.backends.is_empty() || self.redirects.is_empty())
    }

    /// Returns the backend of the canary, if that gets a request.
    pub(crate) fn canary_backend(
        &self,
        request: &Parts,
        random: &mut impl FnMut() -> u64,
    ) -> Option<&Backend> {
        self.canary
            .as_ref()
            .filter(|canary| canary.selects(request, random()))
            .and(self.backends.last())
    }

    /// Selects a backend by weight. `None` if none has a weight.
    pub fn backend(&self, random: u64) -> Option<&Backend> {
        let point = random.checked_rem(self.backends.last()?.cumulative_weight)?;
        self.backends
            .iter()
            .find(|backend| point < backend.cumulative_weight)
    }
}

// === impl Backend ===

impl Backend {
    /// Returns whether the filters allow relaying a whole connection of a client.
    pub fn admits_connection(&self, client: IpAddr) -> bool {
        self.filters
            .iter()
            .all(|filter| filter.admits_connection(client))
    }
}
