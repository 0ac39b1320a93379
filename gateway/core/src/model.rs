//! Configuration of the gateway of one node. Ingress and Gateway API objects are both translated
//! into it.
//!
//! A connection arrives at a [`Listener`]. Its server name (SNI) or the host of a request selects a
//! [`VirtualHost`], and a [`Route`] of that host selects a [`Backend`], which names a [`Service`].
//!
//! A *hostname* here is a lower-case DNS name, a wildcard such as `*.example.com` that stands for
//! one or more labels, or the empty string, which matches everything.

mod access;
mod route;
mod template;
mod traffic;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::idle;

pub use access::{
    AuthDialect, BasicAuth, ClientCertificate, ForwardAuth, Limit, Quota, SourceRanges,
    Verification,
};
pub use ipnet::IpNet;
pub use route::{
    Backend, Cors, Filter, HeaderModifier, Match, Mirror, PathMatch, PathModifier, Redirect, Retry,
    Rewrite, Route, Timeouts, UnknownFilter, ValueMatch,
};
pub use template::Template;
pub use traffic::{
    Canary, Compression, CookieAttributes, Page, RedirectCondition, RedirectTo, RegexRewrite,
    Session,
};

/// Application protocol of the TLS-ALPN-01 challenge (RFC 8737).
pub const ACME_PROTOCOL: &[u8] = b"acme-tls/1";

/// Complete configuration of a gateway process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Config {
    /// Listeners, each with a different address. Without any, no gateway process runs.
    pub listeners: Vec<Listener>,
    /// Main address of the node. If a listener on this address is removed, the wildcard listener on
    /// the same port takes over its open connections.
    pub node_address: Option<IpAddr>,
    /// Further addresses of the node. Their listeners are treated like the listeners on
    /// `node_address`.
    pub other_node_addresses: BTreeSet<IpAddr>,
    /// Routes that several virtual hosts share, by [`VirtualHost::route_table`].
    pub route_tables: BTreeMap<String, Vec<Route>>,
    /// Services by a name such as `NAMESPACE/NAME:PORT`.
    pub services: BTreeMap<String, Service>,
    /// Addresses of endpoints on unreachable nodes. When a service loses such an endpoint, requests
    /// that wait for it are sent to another endpoint, if that is safe.
    pub unreachable_addresses: BTreeSet<IpAddr>,
    /// Certificates by a name such as `NAMESPACE/SECRET`.
    pub certificates: BTreeMap<String, Certificate>,
    /// Responses to pending ACME challenges.
    pub acme: AcmeChallenges,
    /// [Users](crate::hostname_users) of each hostname that has an owner.
    pub hostname_users: BTreeMap<String, BTreeSet<String>>,
    /// Services that can be scaled to zero, by `NAMESPACE/NAME`.
    pub idle_services: BTreeMap<String, idle::State>,
}

/// Listening TCP socket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listener {
    /// Local address, which the node does not need to have yet. `0.0.0.0` stands for all addresses
    /// that have no listener of their own on this port.
    pub address: SocketAddr,
    /// Virtual hosts. Only the host with the most specific matching hostname handles a request.
    /// Either all of them use TLS, or none.
    pub hosts: Vec<VirtualHost>,
}

/// Handling of one hostname on a listener.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VirtualHost {
    /// Hostname. If several virtual hosts have the same hostname, the first is used.
    pub hostname: String,
    /// Protocol, with its routes.
    pub protocol: Protocol,
    /// Key of [`Config::route_tables`]. If there is such a table, it replaces the routes in
    /// `protocol`.
    pub route_table: Option<String>,
    /// [Users](crate::hostname_users) that the host belongs to. A wildcard host does not serve a
    /// more specific hostname that belongs only to other users. An empty list disables this check.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub users: Vec<String>,
    /// Networks of the clients that may use the host. `None` allows all clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_ranges: Option<Vec<IpNet>>,
}

/// Protocol of a virtual host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Protocol {
    /// HTTP/1.1 and HTTP/2 without TLS.
    Http(Vec<Route>),
    /// HTTP/1.1 and HTTP/2 with TLS. A request gets status 421 if its connection was established
    /// for a different virtual host.
    Https(ServerTls, Vec<Route>),
    /// TLS that the backend terminates.
    TlsPassthrough(Vec<StreamRoute>),
    /// TLS that the gateway terminates. The backend gets the decrypted bytes.
    TlsTerminate(ServerTls, Vec<StreamRoute>),
    /// Any protocol over TCP. The hostnames of the virtual host and its route must be empty.
    Tcp(Vec<StreamRoute>),
}

/// Route of whole connections. The most specific hostname wins, then the first route.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamRoute {
    /// Name in logs and metrics, such as `TLSRoute/NAMESPACE/NAME`.
    pub name: String,
    /// Hostnames that the server name must match. Empty: all.
    pub hostnames: Vec<String>,
    /// Backends. Of their filters, [`Filter::SourceRanges`] is applied; any other that restricts
    /// access refuses all connections.
    pub backends: Vec<Backend>,
}

/// Settings for terminating TLS.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ServerTls {
    /// Keys of [`Config::certificates`]. The gateway uses the first that is valid for the server
    /// name, or else the first. Without a usable certificate, handshakes fail.
    pub certificates: Vec<String>,
    /// Validation of client certificates.
    pub client_validation: Option<ClientValidation>,
}

/// Validation of client certificates.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClientValidation {
    /// Trusted CA certificates, PEM.
    pub ca_pem: String,
    /// Whether clients with an invalid certificate, or without one, are accepted too.
    pub insecure_fallback: bool,
    /// Filter for all routes of the virtual host. With it, the handshake only asks for a
    /// certificate, and a request without a valid certificate gets an error response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<ClientCertificate>,
}

/// Certificate with its private key.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
// Omits the private key.
#[debug("Certificate {{ .. }}")]
pub struct Certificate {
    /// Certificate, followed by its intermediate certificates, PEM.
    pub chain_pem: String,
    /// Private key, PEM.
    pub key_pem: String,
}

/// Responses to ACME challenges. They take precedence over all routes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeChallenges {
    /// Key authorizations by DNS name and token, served under `/.well-known/acme-challenge/` (RFC
    /// 8555, section 8.3). Requests for other tokens are routed as usual.
    pub http01: BTreeMap<String, BTreeMap<String, String>>,
    /// Certificates by DNS name, for handshakes with the protocol `acme-tls/1` (RFC 8737).
    pub tls_alpn01: BTreeMap<String, Certificate>,
}

/// Endpoints of one port of a Service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// Endpoints that get new requests. Without any, requests get status 503.
    pub endpoints: Vec<SocketAddr>,
    /// HTTP version of the endpoints.
    pub protocol: BackendProtocol,
    /// Settings for TLS to the endpoints. `None` disables TLS.
    pub tls: Option<BackendTls>,
    /// Key of [`Config::idle_services`]. With it, requests wait for an endpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idle_service: Option<String>,
    /// Whether the service has no endpoints because its pods are being
    /// [replaced](crate::replacement). Requests then wait for an endpoint.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_pod: bool,
}

/// HTTP version of a service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackendProtocol {
    /// HTTP/1.1, including WebSocket.
    #[default]
    Http1,
    /// HTTP/2, including gRPC.
    Http2,
}

/// Settings for TLS to the endpoints of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendTls {
    /// Server name to send. The certificate must be valid for it, unless `subject_alt_names` is
    /// set.
    pub server_name: String,
    /// Trusted CA certificates, PEM.
    pub ca_pem: String,
    /// DNS names and URIs, one of which the certificate must have.
    pub subject_alt_names: Vec<String>,
    /// Client certificate of the gateway: a key of [`Config::certificates`].
    pub client_certificate: Option<String>,
    /// Whether any certificate is accepted, as ingress-nginx does by default. Then `server_name`
    /// can be empty.
    #[serde(default)]
    pub skip_verification: bool,
}

// === impl Config ===

impl Config {
    /// Returns the endpoints of all services.
    pub fn endpoints(&self) -> BTreeSet<SocketAddr> {
        self.services
            .values()
            .flat_map(|service| &service.endpoints)
            .copied()
            .collect()
    }

    /// Returns the entries of [`Config::idle_services`] that no route uses.
    pub fn unrouted_idle_services(&self) -> impl Iterator<Item = (&String, &idle::State)> {
        let routed: BTreeSet<_> = self
            .services
            .values()
            .filter_map(|service| service.idle_service.as_ref())
            .collect();
        self.idle_services
            .iter()
            .filter(move |(name, _)| !routed.contains(name))
    }

    /// Returns whether both configurations compile to the same [`Router`](crate::router::Router).
    pub fn has_same_routing(&self, other: &Config) -> bool {
        self.other_node_addresses == other.other_node_addresses
            && self.listeners == other.listeners
            && self.node_address == other.node_address
            && self.route_tables == other.route_tables
            && self.hostname_users == other.hostname_users
    }
}

// === impl VirtualHost ===

impl VirtualHost {
    /// Creates a virtual host that has routes of its own.
    pub fn new(hostname: impl Into<String>, protocol: Protocol) -> VirtualHost {
        VirtualHost {
            hostname: hostname.into(),
            protocol,
            route_table: None,
            users: Vec::new(),
            source_ranges: None,
        }
    }
}

// === impl ClientValidation ===

impl From<ClientCertificate> for ClientValidation {
    /// Returns the validation with this policy.
    fn from(policy: ClientCertificate) -> ClientValidation {
        let insecure_fallback = policy.verification != Verification::Required;
        ClientValidation {
            ca_pem: policy.ca_pem.clone(),
            insecure_fallback,
            policy: Some(policy),
        }
    }
}
