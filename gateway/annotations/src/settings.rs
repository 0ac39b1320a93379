//! Settings of an Ingress, whichever controller's annotations they come from.
//!
//! Texts that are called templates can contain variables of nginx, such as `$host`.

use std::time::Duration;

use ipnet::IpNet;

/// Settings of an Ingress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// Restrictions of access.
    pub access: Access,
    /// Limits for each client.
    pub limits: Limits,
    /// Selection and changes of requests.
    pub routing: Routing,
    /// Redirects.
    pub redirects: Redirects,
    /// Connections to the backends.
    pub backend: Backend,
    /// Canary settings.
    pub canary: Canary,
    /// Sticky cookie.
    pub session: Session,
    /// Cross-origin requests.
    pub cors: Cors,
    /// Maximum size of request bodies, in bytes. Zero means no limit.
    pub max_body_bytes: Option<u64>,
    /// Whether the beginning of a request body is read before the backend gets the request. The
    /// default depends on the class.
    pub buffers_requests: Option<bool>,
    /// Whether responses are compressed.
    pub compresses: bool,
    /// Text that all requests get instead of being forwarded.
    pub maintenance_page: Option<String>,
    /// Text that requests get while the backend is unavailable.
    pub unavailable_page: Option<String>,
    /// ConfigMap with headers for responses.
    pub response_headers: Option<String>,
}

/// Restrictions of access. A request must pass all of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Access {
    /// Lists of networks, each of which must contain the client.
    pub allow: Vec<Vec<IpNet>>,
    /// Networks that are denied.
    pub deny: Vec<IpNet>,
    /// Whether ingress-nginx would accept a client that passes only one of source ranges and
    /// authentications.
    pub satisfy_any: bool,
    /// Basic authentication.
    pub basic: BasicAuth,
    /// Authentication by another server.
    pub forward: ForwardAuth,
    /// Client certificates.
    pub client: ClientCertificate,
    /// References to Traefik's Middleware objects, as `NAMESPACE-NAME`.
    pub middlewares: Vec<String>,
}

/// Basic authentication.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BasicAuth {
    /// Whether basic authentication is required.
    pub is_enabled: bool,
    /// Secret with the users.
    pub secret: Option<String>,
    /// Whether each key of the Secret is a user. Otherwise the key `auth` has an htpasswd file.
    pub is_map: bool,
    /// Realm.
    pub realm: Option<String>,
}

/// Authentication by another server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ForwardAuth {
    /// Template of the server's URL.
    pub url: Option<String>,
    /// Whether the client gets the server's refusal as it is, for example a redirect.
    pub relays_refusal: bool,
    /// Method of the request to the server.
    pub method: Option<String>,
    /// Template of the location to which status 401 redirects.
    pub sign_in: Option<String>,
    /// Query parameter of `sign_in` that gets the URL of the request.
    pub sign_in_parameter: Option<String>,
    /// Headers that are copied from the server's response to the request.
    pub response_headers: Vec<String>,
    /// Template of the header `X-Auth-Request-Redirect`.
    pub request_redirect: Option<String>,
    /// ConfigMap with templates of further headers for the server.
    pub set_headers: Option<String>,
}

/// Client certificates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientCertificate {
    /// Secret with `ca.crt`, and optionally `ca.crl`.
    pub secret: Option<String>,
    /// Clients that are accepted. The default is [`Verification::On`].
    pub verification: Option<Verification>,
    /// Maximum number of intermediate certificates.
    pub max_intermediates: Option<u8>,
    /// Regular expression for the subject.
    pub subject_pattern: Option<String>,
    /// Location for clients without a valid certificate.
    pub error_page: Option<String>,
    /// Whether the backend gets the certificate.
    pub pass_certificate: bool,
}

/// Value of `ssl_verify_client` in nginx.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verification {
    /// A valid certificate is required.
    On,
    /// No certificate is requested.
    Off,
    /// A certificate is optional, but must be valid.
    Optional,
    /// Any certificate is accepted.
    OptionalNoCa,
}

/// Limits for each client. Zero means no limit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// Requests per second, as in ingress-nginx.
    pub per_second: u32,
    /// Requests per minute, as in ingress-nginx.
    pub per_minute: u32,
    /// Requests in flight, as in ingress-nginx.
    pub in_flight: u32,
    /// Factor between the rates above and their bursts.
    pub burst_multiplier: Option<u32>,
    /// Networks to which the limits above do not apply.
    pub exempt: Vec<IpNet>,
    /// Requests per period, from Orlop's own annotation.
    pub rate: Option<(u32, Duration)>,
}

/// Selection and changes of requests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Routing {
    /// Whether the paths of the Ingress's hostnames are regular expressions, as in ingress-nginx.
    pub uses_regex: bool,
    /// Template of the path that the backend gets, or of a URL to redirect to.
    pub rewrite_target: Option<String>,
    /// Value of `X-Forwarded-Prefix` in rewritten requests.
    pub forwarded_prefix: Option<String>,
    /// Template of the `Host` header that the backend gets.
    pub upstream_host: Option<String>,
    /// Traefik's matcher for paths of the type `ImplementationSpecific`.
    pub path_matcher: Option<PathMatcher>,
    /// Traefik's priority. The default is the length of the rule.
    pub priority: Option<i64>,
    /// Whether the paths are not served over HTTP.
    pub omits_http: bool,
    /// Whether the paths are not served over HTTPS.
    pub omits_https: bool,
}

/// Matcher of Traefik.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathMatcher {
    /// `Path`.
    Exact,
    /// `PathPrefix`.
    Prefix,
    /// `PathRegexp`.
    Regex,
}

/// Redirects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Redirects {
    /// Whether requests over HTTP are redirected to HTTPS if their hostname has a certificate.
    pub to_https: Option<bool>,
    /// Whether requests over HTTP are redirected even if their hostname has no certificate.
    pub forces_https: bool,
    /// Template of a permanent location for all requests.
    pub permanent: Option<String>,
    /// Status code of the permanent redirect.
    pub permanent_status: Option<u16>,
    /// Template of a temporary location for all requests. It takes precedence over `permanent`.
    pub temporary: Option<String>,
    /// Status code of the temporary redirect.
    pub temporary_status: Option<u16>,
    /// Path to which `/` is redirected.
    pub app_root: Option<String>,
    /// Whether the hostname with `www.` added or removed is redirected to the rule's hostname.
    pub from_www: bool,
}

/// Connections to the backends.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Backend {
    /// Protocol. With `None`, the Service's port determines it.
    pub protocol: Option<Protocol>,
    /// Whether the backend terminates the client's TLS.
    pub is_passthrough: bool,
    /// Secret with `ca.crt`, and optionally a client certificate.
    pub tls_secret: Option<String>,
    /// Whether the backend's certificate is verified.
    pub verifies: bool,
    /// Name for which the backend's certificate must be valid.
    pub server_name: Option<String>,
    /// Maximum time without data from the backend.
    pub read_timeout: Option<Duration>,
    /// Template of the value that selects the endpoint.
    pub hash_by: Option<String>,
    /// Service that gets the requests while the backend has no ready endpoints.
    pub fallback_service: Option<String>,
}

/// Protocol of a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// HTTP/1.1.
    Http,
    /// HTTP/1.1 with TLS.
    Https,
    /// HTTP/2.
    Grpc,
    /// HTTP/2 with TLS.
    Grpcs,
}

/// Conditions under which a canary gets requests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Canary {
    /// Whether the Ingress is a canary.
    pub is_enabled: bool,
    /// Name of a header.
    pub header: Option<String>,
    /// Value of the header.
    pub header_value: Option<String>,
    /// Regular expression for the header.
    pub header_pattern: Option<String>,
    /// Name of a cookie.
    pub cookie: Option<String>,
    /// The canary's share of the requests that neither header nor cookie decides.
    pub weight: u32,
    /// Weight of all requests, if it is more than 100.
    pub weight_total: u32,
}

/// Sticky cookie.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Session {
    /// Whether the gateway sets the cookie.
    pub is_enabled: bool,
    /// Name.
    pub name: Option<String>,
    /// `Path`.
    pub path: Option<String>,
    /// `Domain`.
    pub domain: Option<String>,
    /// `Max-Age`, in seconds.
    pub max_age_seconds: Option<u64>,
    /// `SameSite`.
    pub same_site: Option<&'static str>,
    /// `Secure`.
    pub secure: bool,
    /// Whether `HttpOnly` is set. The default depends on the controller.
    pub http_only: Option<bool>,
}

/// Cross-origin requests. `None` stands for the default of ingress-nginx.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cors {
    /// Whether cross-origin requests are allowed.
    pub is_enabled: bool,
    /// Origins.
    pub origins: Option<Vec<String>>,
    /// Methods.
    pub methods: Option<Vec<String>>,
    /// Headers of requests.
    pub headers: Option<Vec<String>>,
    /// Headers of responses that scripts may read.
    pub expose_headers: Vec<String>,
    /// Whether requests may have credentials.
    pub credentials: Option<bool>,
    /// Time for which a preflight response is valid, in seconds.
    pub max_age_seconds: Option<u32>,
}

// === impl Access ===

impl Access {
    /// Returns whether some clients can be refused.
    pub fn restricts(&self) -> bool {
        self.mechanisms() > 0 || self.client.is_enabled() || !self.middlewares.is_empty()
    }

    /// Returns the number of mechanisms that `satisfy` of nginx combines.
    pub fn mechanisms(&self) -> usize {
        let has_ranges = !self.allow.is_empty() || !self.deny.is_empty();
        usize::from(has_ranges)
            + usize::from(self.basic.is_enabled)
            + usize::from(self.forward.url.is_some())
    }
}

// === impl ClientCertificate ===

impl ClientCertificate {
    /// Returns whether clients are asked for a certificate.
    pub fn is_enabled(&self) -> bool {
        self.secret.is_some() && self.verification != Some(Verification::Off)
    }
}
