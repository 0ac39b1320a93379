//! Plans *probes*: GET requests that the gateway itself sends to a route. They show whether the
//! errors that one client sees affect all clients.
//!
//! Host and path come from the configuration, never from a client. A probe passes the same filters
//! as any request, so it reaches no backend that needs a password or another source address.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use http::request::Parts;
use http::{Request, header};

use super::outcome::Outcome;
use crate::model::{Config, Match, PathMatch, Protocol, Route};
use crate::plan::{Action, Check, Connection, Context, Handshake, plan_request};

/// Number of probes that one query starts. This is nearly always enough to detect that half of the
/// requests fail.
pub const PROBES_PER_ROUND: u64 = 40;
/// Value of the header `User-Agent`.
const USER_AGENT: &str = "orlop-release-probe";

/// Request that the probes of a route send.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// Host.
    pub host: String,
    /// Shortest path that the route names.
    pub path: String,
}

/// Plan for one probe.
#[derive(Debug)]
pub enum Probe<'a> {
    /// This request goes to the service with this name.
    Send(&'a str, Box<Parts>),
    /// The gateway itself would respond with an error.
    Failed,
}

/// Returns the targets by the name of the route. A route has none if it only has wildcard hosts, or
/// if all its matches need a regular expression, a header, a query or another method.
pub fn targets(config: &Config) -> BTreeMap<&str, Arc<Target>> {
    let mut targets = BTreeMap::new();
    for host in config.listeners.iter().flat_map(|listener| &listener.hosts) {
        if let Protocol::Http(routes) | Protocol::Https(_, routes) = &host.protocol {
            add_targets(&mut targets, routes, &host.hostname);
        }
    }
    for routes in config.route_tables.values() {
        // A shared table belongs to no single virtual host, so only its routes name hosts.
        add_targets(&mut targets, routes, "");
    }
    targets
}

/// Adds the targets of `routes`. Among routes with the same name, the shortest path wins.
fn add_targets<'a>(
    targets: &mut BTreeMap<&'a str, Arc<Target>>,
    routes: &'a [Route],
    virtual_host: &str,
) {
    for route in routes {
        if route.canary.is_some() || route.backends.is_empty() {
            continue;
        }
        let (Some(host), Some(path)) = (probed_host(route, virtual_host), probed_path(route))
        else {
            continue;
        };

        let existing = targets.get(route.name.as_str());
        if existing.is_none_or(|target| path.len() < target.path.len()) {
            let target = Target {
                host: host.to_owned(),
                path: path.to_owned(),
            };
            targets.insert(&route.name, Arc::new(target));
        }
    }
}

/// Returns the first hostname that is not a wildcard, or `localhost` if the route matches all
/// hosts.
fn probed_host<'a>(route: &'a Route, virtual_host: &'a str) -> Option<&'a str> {
    let names = route
        .hostnames
        .iter()
        .map(String::as_str)
        .chain([virtual_host]);
    let mut names = names.filter(|name| !name.is_empty()).peekable();
    if names.peek().is_none() {
        Some("localhost")
    } else {
        names.find(|name| !name.starts_with('*'))
    }
}

/// Returns the shortest path at which a plain GET request matches the route.
fn probed_path(route: &Route) -> Option<&str> {
    if route.matches.is_empty() {
        return Some("/");
    }
    route
        .matches
        .iter()
        .filter_map(literal_get_path)
        .min_by_key(|path| path.len())
}

/// Returns the literal path of a match, unless a GET request for that path would not meet its other
/// conditions.
fn literal_get_path(conditions: &Match) -> Option<&str> {
    let allows_get = conditions
        .method
        .as_deref()
        .is_none_or(|method| method == "GET");
    if !allows_get || !conditions.headers.is_empty() || !conditions.query.is_empty() {
        return None;
    }

    match &conditions.path {
        PathMatch::Exact(path) | PathMatch::Prefix(path) | PathMatch::StartsWith(path) => {
            Some(if path.is_empty() { "/" } else { path.as_str() })
        }
        _ => None,
    }
}

/// Plans a probe of the route `name`. `None` if it is refused, redirected or taken by another route
/// on all listeners.
pub fn plan<'a>(
    context: Context<'a>,
    config: &Config,
    (name, target): (&str, &Target),
    random: &mut impl FnMut() -> u64,
) -> Option<Probe<'a>> {
    let peer = config.node_address.unwrap_or(Ipv4Addr::LOCALHOST.into());
    config.listeners.iter().find_map(|listener| {
        plan_on_listener(context, listener.address, peer, name, target, random)
    })
}

/// Plans a probe as if `peer` had sent it to `listener`.
fn plan_on_listener<'a>(
    context: Context<'a>,
    listener: SocketAddr,
    peer: IpAddr,
    route_name: &str,
    target: &Target,
    random: &mut impl FnMut() -> u64,
) -> Option<Probe<'a>> {
    let host = context.router.listener(listener)?.host(&target.host)?;
    let hostname = host.hostname.clone();
    let tls = host.tls.map(|_| Handshake {
        hostname,
        client_validation: None,
        certificate: None,
    });
    let connection = Connection {
        listener,
        peer: peer.into(),
        tls,
    };
    let request = Request::get(&target.path).header(header::HOST, &target.host);
    let (mut head, ()) = request
        .header(header::USER_AGENT, USER_AGENT)
        .body(())
        .ok()?
        .into_parts();

    let mut plan = plan_request(context, &connection, &mut head, random);
    let matched_name = context.router.route_names.get(plan.route?.index)?;
    if matched_name != route_name {
        return None;
    }

    while let Some(pending) = plan.take_pending() {
        // Probes skip rate limits, because they are limited separately. They cannot pass any other
        // check.
        if !matches!(pending.check, Check::Limit(_)) {
            return None;
        }
        plan.resume(*pending, &mut head, random);
    }

    match plan.action {
        Ok(Action::Forward(service, _)) => Some(Probe::Send(service, Box::new(head))),
        Ok(Action::Respond(response)) => Outcome::of_filter(&response).map(|_| Probe::Failed),
        Ok(Action::Check(_)) => None,
        Err(failure) => Outcome::of_failure(failure).map(|_| Probe::Failed),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Backend, Filter, Listener, Page, ServerTls, VirtualHost};
    use crate::router::Router;

    fn route(name: &str, host: &str, path: PathMatch, filters: Vec<Filter>) -> Route {
        Route {
            name: name.into(),
            hostnames: vec![host.into()],
            matches: vec![Match {
                path,
                ..Match::default()
            }],
            backends: vec![Backend {
                service: Some(name.into()),
                weight: 1,
                filters: Vec::new(),
            }],
            filters,
            ..Route::default()
        }
    }

    #[test]
    fn probe_requests_the_shortest_path_and_stays_within_its_route() {
        let prefix = |path: &str| PathMatch::Prefix(path.into());
        let maintenance = Filter::Respond(Page {
            status: 503,
            ..Page::default()
        });
        let routes = vec![
            route("web", "a.test", prefix("/shop/cart"), Vec::new()),
            route("web", "a.test", prefix("/shop"), Vec::new()),
            route("shadowed", "a.test", prefix("/shop"), Vec::new()),
            route(
                "regex",
                "b.test",
                PathMatch::Regex("/.*".into()),
                Vec::new(),
            ),
            route("wildcard", "*.c.test", prefix("/"), Vec::new()),
            route(
                "broken",
                "d.test",
                prefix("/"),
                vec![Filter::Unavailable("no Secret".into())],
            ),
            route("maintenance", "e.test", prefix("/"), vec![maintenance]),
        ];
        let hosts = vec![VirtualHost::new(
            "",
            Protocol::Https(ServerTls::default(), routes),
        )];
        let listeners = vec![Listener {
            address: "0.0.0.0:443".parse().unwrap(),
            hosts,
        }];
        let config = Config {
            listeners,
            ..Config::default()
        };
        let router = &Router::new(&config);
        let targets = targets(&config);
        let trusted_proxies = &Default::default();
        let context = Context {
            router,
            acme: &config.acme,
            trusted_proxies,
            services: &config.services,
            unix_time: || 0,
        };
        let probe =
            |name: &str| match plan(context, &config, (name, targets.get(name)?), &mut || 0)? {
                Probe::Send(service, head) => {
                    Some(format!("{service} {} {:?}", head.uri, head.headers["host"]))
                }
                Probe::Failed => Some("failed".to_owned()),
            };
        assert_eq!(probe("web").unwrap(), "web /shop \"a.test\"");
        assert_eq!(probe("broken").unwrap(), "failed");
        for name in ["shadowed", "regex", "wildcard", "maintenance"] {
            assert_eq!(probe(name), None, "{name}");
        }
    }
}
