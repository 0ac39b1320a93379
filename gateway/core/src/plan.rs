//! Decides what happens to a request: the gateway responds, or forwards it to a service.
//!
//! [`plan_request`] validates the request, selects its virtual host and route, and runs their
//! filters. It then selects a backend, and runs the backend's filters. The result is a [`Plan`].
//!
//! Planning does no I/O. At a filter that needs I/O or shared state, the plan pauses with
//! [`Action::Check`]. The caller runs the check, and calls [`Plan::resume`] if the request passes.

mod pending;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::iter::Chain;
use std::net::{IpAddr, SocketAddr};
use std::slice;
use std::sync::Arc;

use bytes::Bytes;
use http::request::Parts;
use http::{Response, StatusCode, header};

pub use self::pending::Pending;
pub use crate::filter::Check;
use crate::filter::{Effects, Filter, Matched, PeerCertificate, Stop};
use crate::forwarded::{Peer, TrustedProxies};
use crate::https_redirect;
use crate::message::{self, Failure};
use crate::model::{AcmeChallenges, ClientValidation, Service};
use crate::router::{Backend, Candidate, Route, Router, VirtualHost};
use crate::spelling::Selection;

/// Path of the responses to HTTP-01 challenges (RFC 8555, section 8.3).
const ACME_PATH: &str = "/.well-known/acme-challenge/";

/// What a request needs from the current configuration and the options.
#[derive(Clone, Copy, Debug)]
pub struct Context<'a> {
    /// Routes.
    pub router: &'a Router,
    /// Pending ACME challenges.
    pub acme: &'a AcmeChallenges,
    /// Proxies that may name the address of the client.
    pub trusted_proxies: &'a TrustedProxies,
    /// Value of [`Config::services`](crate::model::Config::services).
    pub services: &'a BTreeMap<String, Service>,
    /// Returns the seconds since 1970. Only routes with sessions call it.
    pub unix_time: fn() -> u64,
}

/// Connection of a client. It can be older than the current configuration.
#[derive(Clone, Debug)]
pub struct Connection {
    /// Address of the listener.
    pub listener: SocketAddr,
    /// Other end.
    pub peer: Peer,
    /// Result of the TLS handshake, if there was one.
    pub tls: Option<Handshake>,
}

/// Settings with which a TLS connection was established.
#[derive(Clone, Debug)]
pub struct Handshake {
    /// Hostname of the virtual host that the server name has selected.
    pub hostname: Arc<str>,
    /// Validation that the client has passed.
    pub client_validation: Option<Arc<ClientValidation>>,
    /// Certificate of the client, if that validation has a policy.
    pub certificate: Option<Arc<PeerCertificate>>,
}

/// Decision about a request.
#[derive(Debug)]
pub struct Plan<'a> {
    /// Address of the client.
    pub client: IpAddr,
    /// Route that has matched.
    pub route: Option<&'a Route>,
    /// Mirrors, and changes of the response.
    pub effects: Effects<'a>,
    /// Source of the response.
    pub action: Result<Action<'a>, Failure>,
}

/// Source of the response to a valid request.
#[derive(Debug)]
pub enum Action<'a> {
    /// The gateway sends this response.
    Respond(Response<Bytes>),
    /// The request goes to the service with this name, with the policies of this route.
    Forward(&'a str, &'a Route),
    /// The request must pass a check. See [`Plan::take_pending`].
    Check(Box<Pending<'a>>),
}

/// Position of a request among the filters of its virtual host, route and backend.
#[derive(Debug)]
struct Cursor<'a> {
    context: Context<'a>,
    listener: SocketAddr,
    host: &'a VirtualHost,
    candidate: &'a Candidate,
    /// Whether the request asks an authentication server. Such a request ignores fallbacks,
    /// canaries and sessions. A fallback Service might answer 200 and so allow everybody, and a
    /// canary or session would let the client choose the server.
    is_auth_request: bool,
    /// Backend, once the filters of the route have run.
    backend: Option<&'a Backend>,
    /// Filters that have not run yet.
    filters: Chain<slice::Iter<'a, Filter>, slice::Iter<'a, Filter>>,
}

/// Decides about a request, and changes its head into the head that the backend receives. `random`
/// returns uniformly distributed numbers.
pub fn plan_request<'a>(
    context: Context<'a>,
    connection: &Connection,
    request: &mut Parts,
    random: &mut impl FnMut() -> u64,
) -> Plan<'a> {
    let mut plan = Plan::new(connection.peer.address);
    plan.action = plan.decide(context, connection, request, random);
    plan
}

// === impl Plan ===

impl<'a> Plan<'a> {
    fn new(client: IpAddr) -> Plan<'a> {
        Plan {
            client,
            route: None,
            effects: Effects::default(),
            // A placeholder, which the caller overwrites.
            action: Err(Failure::NoRoute),
        }
    }

    /// Takes the check that the request waits for. Until [`Self::resume`] is called, the action is
    /// a failure.
    pub fn take_pending(&mut self) -> Option<Box<Pending<'a>>> {
        match std::mem::replace(&mut self.action, Err(Failure::InvalidRoute)) {
            Ok(Action::Check(pending)) => Some(pending),
            action => {
                self.action = action;
                None
            }
        }
    }

    /// Runs the remaining filters of a request that has passed its check.
    pub fn resume(
        &mut self,
        pending: Pending<'a>,
        request: &mut Parts,
        random: &mut impl FnMut() -> u64,
    ) {
        self.action = self.run_filters(pending.cursor, pending.matched, request, random);
    }

    /// Validates the request, selects its route, and starts to run the filters.
    fn decide(
        &mut self,
        context: Context<'a>,
        connection: &Connection,
        request: &mut Parts,
        random: &mut impl FnMut() -> u64,
    ) -> Result<Action<'a>, Failure> {
        let (host, sent) = message::normalize_request(request)?;
        let host_name =
            message::host_name(&host).ok_or(Failure::BadRequest("the host is malformed"))?;
        let scheme = if connection.tls.is_some() {
            "https"
        } else {
            "http"
        };

        // Determine the client. Forwarding headers count only if a trusted proxy has sent them.
        let proxies = context.trusted_proxies;
        let port = connection.listener.port();
        let is_forwarded_https = if proxies.sends_headers(connection.peer.address) {
            https_redirect::is_forwarded_https(&request.headers)
        } else {
            None
        };
        self.client =
            proxies.set_headers(&mut request.headers, &connection.peer, scheme, &host, port);

        // ACME challenges are answered before any route is considered.
        if let Some(token) = request.uri.path().strip_prefix(ACME_PATH)
            && let Some(tokens) = context.acme.http01.get(&*host_name)
            && let Some(authorization) = tokens.get(token)
        {
            let response = message::text_response(StatusCode::OK, authorization.clone());
            return Ok(Action::Respond(response));
        }

        // Select the route.
        let virtual_host = select_virtual_host(context.router, connection, &host_name)?;
        let candidate = virtual_host
            .find(&host_name, request)
            .ok_or(Failure::NoRoute)?;
        let route: &'a Route = &candidate.route;
        self.route = Some(route);

        // The backend receives the path as the client spelled it, if that is safe.
        let selection = Selection {
            host: virtual_host,
            host_name: &host_name,
            request,
            candidate,
        };
        let sent = selection.uri_to_forward(&sent)?;
        let uri = std::mem::replace(&mut request.uri, sent.clone());

        let filters = https_redirect::filters(
            route,
            context.router,
            connection.listener,
            &host_name,
            is_forwarded_https,
        );

        let matched = Matched {
            scheme,
            forwarded_scheme: is_forwarded_https
                .map(|is_https| if is_https { "https" } else { "http" }),
            host: Cow::Borrowed(&host),
            host_name,
            port,
            uri,
            sent,
            prefix_length: candidate.matcher.prefix_length(),
            client: self.client,
            certificate: connection
                .tls
                .as_ref()
                .and_then(|handshake| handshake.certificate.clone()),
        };

        // Run the filters of the virtual host, and then the filters of the route.
        self.effects.prepare(filters, request);
        let filters = virtual_host.filters.iter().chain(filters);
        let cursor = Cursor {
            context,
            listener: connection.listener,
            host: virtual_host,
            candidate,
            is_auth_request: false,
            backend: None,
            filters,
        };
        self.run_filters(cursor, matched, request, random)
    }

    /// Runs filters, until one of them responds or needs a check.
    fn run_filters(
        &mut self,
        mut cursor: Cursor<'a>,
        matched: Matched<'_>,
        request: &mut Parts,
        random: &mut impl FnMut() -> u64,
    ) -> Result<Action<'a>, Failure> {
        let context = cursor.context;
        let candidate = cursor.candidate;
        let route: &'a Route = &candidate.route;

        let backend = loop {
            if let Some(filter) = cursor.filters.next() {
                let check = match self.effects.run(filter, &matched, request, random)? {
                    None => continue,
                    Some(Stop::Respond(response)) => return Ok(Action::Respond(response)),
                    Some(Stop::Check(check)) => check,
                };
                return Ok(Action::Check(Box::new(Pending {
                    check,
                    cursor,
                    matched: matched.into_owned(),
                })));
            }
            if let Some(backend) = cursor.backend {
                break backend;
            }

            // All filters of the route have passed. Select a backend, and continue with its
            // filters.
            if let Some(limit) = route.max_body_bytes
                && content_length(request).is_some_and(|length| length > limit)
            {
                return Err(Failure::BodyTooLarge);
            }
            if let Some(policy) = self.effects.session_policy
                && !cursor.is_auth_request
            {
                let is_https = matched.client_scheme() == "https";
                let session = policy.session(request, is_https, (context.unix_time)());
                self.effects.session = Some(Box::new(session));
            }

            let backend = if cursor.is_auth_request {
                route.backend(random())
            } else {
                self.select_backend(context, route, request, random)
            };
            let backend = backend.ok_or(Failure::InvalidRoute)?;
            self.effects.prepare(&backend.filters, request);
            cursor.backend = Some(backend);
            // The empty second iterator only gives the chain the type of the field.
            cursor.filters = backend.filters.iter().chain(slice::Iter::default());
        };

        // A rewritten path must not lead into a protected route.
        if request.uri.path() != matched.sent.path() {
            let selection = Selection {
                host: cursor.host,
                host_name: &matched.host_name,
                request,
                candidate,
            };
            selection.check_rewrite(matched.uri.path())?;
        }

        // Forward to the service of the backend, or to the fallback if that service is unavailable.
        let mut service = backend.service.as_deref().ok_or(Failure::InvalidRoute)?;
        if let Some(fallback) = self.effects.fallback_service
            && !cursor.is_auth_request
            && !context.is_available(service)
        {
            service = fallback;
        }
        self.effects
            .select_endpoint(service, || context.endpoints(service));
        Ok(Action::Forward(service, route))
    }

    /// Selects a backend: the backend of the client's session if its endpoint still exists, or else
    /// the canary if it is chosen and available, or else a random backend by weight.
    fn select_backend(
        &self,
        context: Context<'a>,
        route: &'a Route,
        request: &Parts,
        random: &mut impl FnMut() -> u64,
    ) -> Option<&'a Backend> {
        if let Some(session) = &self.effects.session {
            for backend in &route.backends {
                if let Some(service) = &backend.service
                    && session
                        .endpoint(service, context.endpoints(service))
                        .is_some()
                {
                    return Some(backend);
                }
            }
        }

        if let Some(canary) = route.canary_backend(request, random)
            && let Some(service) = &canary.service
            && context.is_available(service)
        {
            return Some(canary);
        }

        route.backend(random())
    }
}

// === impl Context ===

impl<'a> Context<'a> {
    fn endpoints(&self, service: &str) -> &'a [SocketAddr] {
        self.services
            .get(service)
            .map(|service| service.endpoints.as_slice())
            .unwrap_or_default()
    }

    /// Returns whether a service has endpoints, or would be scaled up from zero by a request.
    fn is_available(&self, service: &str) -> bool {
        self.services
            .get(service)
            .is_some_and(|service| !service.endpoints.is_empty() || service.idle_service.is_some())
    }
}

/// Returns the virtual host of a request.
///
/// The connection's handshake must have used this host's current TLS settings. Otherwise a client
/// could bypass the validation of its certificate, by sending another server name or by keeping an
/// old connection open.
fn select_virtual_host<'a>(
    router: &'a Router,
    connection: &Connection,
    name: &str,
) -> Result<&'a VirtualHost, Failure> {
    let listener = router
        .listener(connection.listener)
        .ok_or(Failure::NoRoute)?;
    let host = listener.host(name).ok_or(Failure::NoRoute)?;
    if !host.admits(connection.peer.address) {
        return Err(Failure::NoRoute);
    }

    let tls_settings = host.tls.and_then(|index| router.server_tls.get(index));
    let handshake_matches = match (&connection.tls, tls_settings) {
        (None, None) => true,
        (Some(handshake), Some(settings)) => {
            handshake.hostname == host.hostname
                && handshake.client_validation.as_deref() == settings.client_validation.as_ref()
        }
        _ => false,
    };
    if handshake_matches && host.is_http {
        Ok(host)
    } else {
        Err(Failure::Misdirected)
    }
}

fn content_length(request: &Parts) -> Option<u64> {
    let value = request.headers.get(header::CONTENT_LENGTH)?;
    value.to_str().ok()?.parse().ok()
}
