//! Settings that steer requests or shape responses: canaries, sticky cookies, rewrites, redirects,
//! pages, compression.

use serde::{Deserialize, Serialize};

use super::template::Template;

/// Conditions under which a request goes to a canary instead of its primary route. The header is
/// checked first, then the cookie, and last the weight.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Canary {
    /// Name of a header. Without `header_value` and `header_pattern`, its values `always` and
    /// `never` decide.
    pub header: Option<String>,
    /// Value of the header that selects the canary.
    pub header_value: Option<String>,
    /// Regular expression that selects the canary if a part of the header matches. Ignored with
    /// `header_value`.
    pub header_pattern: Option<String>,
    /// Name of a cookie whose values `always` and `never` decide.
    pub cookie: Option<String>,
    /// The canary receives `weight` out of `weight_total` of the requests that neither header nor
    /// cookie decides.
    pub weight: u32,
    /// Weight that stands for all requests.
    pub weight_total: u32,
}

/// Session persistence: a client returns to the same backend and endpoint, while that is ready.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    /// Name of the cookie or header. Its value is a hash that identifies the endpoint.
    pub name: String,
    /// Attributes of the cookie. With `None`, the session is in a header of responses and requests.
    pub cookie: Option<CookieAttributes>,
    /// Time after which the gateway ignores a session, in seconds.
    pub lifetime_seconds: Option<u64>,
}

/// Attributes of a cookie that the gateway sets (RFC 6265).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CookieAttributes {
    /// `Path`. The default is `/`.
    pub path: Option<String>,
    /// `Domain`.
    pub domain: Option<String>,
    /// `Max-Age`, in seconds.
    pub max_age_seconds: Option<u64>,
    /// `SameSite`: `None`, `Lax` or `Strict`.
    pub same_site: Option<String>,
    /// Whether `Secure` is set even in a response without TLS.
    pub secure: bool,
    /// Whether scripts may read the cookie, which omits `HttpOnly`.
    pub allow_scripts: bool,
}

/// Change of the path with a regular expression. It applies to the path as earlier filters have
/// left it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegexRewrite {
    /// Regular expression, without implied anchors. A path that does not match stays as it is.
    /// `(?i)` ignores case.
    pub pattern: String,
    /// Replacement. The query of the request is appended to it, unless it ends with `?`.
    pub replacement: Template,
    /// Whether only the matching parts are replaced, as in Traefik, instead of the whole path, as
    /// in nginx.
    pub replaces_matches: bool,
}

/// Redirect to a computed location.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RedirectTo {
    /// Requests that are redirected.
    pub condition: RedirectCondition,
    /// Location.
    pub location: Template,
    /// Status code.
    pub status: u16,
    /// Whether methods other than GET and HEAD get 308 instead of 301, and 307 instead of 302, as
    /// in Traefik.
    pub preserves_method: bool,
}

/// Requests that a [`RedirectTo`] applies to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RedirectCondition {
    /// All requests.
    Always,
    /// Requests whose path matches this regular expression, which has no implied anchors.
    Path(String),
    /// Requests whose URL matches this regular expression. The location replaces only the matching
    /// parts of the URL.
    Url(String),
    /// Requests with any other scheme than this. A trusted proxy can name the scheme.
    SchemeIsNot(String),
}

/// Response with a fixed body.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// Status code.
    pub status: u16,
    /// Value of `Content-Type`.
    pub content_type: String,
    /// Body.
    pub body: String,
}

/// Compression of responses with gzip, for clients that accept it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compression {
    /// Minimum `Content-Length`, in bytes.
    pub min_bytes: u64,
    /// Media types that are compressed. Empty: the common types of text.
    pub types: Vec<String>,
    /// Media types that are not compressed.
    pub excluded_types: Vec<String>,
}

// === impl RedirectTo ===

impl RedirectTo {
    /// Returns the permanent redirect of requests over HTTP to HTTPS.
    pub fn to_https() -> RedirectTo {
        RedirectTo {
            condition: RedirectCondition::SchemeIsNot("https".to_owned()),
            location: "https://$host$request_uri".into(),
            status: 308,
            preserves_method: false,
        }
    }
}
