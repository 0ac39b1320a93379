//! Listeners, virtual hosts and routes, compiled for lookup.
//!
//! A lookup goes from the socket address to a [`Listener`], from the hostname to a [`VirtualHost`],
//! and from the request to a [`Route`]. Each match of a route is stored as a *candidate*.
//! Candidates are sorted by precedence, so the first candidate that matches a request wins.
//!
//! Compiling never fails. An invalid part only affects its own route, and is listed in
//! [`Router::problems`].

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
    /// Messages about invalid parts of routes. An invalid match never matches; an invalid filter
    /// causes status 500.
    pub problems: BTreeSet<String>,
}

/// Compiled [`model::Listener`].
#[derive(Debug, Default)]
pub struct Listener {
    /// Whether connections begin with a TLS handshake.
    pub uses_tls: bool,
    /// Whether one of its hosts relays whole connections.
    has_stream_hosts: bool,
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
    /// Filters that run before the filters of each route.
    pub(crate) filters: Vec<Filter>,
    candidates: Arc<RouteTable>,
    source_ranges: Option<Vec<model::IpNet>>,
    /// Value of [`model::VirtualHost::users`].
    users: Vec<String>,
    /// Whether the routes come from a route table, which all namespaces share.
    has_shared_table: bool,
    hostname_users: Arc<HostnameUsers>,
}

/// Matches of routes by hostname, each list sorted by precedence.
type RouteTable = HostnameMap<Vec<Candidate>>;

/// One match of a route.
#[derive(Clone, Debug)]
pub(crate) struct Candidate {
    pub(crate) matcher: Arc<Matcher>,
    /// Matcher that also accepts look-alike paths such as `/Admin` for `/admin`. Only protected
    /// routes have it: see [`crate::spelling`].
    pub(crate) lenient_matcher: Option<Arc<Matcher>>,
    pub(crate) route: Arc<Route>,
    single_label_wildcard: bool,
    /// Whether the route has hostnames, none of which is a wildcard.
    pub(crate) has_exact_hostname: bool,
    /// Whether the route has no conditions, like the default backend of an Ingress.
    pub(crate) is_default: bool,
    /// Namespace that must be allowed to serve the host of each request. `None` skips this check,
    /// for a route whose hostnames are all exact.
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
    /// Conditions for the canary. If set, the canary is the last backend, and has the weight zero.
    canary: Option<Box<Canary>>,
}

/// Compiled [`model::Backend`].
#[derive(Debug)]
pub struct Backend {
    /// Key of [`model::Config::services`]. `None` if the backend is invalid.
    pub service: Option<String>,
    /// Sum of the weights of this backend and all backends before it.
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
        let mut node_addresses = config.other_node_addresses.clone();
        if let Some(address) = config.node_address {
            node_addresses.insert(address);
        }
        let mut router = Router {
            hostname_users,
            node_addresses,
            patterns,
            ..Router::default()
        };

        let mut tables = BTreeMap::new();
        for (name, routes) in &config.route_tables {
            tables.insert(name, router.compile_table(routes));
        }

        for listener in &config.listeners {
            let ranges: Option<Vec<_>> = listener
                .hosts
                .iter()
                .map(|host| host.source_ranges.as_deref())
                .collect();
            let mut compiled = Listener {
                source_ranges: ranges.map(|lists| lists.concat()),
                ..Listener::default()
            };
            for host in &listener.hosts {
                compiled.uses_tls |= !matches!(host.protocol, Protocol::Http(_) | Protocol::Tcp(_));
                compiled.has_stream_hosts |=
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
        if let Some(listener) = self.listeners.get(&address) {
            return Some(listener);
        }

        // The wildcard listener stands in for a missing listener, but only on the node's own
        // addresses.
        if !self.node_addresses.contains(&address.ip()) {
            return None;
        }
        let wildcard = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), address.port());
        self.listeners.get(&wildcard)
    }

    /// Returns whether a connection of `client` may circulate if it is relayed to `endpoint`: it
    /// comes from this node, and the gateway would relay it again.
    pub fn may_loop(&self, client: IpAddr, endpoint: SocketAddr) -> bool {
        self.node_addresses.contains(&client)
            && self
                .listener(endpoint)
                .is_some_and(|listener| listener.has_stream_hosts)
    }

    fn compile_table(&mut self, routes: &[model::Route]) -> Arc<RouteTable> {
        let mut table = RouteTable::default();
        let mut canaries = BTreeMap::new();
        for route in routes.iter().filter(|route| route.canary.is_some()) {
            canaries.entry(canary_key(route)).or_insert(route);
        }

        for route in routes.iter().filter(|route| route.canary.is_none()) {
            // Computing the key allocates, so skip it if there are no canaries.
            let canary = if canaries.is_empty() {
                None
            } else {
                canaries.get(&canary_key(route)).copied()
            };
            self.add_route(route, canary, &mut table);
        }

        for candidates in table.values_mut() {
            // The sort is stable, so the order of the routes breaks ties.
            candidates.sort_by(|a, b| b.matcher.precedence().cmp(&a.matcher.precedence()));
        }
        Arc::new(table)
    }

    fn compile_host(
        &mut self,
        host: &model::VirtualHost,
        shared: Option<&Arc<RouteTable>>,
    ) -> VirtualHost {
        let is_http = matches!(host.protocol, Protocol::Http(_) | Protocol::Https(..));
        let candidates = match &host.protocol {
            Protocol::Http(routes) | Protocol::Https(_, routes) => match shared {
                Some(table) => table.clone(),
                None => self.compile_table(routes),
            },
            Protocol::TlsPassthrough(routes)
            | Protocol::TlsTerminate(_, routes)
            | Protocol::Tcp(routes) => {
                let routes: Vec<_> = routes.iter().map(to_unconditional_route).collect();
                self.compile_table(&routes)
            }
        };

        let mut tls = None;
        let mut filters = Vec::new();
        if let Protocol::Https(settings, _) | Protocol::TlsTerminate(settings, _) = &host.protocol {
            tls = Some(self.server_tls.len());
            self.server_tls.push(settings.clone());
            if let Some(validation) = &settings.client_validation
                && let Some(policy) = &validation.policy
            {
                let filter = model::Filter::ClientCertificate(policy.clone());
                filters = Filter::compile(&[filter], &mut self.patterns)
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
            has_shared_table: shared.is_some(),
            hostname_users: self.hostname_users.clone(),
        }
    }

    /// Adds a candidate for each combination of a match and a hostname of the route.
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
        let is_protected = compiled.fails_all_requests() || !compiled.protections.is_empty();
        let is_exact = !route.hostnames.is_empty()
            && !route.hostnames.iter().any(|name| name.starts_with('*'));
        let namespace: Option<Arc<str>> = if is_exact {
            None
        } else {
            namespace_in(&route.name).map(Arc::from)
        };

        // An empty list of matches or hostnames matches everything.
        let all_requests = [Match::default()];
        let all_hosts = [String::new()];
        let matches = if route.matches.is_empty() {
            &all_requests[..]
        } else {
            &route.matches
        };
        let hostnames = if route.hostnames.is_empty() {
            &all_hosts[..]
        } else {
            &route.hostnames
        };

        for conditions in matches {
            let Some(matcher) =
                self.try_compile(route, |patterns| Matcher::new(conditions, patterns))
            else {
                continue;
            };
            let lenient_matcher = if is_protected {
                self.try_compile(route, |patterns| Matcher::lenient(conditions, patterns))
            } else {
                None
            };

            let candidate = Candidate {
                matcher: Arc::new(matcher),
                lenient_matcher: lenient_matcher.map(Arc::new),
                route: compiled.clone(),
                single_label_wildcard: route.single_label_wildcard,
                has_exact_hostname: is_exact,
                is_default: route.matches.is_empty(),
                namespace: namespace.clone(),
            };
            for hostname in hostnames {
                candidates.entry(hostname, Vec::new).push(candidate.clone());
            }
        }
    }

    fn compile_backends(&mut self, route: &model::Route) -> Vec<Backend> {
        let mut backends = Vec::new();
        let mut cumulative_weight = 0;
        for backend in &route.backends {
            cumulative_weight += u64::from(backend.weight);
            let filters = self.try_compile(route, |patterns| {
                Filter::compile(&backend.filters, patterns)
            });

            // A backend with an invalid filter keeps its weight, but its requests fail.
            let service = if filters.is_some() {
                backend.service.clone()
            } else {
                None
            };
            backends.push(Backend {
                service,
                cumulative_weight,
                filters: filters.unwrap_or_default(),
            });
        }
        backends
    }

    fn compile_route(&mut self, route: &model::Route) -> Route {
        // An invalid filter may have been meant to protect the backends, so the route then has no
        // backends.
        let filters = self.try_compile(route, |patterns| Filter::compile(&route.filters, patterns));
        let backends = if filters.is_some() {
            self.compile_backends(route)
        } else {
            Vec::new()
        };

        self.route_names.push(route.name.clone());
        let all_filters = route
            .filters
            .iter()
            .chain(route.backends.iter().flat_map(|backend| &backend.filters));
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

    /// Adds the backend of a canary to its primary route. Does nothing if the primary route is
    /// invalid, or if its backends have filters that the canary would bypass.
    fn add_canary(&mut self, primary: &mut Route, canary: &model::Route) {
        let (Some(conditions), Some(backend)) = (&canary.canary, canary.backends.first()) else {
            return;
        };
        let Some(last_backend) = primary.backends.last() else {
            return;
        };
        let cumulative_weight = last_backend.cumulative_weight;

        if primary.forwards()
            && primary
                .backends
                .iter()
                .all(|backend| backend.filters.is_empty())
            && let Some(conditions) =
                self.try_compile(canary, |patterns| Canary::new(conditions, patterns))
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

    /// Compiles a part of `route`. On an error, adds it to [`Self::problems`] and returns `None`.
    fn try_compile<T>(
        &mut self,
        route: &model::Route,
        compile: impl FnOnce(&mut Patterns) -> Result<T, RouteError>,
    ) -> Option<T> {
        match compile(&mut self.patterns) {
            Ok(compiled) => Some(compiled),
            Err(error) => {
                self.problems.insert(format!("{}: {error}", route.name));
                None
            }
        }
    }
}

/// Converts a route of whole connections into a route without matches or filters.
fn to_unconditional_route(route: &model::StreamRoute) -> model::Route {
    model::Route {
        name: route.name.clone(),
        hostnames: route.hostnames.clone(),
        backends: route.backends.clone(),
        ..model::Route::default()
    }
}

/// Returns whether a client is in the source ranges. `None` allows all clients.
fn is_in_ranges(ranges: Option<&[model::IpNet]>, client: IpAddr) -> bool {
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

/// Returns the key by which a canary finds its primary route. Paths are compared by their text and
/// by whether they are exact, because only the primary route says whether a path is a regular
/// expression.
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

    let kind_and_namespace = route.name.rsplit_once('/').map(|(owner, _)| owner);
    (
        kind_and_namespace,
        &route.hostnames,
        paths.collect::<Vec<_>>(),
    )
}

// === impl Listener ===

impl Listener {
    /// Returns whether a client may use any of its hosts.
    pub fn admits(&self, client: IpAddr) -> bool {
        is_in_ranges(self.source_ranges.as_deref(), client)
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
        is_in_ranges(self.source_ranges.as_deref(), client)
    }

    /// Returns whether this host may serve `name`. A wildcard host must not serve a name that
    /// belongs to someone else.
    fn may_serve(&self, name: &str) -> bool {
        *self.hostname == *name
            || self.users.is_empty()
            || self
                .users
                .iter()
                .any(|user| self.hostname_users.allows(name, user))
    }

    /// Returns whether the routes of all namespaces may serve a name. That requires the Gateway
    /// itself to be a user of the name. If only the Gateway's namespace owns the name, routes from
    /// other namespaces must not receive its requests.
    fn allows_all_namespaces(&self, name: &str) -> bool {
        let mut gateways = self.users.iter().filter(|user| is_gateway(user));
        !self.has_shared_table && gateways.all(|user| self.hostname_users.allows(name, user))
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
                    candidates.iter().filter(move |candidate| {
                        !(has_several_labels && candidate.single_label_wildcard)
                    })
                });

        // A route without an exact hostname must not catch the hostnames of other namespaces.
        matching.filter(move |candidate| match &candidate.namespace {
            Some(namespace) => {
                self.allows_all_namespaces(host_name)
                    || self.hostname_users.allows(host_name, namespace)
            }
            None => true,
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

    /// Returns whether all requests get an error. Such a route counts as protected: naming a
    /// Service that does not exist is a common way to block a path, and a rule with an unsupported
    /// filter has no backends.
    pub(crate) fn fails_all_requests(&self) -> bool {
        let only_redirects = self.backends.is_empty() && !self.redirects.is_empty();
        !self.forwards() && !only_redirects
    }

    /// Returns the backend of the canary, if that gets a request.
    pub(crate) fn canary_backend(
        &self,
        request: &Parts,
        random: &mut impl FnMut() -> u64,
    ) -> Option<&Backend> {
        let canary = self.canary.as_ref()?;
        if canary.selects(request, random()) {
            self.backends.last()
        } else {
            None
        }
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
