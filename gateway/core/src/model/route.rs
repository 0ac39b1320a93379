//! Routes of HTTP and gRPC requests: matches, filters and backends, with the semantics of Gateway
//! API.

use std::time::Duration;

use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer, Serialize};

use super::access::{BasicAuth, ClientCertificate, ForwardAuth, Limit, SourceRanges};
use super::template::Template;
use super::traffic::{Canary, Compression, Page, RedirectTo, RegexRewrite, Session};

/// One rule of an HTTPRoute or GRPCRoute, or one path of an Ingress.
///
/// If several routes match, the precedence is: the most specific hostname, the path (exact, regular
/// expression, longest prefix), a method, the most headers, the most query parameters, and last the
/// order of the routes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// Name in logs and metrics, such as `HTTPRoute/NAMESPACE/NAME`. Several routes can have the
    /// same name.
    pub name: String,
    /// Hostnames that the host of a request must match. Empty: all.
    pub hostnames: Vec<String>,
    /// Whether a wildcard in `hostnames` stands for exactly one label, as in an Ingress.
    pub single_label_wildcard: bool,
    /// Alternative matches. Empty: all requests.
    pub matches: Vec<Match>,
    /// Filters, in the order in which they are applied.
    pub filters: Vec<Filter>,
    /// Backends. If no backend has a positive weight, requests get status 500.
    pub backends: Vec<Backend>,
    /// Timeouts.
    pub timeouts: Timeouts,
    /// Retry policy. Without a policy, the gateway retries only if it cannot connect, or if an
    /// idempotent request fails on a reused connection.
    pub retry: Option<Retry>,
    /// Maximum size of a request body, in bytes. Larger requests get status 413.
    pub max_body_bytes: Option<u64>,
    /// Whether the backend gets a request at once, and not after the beginning of its body has
    /// arrived.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub streams_requests: bool,
    /// Makes this route the canary of its *primary route*: the first route of the same namespace
    /// with the same hostnames and matches. A canary only contributes its backend, and all other
    /// settings come from the primary route. Without a primary route, it gets no requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub canary: Option<Canary>,
}

/// Conditions that a request must all meet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Match {
    /// Condition for the normalized path.
    pub path: PathMatch,
    /// HTTP method.
    pub method: Option<String>,
    /// Conditions by header name.
    pub headers: Vec<(String, ValueMatch)>,
    /// Conditions by name of a query parameter.
    pub query: Vec<(String, ValueMatch)>,
}

/// Condition for a path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PathMatch {
    /// Exactly this path.
    Exact(String),
    /// Paths that begin with these whole segments. A trailing slash is ignored.
    Prefix(String),
    /// Regular expression for the whole path, in the syntax of the crate `regex`.
    Regex(String),
    /// Paths that begin with this text, even within a segment. Has the precedence of a prefix.
    StartsWith(String),
    /// Regular expression for the start of the path that ignores case, as in ingress-nginx. Has the
    /// precedence of a prefix of the same length.
    RegexPrefix(String),
    /// Regular expression for any part of the path, as in Traefik. Has the precedence of a prefix
    /// of the same length.
    RegexAnywhere(String),
    /// This gRPC method of any service. Has a lower precedence than all prefixes except `/`.
    GrpcMethod(String),
}

/// Condition for the value of a header or query parameter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ValueMatch {
    /// Exactly this value.
    Exact(String),
    /// Regular expression for the whole value.
    Regex(String),
}

/// Destination of a share of the requests or connections of a route.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backend {
    /// Key of [`super::Config::services`]. `None` for an invalid reference: its share of the
    /// requests gets status 500.
    pub service: Option<String>,
    /// Share, relative to the sum of the weights in the route.
    pub weight: u32,
    /// Filters that are applied after the filters of the route.
    pub filters: Vec<Filter>,
}

/// Processing step for a request or its response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Filter {
    /// Changes headers of the request.
    RequestHeaders(HeaderModifier),
    /// Changes headers of the response.
    ResponseHeaders(HeaderModifier),
    /// Responds with a redirect.
    Redirect(Redirect),
    /// Changes host or path of the request.
    Rewrite(Rewrite),
    /// Sends a copy of the request to another service, and ignores its response.
    Mirror(Mirror),
    /// Responds to CORS preflight requests, and adds CORS headers to other responses.
    Cors(Cors),
    /// CORS as in ingress-nginx: each OPTIONS request of an allowed origin is a preflight request,
    /// and `*` is sent as it is, so that browsers refuse it for requests with credentials.
    LiteralCors(Cors),
    /// Responds with status 503 and this reason, whatever the position of the filter.
    Unavailable(String),
    /// Responds with status 403 to clients outside the ranges.
    SourceRanges(SourceRanges),
    /// Requires a user name and a password.
    BasicAuth(BasicAuth),
    /// Asks another server whether the request is allowed.
    ForwardAuth(Box<ForwardAuth>),
    /// Requires a client certificate.
    ClientCertificate(ClientCertificate),
    /// Limits the requests of each client.
    Limit(Limit),
    /// Sets headers of the request to computed values. An empty value removes the header.
    ComputedHeaders(Vec<(String, Template)>),
    /// Changes the path with a regular expression.
    RegexRewrite(RegexRewrite),
    /// Removes the first of these texts that the path begins with, and sends it in
    /// `X-Forwarded-Prefix`.
    StripPrefix(Vec<String>),
    /// Responds with a redirect to a computed location.
    RedirectTo(RedirectTo),
    /// Responds with a page, for example during maintenance.
    Respond(Page),
    /// Responds with a page if the backend has no ready endpoints, cannot be reached or times out.
    UnavailablePage(Page),
    /// Names the key of [`super::Config::services`] that gets the request if the backend has no
    /// ready endpoints.
    FallbackService(String),
    /// Keeps a client with one endpoint. Only for routes, not for their backends.
    Session(Session),
    /// Selects the endpoint by consistent hashing of a value.
    HashBy(Template),
    /// Compresses responses.
    Compress(Compression),
    /// Filter of a later version. It may protect the route, so requests get status 503.
    #[serde(untagged)]
    Unknown(UnknownFilter),
}

/// Content of a filter that this version cannot read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct UnknownFilter;

/// Changes of headers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeaderModifier {
    /// Names and values that replace existing values.
    pub set: Vec<(String, String)>,
    /// Names and values that are added to existing values.
    pub add: Vec<(String, String)>,
    /// Names of headers to remove.
    pub remove: Vec<String>,
}

/// Redirect. Parts of the location that are not set are taken from the request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Redirect {
    /// `http` or `https`.
    pub scheme: Option<String>,
    /// Host.
    pub hostname: Option<String>,
    /// Port. `None` means the default port of `scheme` if that is set, or else the port of the
    /// listener.
    pub port: Option<u16>,
    /// Change of the path.
    pub path: Option<PathModifier>,
    /// Status code.
    pub status: u16,
    /// Whether the redirect is skipped if a trusted proxy has received the request with HTTPS, or
    /// if no such proxy names the scheme and port 443 has no certificate for the host. Only for the
    /// first filter of a route.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_conditional: bool,
}

/// Change of the URL that the backend sees.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rewrite {
    /// Value of the `Host` header.
    pub hostname: Option<String>,
    /// Change of the path.
    pub path: Option<PathModifier>,
}

/// Change of a path. The query is kept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PathModifier {
    /// Replaces the whole path.
    ReplaceFull(String),
    /// Replaces the part that [`PathMatch::Prefix`] matched, or the whole path after any other
    /// match.
    ReplacePrefix(String),
}

/// Mirroring of a fraction of the requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mirror {
    /// Key of [`super::Config::services`].
    pub service: String,
    /// Numerator of the fraction.
    pub numerator: u32,
    /// Denominator of the fraction.
    pub denominator: u32,
}

/// Policy for cross-origin requests (Fetch standard, section 3.3). In all lists, `*` stands for
/// everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cors {
    /// Origins, as `SCHEME://HOST[:PORT]`. The host can begin with `*`.
    pub allow_origins: Vec<String>,
    /// Whether requests may have credentials.
    pub allow_credentials: bool,
    /// Methods of requests.
    pub allow_methods: Vec<String>,
    /// Headers of requests.
    pub allow_headers: Vec<String>,
    /// Headers of responses that scripts may read.
    pub expose_headers: Vec<String>,
    /// Time for which clients may cache the response to a preflight request, in seconds.
    pub max_age_seconds: u32,
}

/// Timeouts of a route, until the end of the response. `None` and zero mean no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timeouts {
    /// Limit for a request, including all retries.
    pub request: Option<Duration>,
    /// Limit for each attempt.
    pub backend_request: Option<Duration>,
    /// Limit for each wait for the backend after it has the whole request: for the head of the
    /// response, and for each part of its body. It is `proxy_read_timeout` in nginx.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read: Option<Duration>,
}

/// Policy for retries after connection errors, timeouts of an attempt, and some status codes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retry {
    /// Maximum number of retries after the first attempt.
    pub attempts: u32,
    /// Status codes that cause a retry.
    pub codes: Vec<u16>,
    /// Delay before the first retry. It doubles with each further retry.
    pub backoff: Duration,
}

// === impl Filter ===

impl Filter {
    /// Whether the filter redirects every request.
    pub(crate) fn always_redirects(&self) -> bool {
        match self {
            Filter::Redirect(_) => true,
            Filter::RedirectTo(redirect) => redirect.condition == super::RedirectCondition::Always,
            _ => false,
        }
    }

    /// Returns the regular expression of the filter.
    pub fn expression(&self) -> Option<&str> {
        use super::RedirectCondition::{Path, Url};
        match self {
            Filter::RegexRewrite(RegexRewrite { pattern, .. })
            | Filter::RedirectTo(RedirectTo {
                condition: Path(pattern) | Url(pattern),
                ..
            }) => Some(pattern),
            Filter::ClientCertificate(policy) => policy.subject_pattern.as_deref(),
            _ => None,
        }
    }

    /// Whether a client could gain something by avoiding the filter. That is assumed unless it is
    /// known to be false.
    pub fn is_protection(&self) -> bool {
        !matches!(
            self,
            Filter::ResponseHeaders(_)
                | Filter::Redirect(_)
                | Filter::Rewrite(_)
                | Filter::Mirror(_)
                | Filter::Cors(_)
                | Filter::LiteralCors(_)
                | Filter::RegexRewrite(_)
                | Filter::StripPrefix(_)
                | Filter::RedirectTo(_)
                | Filter::UnavailablePage(_)
                | Filter::FallbackService(_)
                | Filter::Session(_)
                | Filter::HashBy(_)
                | Filter::Compress(_)
        )
    }
}

// === impl UnknownFilter ===

impl<'de> Deserialize<'de> for UnknownFilter {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<UnknownFilter, D::Error> {
        IgnoredAny::deserialize(deserializer).map(|_| UnknownFilter)
    }
}

// === impl Redirect ===

impl Redirect {
    /// Returns the redirect of a route on port 80 that applies once its host is served with HTTPS.
    pub fn to_https() -> Redirect {
        Redirect {
            scheme: Some("https".to_owned()),
            hostname: None,
            port: None,
            path: None,
            status: 308,
            is_conditional: true,
        }
    }
}

// === impl PathMatch ===

impl Default for PathMatch {
    /// Matches all paths.
    fn default() -> PathMatch {
        PathMatch::Prefix("/".to_owned())
    }
}
