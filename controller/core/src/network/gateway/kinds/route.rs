//! Specification of routes. HTTPRoute, GRPCRoute, TLSRoute and TCPRoute each use a part of the same fields.

use serde::Deserialize;
use serde::de::IgnoredAny;

use super::Reference;

/// Specification of a route of any kind.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RouteSpec {
    pub parent_refs: Vec<Reference>,
    pub hostnames: Vec<String>,
    pub rules: Vec<RuleSpec>,
}

/// Rule of a route.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RuleSpec {
    pub matches: Vec<MatchSpec>,
    pub filters: Vec<FilterSpec>,
    pub backend_refs: Vec<BackendRef>,
    pub timeouts: TimeoutsSpec,
    pub retry: Option<RetrySpec>,
    pub session_persistence: Option<IgnoredAny>,
}

/// Conditions for a request.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct MatchSpec {
    pub path: Option<TextMatch>,
    pub method: Option<MethodMatch>,
    pub headers: Vec<TextMatch>,
    pub query_params: Vec<TextMatch>,
}

/// Condition for the path, a header or a query parameter.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct TextMatch {
    pub r#type: String,
    pub name: String,
    pub value: String,
}

/// Condition for the method.
#[derive(Deserialize)]
#[serde(untagged)]
pub enum MethodMatch {
    /// In an HTTPRoute.
    Http(String),
    /// In a GRPCRoute.
    Grpc { r#type: Option<String>, service: Option<String>, method: Option<String> },
}

/// Filter. At most the field that belongs to its type is set.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct FilterSpec {
    pub r#type: String,
    pub request_header_modifier: Option<HeaderFilter>,
    pub response_header_modifier: Option<HeaderFilter>,
    pub request_mirror: Option<MirrorFilter>,
    pub request_redirect: Option<UrlFilter>,
    pub url_rewrite: Option<UrlFilter>,
    pub cors: Option<CorsFilter>,
}

/// Changes of headers.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct HeaderFilter {
    pub set: Vec<Header>,
    pub add: Vec<Header>,
    pub remove: Vec<String>,
}

/// Header.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Header {
    pub name: String,
    pub value: String,
}

/// Mirroring of requests. Without `percent` and `fraction`, all are mirrored.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct MirrorFilter {
    pub backend_ref: Reference,
    pub percent: Option<u32>,
    pub fraction: Option<Fraction>,
}

/// Fraction.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Fraction {
    pub numerator: u32,
    pub denominator: Option<u32>,
}

/// Redirect, or rewrite of hostname and path.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct UrlFilter {
    pub scheme: Option<String>,
    pub hostname: Option<String>,
    pub port: Option<u16>,
    pub path: PathChange,
    pub status_code: Option<u16>,
}

/// Change of a path. At most one field is set.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PathChange {
    pub replace_full_path: Option<String>,
    pub replace_prefix_match: Option<String>,
}

/// Policy for cross-origin requests.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CorsFilter {
    pub allow_origins: Vec<String>,
    pub allow_credentials: bool,
    pub allow_methods: Vec<String>,
    pub allow_headers: Vec<String>,
    pub expose_headers: Vec<String>,
    /// In seconds.
    pub max_age: u32,
}

/// Backend of a rule.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct BackendRef {
    #[serde(flatten)]
    pub reference: Reference,
    pub weight: Option<u32>,
    pub filters: Vec<FilterSpec>,
}

/// Timeouts, as durations such as `1m30s` (GEP-2257).
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct TimeoutsSpec {
    pub request: Option<String>,
    pub backend_request: Option<String>,
}

/// Retry policy (GEP-1731).
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct RetrySpec {
    pub codes: Vec<u16>,
    pub attempts: Option<i64>,
    pub backoff: Option<String>,
}
