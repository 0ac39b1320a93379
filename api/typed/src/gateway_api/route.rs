//! Routes. HTTPRoute, GRPCRoute, TLSRoute and TCPRoute each use a part of the same fields.

use kube_derive::CustomResource;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{GatewayKind, Reference};
use crate::custom_resource::impl_custom_resources;

/// Kind of route.
pub trait RouteKind: GatewayKind {
    /// Returns the specification.
    fn spec(&self) -> &RouteSpec;
}

/// Specification of an HTTPRoute.
#[derive(Clone, CustomResource, Debug, Default, Deserialize, Serialize)]
#[kube(
    group = "gateway.networking.k8s.io",
    version = "v1",
    kind = "HTTPRoute",
    namespaced
)]
#[kube(root = "HttpRoute", status = "Value", doc = "Route of HTTP requests.")]
#[kube(schema = "disabled", crates(kube_core = "kube_core"))]
pub struct HttpRouteSpec(pub RouteSpec);

/// Specification of a GRPCRoute.
#[derive(Clone, CustomResource, Debug, Default, Deserialize, Serialize)]
#[kube(
    group = "gateway.networking.k8s.io",
    version = "v1",
    kind = "GRPCRoute",
    namespaced
)]
#[kube(root = "GrpcRoute", status = "Value", doc = "Route of gRPC calls.")]
#[kube(schema = "disabled", crates(kube_core = "kube_core"))]
pub struct GrpcRouteSpec(pub RouteSpec);

/// Specification of a TLSRoute.
#[derive(Clone, CustomResource, Debug, Default, Deserialize, Serialize)]
#[kube(
    group = "gateway.networking.k8s.io",
    version = "v1",
    kind = "TLSRoute",
    namespaced
)]
#[kube(root = "TlsRoute", status = "Value", doc = "Route of TLS connections.")]
#[kube(schema = "disabled", crates(kube_core = "kube_core"))]
pub struct TlsRouteSpec(pub RouteSpec);

/// Specification of a TCPRoute.
#[derive(Clone, CustomResource, Debug, Default, Deserialize, Serialize)]
#[kube(
    group = "gateway.networking.k8s.io",
    version = "v1",
    kind = "TCPRoute",
    namespaced
)]
#[kube(root = "TcpRoute", status = "Value", doc = "Route of TCP connections.")]
#[kube(schema = "disabled", crates(kube_core = "kube_core"))]
pub struct TcpRouteSpec(pub RouteSpec);

macro_rules! impl_routes {
    ($($kind:ty),+) => {$(
        impl_custom_resources!($kind);

        impl RouteKind for $kind {
            fn spec(&self) -> &RouteSpec {
                &self.spec.0
            }
        }
    )+};
}

impl_routes!(GrpcRoute, HttpRoute, TcpRoute, TlsRoute);

/// Specification of a route of any kind.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RouteSpec {
    pub parent_refs: Vec<Reference>,
    pub hostnames: Vec<String>,
    pub rules: Vec<RuleSpec>,
}

/// Rule of a route.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RuleSpec {
    pub matches: Vec<MatchSpec>,
    pub filters: Vec<FilterSpec>,
    pub backend_refs: Vec<BackendRef>,
    pub timeouts: TimeoutsSpec,
    pub retry: Option<RetrySpec>,
    pub session_persistence: Option<SessionPersistence>,
}

/// Conditions for a request.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct MatchSpec {
    pub path: Option<TextMatch>,
    pub method: Option<MethodMatch>,
    pub headers: Vec<TextMatch>,
    pub query_params: Vec<TextMatch>,
}

/// Condition for the path, a header or a query parameter.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct TextMatch {
    pub r#type: String,
    pub name: String,
    pub value: String,
}

/// Condition for the method.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(untagged)]
pub enum MethodMatch {
    /// In an HTTPRoute.
    Http(String),
    /// In a GRPCRoute.
    Grpc {
        r#type: Option<String>,
        service: Option<String>,
        method: Option<String>,
    },
}

/// Filter. At most the field that belongs to its type is set.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct FilterSpec {
    pub r#type: String,
    pub request_header_modifier: Option<HeaderFilter>,
    pub response_header_modifier: Option<HeaderFilter>,
    pub request_mirror: Option<MirrorFilter>,
    pub request_redirect: Option<UrlFilter>,
    pub url_rewrite: Option<UrlFilter>,
    pub cors: Option<CorsFilter>,
    pub external_auth: Option<ExternalAuthFilter>,
}

/// Changes of headers.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct HeaderFilter {
    pub set: Vec<Header>,
    pub add: Vec<Header>,
    pub remove: Vec<String>,
}

/// Header.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Header {
    pub name: String,
    pub value: String,
}

/// Mirroring of requests. Without `percent` and `fraction`, all are mirrored.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct MirrorFilter {
    pub backend_ref: Reference,
    pub percent: Option<u32>,
    pub fraction: Option<Fraction>,
}

/// Fraction.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Fraction {
    pub numerator: u32,
    pub denominator: Option<u32>,
}

/// Redirect, or rewrite of hostname and path.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct UrlFilter {
    pub scheme: Option<String>,
    pub hostname: Option<String>,
    pub port: Option<u16>,
    pub path: PathChange,
    pub status_code: Option<u16>,
}

/// Change of a path. At most one field is set.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PathChange {
    pub replace_full_path: Option<String>,
    pub replace_prefix_match: Option<String>,
}

/// Policy for cross-origin requests.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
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

/// Authentication by another server (GEP-1494).
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ExternalAuthFilter {
    /// `HTTP` or `GRPC`.
    pub protocol: String,
    pub backend_ref: Reference,
    pub http: HttpAuthConfig,
    pub forward_body: ForwardBody,
}

/// Settings for an authentication server with the protocol HTTP.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct HttpAuthConfig {
    /// Prefix for the path of the request.
    pub path: String,
    pub allowed_headers: Vec<String>,
    pub allowed_response_headers: Vec<String>,
}

/// Whether an authentication server gets the body of a request.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ForwardBody {
    /// In bytes. Zero: no body.
    pub max_size: u32,
}

/// Session persistence (GEP-1619).
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SessionPersistence {
    /// `Cookie` (the default) or `Header`.
    pub r#type: Option<String>,
    pub session_name: Option<String>,
    pub absolute_timeout: Option<String>,
    pub idle_timeout: Option<String>,
    /// Later versions of Gateway API call it `cookie`.
    #[serde(alias = "cookie")]
    pub cookie_config: SessionCarrier,
    pub header: SessionCarrier,
}

/// Cookie or header of a session.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SessionCarrier {
    pub name: Option<String>,
    pub path: Option<String>,
    /// `Session` (the default) or `Permanent`.
    pub lifetime_type: Option<String>,
}

/// Backend of a rule.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct BackendRef {
    #[serde(flatten)]
    pub reference: Reference,
    pub weight: Option<u32>,
    pub filters: Vec<FilterSpec>,
}

/// Timeouts, as durations such as `1m30s` (GEP-2257).
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct TimeoutsSpec {
    pub request: Option<String>,
    pub backend_request: Option<String>,
}

/// Retry policy (GEP-1731).
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct RetrySpec {
    pub codes: Vec<u16>,
    pub attempts: Option<i64>,
    pub backoff: Option<String>,
}
