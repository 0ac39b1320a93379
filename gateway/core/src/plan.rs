//! Decides what happens to a request: the gateway responds, or forwards it to a service.

#[cfg(test)]
mod tests;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use http::request::Parts;
use http::{Response, StatusCode, header};

use crate::filter::{Effects, Matched};
use crate::forwarded::{Peer, TrustedProxies};
use crate::https_redirect;
use crate::message::{self, Failure};
use crate::model::{AcmeChallenges, ClientValidation};
use crate::path;
use crate::router::{Route, Router, VirtualHost};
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
}

/// Decides about a request, and changes its head to the one that the backend gets. `random` returns uniformly
/// distributed numbers.
pub fn plan_request<'a>(
    context: Context<'a>,
    connection: &Connection,
    request: &mut Parts,
    random: &mut impl FnMut() -> u64,
) -> Plan<'a> {
    let (client, effects) = (connection.peer.address, Effects::default());
    let mut plan = Plan { client, route: None, effects, action: Err(Failure::NoRoute) };
    plan.action = plan.decide(context, connection, request, random);
    plan
}

impl<'a> Plan<'a> {
    fn decide(
        &mut self,
        context: Context<'a>,
        connection: &Connection,
        request: &mut Parts,
        random: &mut impl FnMut() -> u64,
    ) -> Result<Action<'a>, Failure> {
        let (host, sent) = message::normalize_request(request)?;
        let host_name = message::host_name(&host).ok_or(Failure::BadRequest("the host is malformed"))?;
        let scheme = if connection.tls.is_some() { "https" } else { "http" };
        let (proxies, port) = (context.trusted_proxies, connection.listener.port());
        let trusted = proxies.sends_headers(connection.peer.address).then_some(&request.headers);
        let is_forwarded_https = trusted.and_then(https_redirect::is_forwarded_https);
        self.client = proxies.set_headers(&mut request.headers, &connection.peer, scheme, &host, port);
        if let Some(token) = request.uri.path().strip_prefix(ACME_PATH)
            && let Some(authorization) = context.acme.http01.get(&*host_name).and_then(|it| it.get(token))
        {
            return Ok(Action::Respond(message::text_response(StatusCode::OK, authorization.clone())));
        }
        let virtual_host = virtual_host(context.router, connection, &host_name)?;
        let candidate = virtual_host.find(&host_name, request).ok_or(Failure::NoRoute)?;
        let route = *self.route.insert(&candidate.route);
        let selection = Selection { host: virtual_host, host_name: &host_name, request, candidate };
        let sent = selection.uri_to_forward(&sent)?;
        let uri = std::mem::replace(&mut request.uri, sent.clone());
        let matched = Matched {
            scheme,
            host_name: &host_name,
            port,
            uri,
            sent,
            prefix_length: candidate.matcher.prefix_length(),
        };
        let filters = https_redirect::filters(
            route,
            context.router,
            connection.listener,
            &host_name,
            is_forwarded_https,
        );
        if let Some(response) = self.effects.run(filters, &matched, request, random)? {
            return Ok(Action::Respond(response));
        }
        if route
            .max_body_bytes
            .is_some_and(|limit| content_length(request).is_some_and(|length| length > limit))
        {
            return Err(Failure::BodyTooLarge);
        }
        let backend = route.backend(random()).ok_or(Failure::InvalidRoute)?;
        match self.effects.run(&backend.filters, &matched, request, random)? {
            Some(response) => Ok(Action::Respond(response)),
            // A rewrite can make `..` of a part of a segment: `/static../x` may become `/files/../x`.
            None if request.uri.path() != matched.sent.path()
                && path::has_parent_segment(request.uri.path()) =>
            {
                Err(Failure::BadRequest("the rewritten path leads to a parent directory"))
            }
            None => Ok(Action::Forward(backend.service.as_deref().ok_or(Failure::InvalidRoute)?, route)),
        }
    }
}

/// Returns the virtual host of a request. A handshake now must have the same result as that of the connection: otherwise
/// a client could avoid the validation of its certificate, with another server name or an old connection.
fn virtual_host<'a>(
    router: &'a Router,
    connection: &Connection,
    name: &str,
) -> Result<&'a VirtualHost, Failure> {
    let host = router.listener(connection.listener).and_then(|it| it.host(name));
    let host = host.filter(|host| host.admits(connection.peer.address)).ok_or(Failure::NoRoute)?;
    let is_same = match (&connection.tls, host.tls.and_then(|index| router.server_tls.get(index))) {
        (None, None) => true,
        (Some(handshake), Some(settings)) => {
            handshake.hostname == host.hostname
                && handshake.client_validation.as_deref() == settings.client_validation.as_ref()
        }
        _ => false,
    };
    if is_same && host.is_http { Ok(host) } else { Err(Failure::Misdirected) }
}

fn content_length(request: &Parts) -> Option<u64> {
    request.headers.get(header::CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}
