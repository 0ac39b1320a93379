//! Filters that restrict access to a route: source ranges, authentication and rate limits.

use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::template::Template;

/// Networks from which clients may send requests. Behind a trusted proxy, the client address that
/// the proxy names is checked.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceRanges {
    /// Networks that are allowed. `None` allows everybody, whereas an empty list allows nobody.
    pub allow: Option<Vec<IpNet>>,
    /// Networks that are denied, even if `allow` contains them.
    pub deny: Vec<IpNet>,
}

/// Basic authentication (RFC 7617). Requests without valid credentials get status 401.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
// Omits the hashes.
#[debug("BasicAuth {{ realm: {realm:?}, .. }}")]
pub struct BasicAuth {
    /// Realm in the header `WWW-Authenticate`.
    pub realm: String,
    /// Lines of the form `USER:HASH`. A user whose hash has an unsupported format cannot sign in.
    pub htpasswd: String,
    /// Whether the header `Authorization` is removed from the request to the backend.
    pub remove_authorization: bool,
    /// Header in which the backend gets the name of the user.
    pub user_header: Option<String>,
}

/// Authentication by another server, which gets the head of each request. If it cannot be asked,
/// the request is refused.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardAuth {
    /// Conventions for the request to the server and for its response.
    pub dialect: AuthDialect,
    /// Key of the server in [`super::Config::services`]. With `None`, a route of this gateway must
    /// serve `url`, and its backend is asked directly. The gateway resolves no DNS names, so any
    /// other URL causes status 503.
    pub service: Option<String>,
    /// Namespaces whose routes may serve `url`, in addition to the namespace of the protected
    /// route.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub server_namespaces: Vec<String>,
    /// Absolute URL. With `service`, its host is only the value of the `Host` header.
    pub url: Template,
    /// Method of the request to the server. The default is GET, or the client's method with
    /// [`AuthDialect::GatewayApi`].
    pub method: Option<String>,
    /// Request headers that are sent to the server, in addition to the dialect's headers. `None`
    /// sends all headers.
    pub request_headers: Option<Vec<String>>,
    /// Further headers that the server gets.
    pub set_headers: Vec<(String, Template)>,
    /// Headers that the backend gets from the response of the server, and never from the client.
    /// `*` at the end of a name stands for any rest.
    pub response_headers: Vec<String>,
    /// Location to which status 401 of the server redirects, with status 302.
    pub sign_in: Option<Template>,
    /// Names of the cookies that the server can set along with the response of the backend. `*`
    /// stands for all.
    pub cookies: Vec<String>,
}

/// Conventions of forward authentication.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuthDialect {
    /// `auth_request` as ingress-nginx configures it. The server gets `X-Original-URL`,
    /// `X-Original-Method` and `X-Auth-Request-Redirect`. Status 2xx allows; 401 and 403 are passed
    /// on without a body; others become 500.
    #[default]
    Nginx,
    /// Traefik's `forwardAuth`. The server gets `X-Forwarded-Method` and `X-Forwarded-Uri`. Status
    /// 2xx allows; the client gets any other response as it is.
    Traefik,
    /// `ExternalAuth` of Gateway API (GEP-1494). Only status 200 allows; the client gets any other
    /// response as it is.
    GatewayApi,
}

/// Authentication with a client certificate. The virtual host must ask for the certificate: see
/// [`super::ClientValidation::policy`]. A request without a required certificate, or with an
/// invalid one, gets status 400, also on a connection without TLS.
///
/// The backend gets `ssl-client-verify`, `ssl-client-subject-dn` and `ssl-client-issuer-dn`, as
/// with ingress-nginx.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClientCertificate {
    /// Trusted CA certificates, PEM.
    pub ca_pem: String,
    /// Certificate revocation lists, PEM. Can be empty.
    pub crl_pem: String,
    /// Maximum number of intermediate certificates in the chain of a client. `None` means no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_intermediates: Option<u8>,
    /// Which clients are accepted.
    pub verification: Verification,
    /// Regular expression that a part of the subject (RFC 2253) must match. Other requests get
    /// status 403.
    pub subject_pattern: Option<String>,
    /// Location to which a request is redirected instead of getting status 400.
    pub error_page: Option<String>,
    /// Whether the backend gets the certificate in `ssl-client-cert`, as percent-encoded PEM.
    pub pass_certificate: bool,
}

/// Clients that a [`ClientCertificate`] accepts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Verification {
    /// Only clients with a valid certificate.
    #[default]
    Required,
    /// Clients with a valid certificate, and clients without a certificate.
    Optional,
    /// All clients. The backend receives the result of the verification.
    OptionalNoCa,
}

/// Limit for each client address, on each node. An IPv6 network of 64 bits counts as one client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limit {
    /// Name of the counters, such as `NAMESPACE/NAME/rps`. Routes with the same zone share the
    /// counters.
    pub zone: String,
    /// Quantity that is limited.
    pub quota: Quota,
    /// Networks without a limit.
    pub exempt: Vec<IpNet>,
    /// Status code of the requests beyond the limit: 503 with ingress-nginx, 429 with Traefik.
    pub status: u16,
}

/// Quantity that a [`Limit`] restricts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Quota {
    /// Rate of requests, as a token bucket.
    Rate {
        /// Number of requests in each period.
        requests: u32,
        /// Length of the period.
        period: Duration,
        /// Size of the bucket: the number of requests that can arrive at once. It is nginx's
        /// `burst` plus one.
        burst: u32,
    },
    /// Number of requests in flight.
    InFlight(u32),
}
