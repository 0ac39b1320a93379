//! Conditional redirect from HTTP to HTTPS.
//!
//! The redirect is skipped while the host has no certificate, so that a new site works over HTTP
//! until its certificate is issued. It is also skipped if the client already uses HTTPS towards a
//! trusted proxy.

use std::net::SocketAddr;

use http::HeaderMap;

use crate::filter::Filter;
use crate::router::{Route, Router};

const HTTPS_PORT: u16 = 443;

/// Returns whether the headers of a trusted proxy say that its client uses HTTPS; `None` if they
/// name no scheme.
pub(crate) fn is_forwarded_https(headers: &HeaderMap) -> Option<bool> {
    let schemes = headers.get("x-forwarded-proto")?.to_str().ok()?;
    // In a chain of proxies, the first item describes the client's connection.
    let scheme = schemes.split(',').next()?.trim();
    Some(scheme.eq_ignore_ascii_case("https") || scheme.eq_ignore_ascii_case("wss"))
}

/// Returns the filters of a route. If the first filter is a conditional redirect that does not
/// apply to this request, it is left out.
pub(crate) fn filters<'a>(
    route: &'a Route,
    router: &Router,
    listener: SocketAddr,
    host_name: &str,
    is_forwarded_https: Option<bool>,
) -> &'a [Filter] {
    let Some((Filter::Redirect(redirect), other_filters)) = route.filters.split_first() else {
        return &route.filters;
    };
    if !redirect.is_conditional {
        return &route.filters;
    }

    let should_redirect = match is_forwarded_https {
        // A proxy that names the scheme terminates TLS itself, so the gateway needs no certificate.
        Some(is_https) => !is_https,
        None => has_certificate(router, listener, host_name),
    };
    if should_redirect {
        &route.filters
    } else {
        other_filters
    }
}

/// Returns whether port 443 on the address of `listener` can serve a host with TLS.
fn has_certificate(router: &Router, listener: SocketAddr, host_name: &str) -> bool {
    let Some(https) = router.listener(SocketAddr::new(listener.ip(), HTTPS_PORT)) else {
        return false;
    };
    if !https.uses_tls {
        return false;
    }
    let Some(host) = https.host(host_name) else {
        return false;
    };

    match host.tls.and_then(|index| router.server_tls.get(index)) {
        Some(tls) => !tls.certificates.is_empty(),
        // With TLS passthrough, the backend has the certificate.
        None => true,
    }
}
