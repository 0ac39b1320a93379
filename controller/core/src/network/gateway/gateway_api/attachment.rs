//! Rules by which a listener serves a protocol and takes a route. They depend only on the specs of
//! both.

use api_typed::gateway_api::{GROUP, ListenerSpec, Reference, RouteSpec};
use gateway_core::model::{Protocol, ServerTls};

use crate::network::gateway::hostname;

/// Returns the protocol of a listener without certificates and routes, and the kinds of routes that
/// it supports. `None` if the protocol is not supported.
pub fn listener_protocol(listener: &ListenerSpec) -> Option<(Protocol, &'static [&'static str])> {
    const HTTP_KINDS: &[&str] = &["HTTPRoute", "GRPCRoute"];
    match (&*listener.protocol, &*listener.tls.mode) {
        ("HTTP", _) => Some((Protocol::Http(Vec::new()), HTTP_KINDS)),
        ("HTTPS", _) => Some((
            Protocol::Https(ServerTls::default(), Vec::new()),
            HTTP_KINDS,
        )),
        ("TLS", "Passthrough") => Some((Protocol::TlsPassthrough(Vec::new()), &["TLSRoute"])),
        ("TLS", _) => Some((
            Protocol::TlsTerminate(ServerTls::default(), Vec::new()),
            &["TLSRoute"],
        )),
        ("TCP", _) => Some((Protocol::Tcp(Vec::new()), &["TCPRoute"])),
        _ => None,
    }
}

/// Whether `allowedRoutes.kinds` of a listener permits a kind.
pub fn allows_kind(listener: &ListenerSpec, kind: &str) -> bool {
    let allowed = &listener.allowed_routes.kinds;
    allowed.is_empty() || allowed.iter().any(|entry| entry.is(GROUP, kind))
}

/// Whether a reference to the parent of a listener includes the listener.
pub fn names_listener(parent: &Reference, listener: &ListenerSpec) -> bool {
    parent
        .section_name
        .as_ref()
        .is_none_or(|name| *name == listener.name)
        && parent
            .port
            .is_none_or(|port| port == i32::from(listener.port))
}

/// Whether there is a name that both a route and a listener match.
pub fn shares_hostname(route: &RouteSpec, listener: &ListenerSpec) -> bool {
    route.hostnames.is_empty()
        || route
            .hostnames
            .iter()
            .any(|name| hostname::intersect(name, &listener.hostname))
}
