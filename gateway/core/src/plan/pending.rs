//! A plan that is paused until the request has passed a [`Check`].
//!
//! For forward authentication, this module also finds the service of the authentication server. If
//! the filter only names a URL, that URL is routed through the gateway's own routes.

use std::borrow::Cow;
use std::net::{Ipv4Addr, SocketAddr};

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderMap, Response, StatusCode, Uri, header};

use super::{Action, Cursor, Plan};
use crate::filter::{Check, Effects, ForwardAuth, Matched, Verdict};
use crate::message::{self, Failure};
use crate::model::Limit;
use crate::router::Candidate;
use crate::{https_redirect, path};

/// Request whose remaining filters run after a check has passed.
#[derive(Debug)]
pub struct Pending<'a> {
    /// Check that the request must pass before [`Plan::resume`] is called.
    pub check: Check<'a>,
    pub(super) cursor: Cursor<'a>,
    pub(super) matched: Matched<'static>,
}

impl Limit {
    /// Returns the response to a request beyond the limit.
    pub fn refusal(&self) -> Response<Bytes> {
        let status = StatusCode::from_u16(self.status).unwrap_or(StatusCode::TOO_MANY_REQUESTS);
        message::text_response(
            status,
            "too many requests from your address; try again later\n".to_owned(),
        )
    }
}

// === impl Pending ===

impl<'a> Pending<'a> {
    /// Returns the service of an authentication server, and the head of the request to it.
    ///
    /// # Errors
    /// [`Failure::AuthUnavailable`] if its URL is invalid, or no suitable route serves it.
    pub fn auth_request(
        &self,
        server: &'a ForwardAuth,
        request: &Parts,
        random: &mut impl FnMut() -> u64,
    ) -> Result<(&'a str, Parts), Failure> {
        let invalid_url = Failure::AuthUnavailable("its URL is invalid");
        let (url, mut head) = server.request(&self.matched, request).ok_or(invalid_url)?;

        let service = server
            .service
            .as_deref()
            .or_else(|| self.route_auth_request(server, &url, &mut head, random));
        let unrouted = Failure::AuthUnavailable(
            "no trusted route of the gateway forwards its URL; name its Service",
        );
        Ok((service.ok_or(unrouted)?, head))
    }

    /// Returns the meaning of the response of an authentication server, and applies it to the
    /// request.
    pub fn auth_verdict(
        &self,
        server: &'a ForwardAuth,
        response: (StatusCode, &HeaderMap),
        request: &mut Parts,
        effects: &mut Effects<'a>,
    ) -> Verdict {
        // Earlier mirror filters copied the request with any identity headers that the client
        // forged.
        for (_, mirrored) in &mut effects.mirrors {
            server.remove_identity(&mut mirrored.headers);
        }
        server.apply_response(response, &self.matched, request, &mut effects.cookies)
    }

    /// Returns the service to which a route of this gateway forwards a URL, and applies its filters
    /// to `head`.
    fn route_auth_request(
        &self,
        auth: &ForwardAuth,
        url: &Uri,
        head: &mut Parts,
        random: &mut impl FnMut() -> u64,
    ) -> Option<&'a str> {
        let context = self.cursor.context;
        let listener = self.cursor.listener;
        let host = head.headers.get(header::HOST)?.clone();
        let host_name = message::host_name(&host)?;
        let (scheme, default_port) = if url.scheme_str()? == "https" {
            ("https", 443)
        } else {
            ("http", 80)
        };
        // A NAT or a proxy can make the port in the `Host` header differ from the listener's port.
        let is_same_origin = host == *self.matched.host && scheme == self.matched.scheme;
        let port = if is_same_origin {
            self.matched.port
        } else {
            url.port_u16().unwrap_or(default_port)
        };

        // Select the virtual host and the route, as for a request of a client.
        let addresses = [listener.ip(), Ipv4Addr::UNSPECIFIED.into()];
        let mut listeners = addresses
            .into_iter()
            .filter_map(|ip| context.router.listener(SocketAddr::new(ip, port)));
        let virtual_host = listeners
            .find_map(|listener| listener.host(&host_name))
            .filter(|host| host.is_http)?;
        let normal_path = path::normalize(head.uri.path())?.into_owned();
        head.uri = message::with_path(&head.uri, normal_path)?;
        let candidate = virtual_host.find(&host_name, head)?;
        if !self.is_intended_auth_route(auth, candidate, &host_name) {
            return None;
        }

        // The request does not leave the gateway, so it needs no redirect to HTTPS.
        let is_forwarded_https = Some(true);
        let filters = https_redirect::filters(
            &candidate.route,
            context.router,
            listener,
            &host_name,
            is_forwarded_https,
        );
        let matched = Matched {
            scheme,
            forwarded_scheme: None,
            host: Cow::Borrowed(&host),
            host_name,
            port,
            uri: head.uri.clone(),
            sent: head.uri.clone(),
            prefix_length: candidate.matcher.prefix_length(),
            client: self.matched.client,
            certificate: self.matched.certificate.clone(),
        };

        // Run the filters of that route.
        let mut plan = Plan::new(matched.client);
        let cursor = Cursor {
            context,
            listener,
            host: virtual_host,
            candidate,
            is_auth_request: true,
            backend: None,
            filters: virtual_host.filters.iter().chain(filters),
        };
        plan.action = plan.run_filters(cursor, matched, head, random);
        while let Some(pending) = plan.take_pending() {
            // Skip rate limits, which are meant for clients. This request cannot pass any other
            // check.
            if !matches!(pending.check, Check::Limit(_)) {
                return None;
            }
            plan.resume(*pending, head, random);
        }

        let Ok(Action::Forward(service, _)) = plan.action else {
            return None;
        };
        Some(service)
    }

    /// Returns whether the route `server` was meant to be the authentication server.
    ///
    /// A route that only happens to match the URL could answer 200 and so allow everybody. Examples
    /// are a default backend, the application at `/`, the route of a host that the client chose,
    /// and a route of a foreign namespace that has taken the hostname.
    fn is_intended_auth_route(
        &self,
        auth: &ForwardAuth,
        server: &Candidate,
        host_name: &str,
    ) -> bool {
        let protected = self.cursor.candidate;
        let router = self.cursor.context.router;
        let server_namespace = router.namespace_of(&server.route);
        let is_listed = auth
            .server_namespaces
            .iter()
            .any(|namespace| Some(namespace.as_str()) == server_namespace);
        let is_trusted = is_listed || server_namespace == router.namespace_of(&protected.route);

        if host_name != self.matched.host_name {
            return is_trusted
                && server.has_exact_hostname
                && !server.is_default
                && auth.has_fixed_host();
        }

        // Another namespace has the same exact hostname only if its owner allows that.
        let has_same_owner = server.has_exact_hostname && protected.has_exact_hostname;
        (is_trusted || has_same_owner) && !server.matcher.is_catch_all()
    }
}
