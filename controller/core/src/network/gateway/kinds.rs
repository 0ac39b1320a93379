//! Kinds of Gateway API (<https://gateway-api.sigs.k8s.io/reference/spec/>), with the fields that the controllers read.
//!
//! The CRDs have validated all objects and set their defaults.

mod route;

use std::collections::BTreeMap;

use api_typed::object::TypedObject;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use k8s_openapi::{ClusterResourceScope, NamespaceResourceScope};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::route::*;
use crate::framework::custom_resource::impl_custom_resource;

/// API group of Gateway API.
pub const GROUP: &str = "gateway.networking.k8s.io";

/// Kind of Gateway API.
pub trait GatewayKind: TypedObject {
    /// Type of the specification.
    type Spec;

    /// Returns the specification.
    fn spec(&self) -> &Self::Spec;

    /// Returns the status. It stays JSON, because it contains entries of other controllers that must not change.
    fn status(&self) -> &Value;
}

macro_rules! kinds {
    ($($kind:ident($spec:ty) = $name:literal, $plural:literal, $scope:ty;)*) => {$(
        #[doc = concat!($name, ".")]
        #[derive(Default, Deserialize, Serialize)]
        #[serde(default)]
        pub struct $kind {
            /// Metadata.
            pub metadata: ObjectMeta,
            /// Specification. It is incomplete, and therefore never encoded.
            #[serde(skip_serializing)]
            pub spec: $spec,
            /// Status.
            pub status: Value,
        }

        impl_custom_resource!($kind, "gateway.networking.k8s.io", "v1", $name, $plural, $scope);

        impl GatewayKind for $kind {
            type Spec = $spec;

            fn spec(&self) -> &$spec {
                &self.spec
            }

            fn status(&self) -> &Value {
                &self.status
            }
        }
    )*};
}

kinds! {
    GatewayClass(GatewayClassSpec) = "GatewayClass", "gatewayclasses", ClusterResourceScope;
    Gateway(GatewaySpec) = "Gateway", "gateways", NamespaceResourceScope;
    ListenerSet(ListenerSetSpec) = "ListenerSet", "listenersets", NamespaceResourceScope;
    HttpRoute(RouteSpec) = "HTTPRoute", "httproutes", NamespaceResourceScope;
    GrpcRoute(RouteSpec) = "GRPCRoute", "grpcroutes", NamespaceResourceScope;
    TlsRoute(RouteSpec) = "TLSRoute", "tlsroutes", NamespaceResourceScope;
    TcpRoute(RouteSpec) = "TCPRoute", "tcproutes", NamespaceResourceScope;
    ReferenceGrant(ReferenceGrantSpec) = "ReferenceGrant", "referencegrants", NamespaceResourceScope;
    BackendTlsPolicy(BackendTlsPolicySpec) = "BackendTLSPolicy", "backendtlspolicies", NamespaceResourceScope;
}

/// Reference to an object, or to a part of it. Has the fields of all reference types of Gateway API.
#[derive(Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Reference {
    /// API group; empty for the core group.
    pub group: String,
    /// Kind.
    pub kind: String,
    /// Namespace. `None`: that of the object with the reference.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// Name.
    pub name: String,
    /// Name of a listener, or of a Service's port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub section_name: Option<String>,
    /// Port of a listener or a Service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<i32>,
}

/// Specification of a GatewayClass.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct GatewayClassSpec {
    pub controller_name: String,
    pub parameters_ref: Option<IgnoredAny>,
}

/// Specification of a Gateway.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct GatewaySpec {
    pub gateway_class_name: String,
    pub listeners: Vec<ListenerSpec>,
    pub addresses: Vec<GatewayAddress>,
    pub infrastructure: Infrastructure,
    pub allowed_listeners: Allowed,
    pub tls: GatewayTls,
}

/// Requested address of a Gateway.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct GatewayAddress {
    pub r#type: String,
    /// Empty: any address of the type.
    pub value: String,
}

/// Metadata for the objects that are created for a Gateway.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Infrastructure {
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
    pub parameters_ref: Option<IgnoredAny>,
}

/// TLS settings of a whole Gateway.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct GatewayTls {
    pub backend: BackendTlsSettings,
    pub frontend: FrontendTls,
}

/// Settings for TLS to backends.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackendTlsSettings {
    pub client_certificate_ref: Option<Reference>,
}

/// Settings for TLS from clients.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct FrontendTls {
    pub default: FrontendTlsSettings,
    pub per_port: Vec<PortTls>,
}

/// Settings that replace the default ones on one port.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct PortTls {
    pub port: u16,
    pub tls: FrontendTlsSettings,
}

/// Settings for TLS from clients on some ports.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct FrontendTlsSettings {
    pub validation: Option<FrontendValidation>,
}

/// Validation of client certificates.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct FrontendValidation {
    pub ca_certificate_refs: Vec<Reference>,
    pub mode: String,
}

/// Specification of a ListenerSet.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ListenerSetSpec {
    pub parent_ref: Reference,
    pub listeners: Vec<ListenerSpec>,
}

/// Listener of a Gateway or ListenerSet.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ListenerSpec {
    pub name: String,
    /// Empty: all hostnames.
    pub hostname: String,
    pub port: u16,
    pub protocol: String,
    pub tls: ListenerTls,
    pub allowed_routes: Allowed,
    pub filters: Option<IgnoredAny>,
}

/// TLS settings of a listener.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ListenerTls {
    pub mode: String,
    pub certificate_refs: Vec<Reference>,
}

/// Routes or ListenerSets that may attach.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Allowed {
    pub namespaces: AllowedNamespaces,
    /// Groups and kinds of routes. Empty: all that fit the protocol.
    pub kinds: Vec<Reference>,
}

/// Namespaces from which objects may attach.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct AllowedNamespaces {
    /// `All`, `Same`, `Selector` or `None`.
    pub from: Option<String>,
    pub selector: Option<LabelSelector>,
}

/// Specification of a ReferenceGrant.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct ReferenceGrantSpec {
    /// Groups, kinds and namespaces.
    pub from: Vec<Reference>,
    /// Groups, kinds and names. An empty name stands for all objects.
    pub to: Vec<Reference>,
}

/// Specification of a BackendTLSPolicy.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackendTlsPolicySpec {
    pub target_refs: Vec<Reference>,
    pub validation: BackendValidation,
}

/// Validation of a backend's certificate.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackendValidation {
    /// Empty if `wellKnownCACertificates` is set instead.
    pub ca_certificate_refs: Vec<Reference>,
    pub hostname: String,
    pub subject_alt_names: Vec<SubjectAltName>,
}

/// Name that the certificate of a backend can have. One of the fields is set.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct SubjectAltName {
    pub hostname: Option<String>,
    pub uri: Option<String>,
}

// === impl Reference ===

impl Reference {
    /// Whether the object has this group and kind.
    pub fn is(&self, group: &str, kind: &str) -> bool {
        self.group == group && self.kind == kind
    }

    /// Returns the namespace of the object, for a reference in `namespace`.
    pub fn namespace_or<'a>(&'a self, namespace: &'a str) -> &'a str {
        self.namespace.as_deref().unwrap_or(namespace)
    }
}
