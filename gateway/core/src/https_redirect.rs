//! Redirect to HTTPS that applies only if the client can be served there.

use std::net::SocketAddr;

use http::HeaderMap;

use crate::filter::Filter;
use crate::router::{Route, Router};

const HTTPS_PORT: u16 = 443;

/// Returns whether the headers of a trusted proxy say that its client uses HTTPS; `None` if they name no scheme.
pub(crate) fn is_forwarded_https(headers: &HeaderMap) -> Option<bool> {
    // In a chain of proxies, the first one has seen the client.
    let scheme = headers
        .get("x-forwarded-proto")?
        .to_str()
        .ok()?
        .split(',')
        .next()?
        .trim();
    Some(scheme.eq_ignore_ascii_case("https") || scheme.eq_ignore_ascii_case("wss"))
}

/// Returns the filters of a route, without a conditional redirect at their start that does not apply to a request.
pub(crate) fn filters<'a>(
    route: &'a Route,
    router: &Router,
    listener: SocketAddr,
    host_name: &str,
    is_forwarded_https: Option<bool>,
) -> &'a [Filter] {
    let has_certificate = || {
        let https = router.listener(SocketAddr::new(listener.ip(), HTTPS_PORT));
        let Some(host) = https
            .filter(|it| it.uses_tls)
            .and_then(|it| it.host(host_name))
        else {
            return false;
        };
        // With passthrough, the backend has the certificate.
        host.tls
            .and_then(|index| router.server_tls.get(index))
            .is_none_or(|tls| !tls.certificates.is_empty())
    };
    // A proxy that names the scheme terminates TLS itself.
    let applies = || is_forwarded_https.map_or_else(has_certificate, |is_https| !is_https);
    match route.filters.split_first() {
        Some((Filter::Redirect(redirect), rest)) if redirect.is_conditional && !applies() => rest,
        _ => &route.filters,
    }
}
