//! Kinds of Gateway API (<https://gateway-api.sigs.k8s.io/reference/spec/>), with the fields that components read.
//!
//! The CRDs have validated all objects and set their defaults. A status stays JSON, because it contains entries of
//! other controllers that must not change.

#![expect(missing_docs, reason = "the fields are described in the specification")]

mod route;

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube_core::object::HasStatus;
use kube_derive::CustomResource;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::route::*;
use crate::custom_resource::impl_custom_resources;
use crate::object::TypedObject;

/// API group of Gateway API.
pub const GROUP: &str = "gateway.networking.k8s.io";

/// Kind of Gateway API that has a status.
pub trait GatewayKind: TypedObject {
    /// Returns the status; null if there is none.
    fn status(&self) -> &Value;
}

impl<K: TypedObject + HasStatus<Status = Value>> GatewayKind for K {
    fn status(&self) -> &Value {
        HasStatus::status(self).unwrap_or(&Value::Null)
    }
}

impl_custom_resources!(
    BackendTlsPolicy,
    Gateway,
    GatewayClass,
    ListenerSet,
    ReferenceGrant
);

/// Reference to an object, or to a part of it. Has the fields of all reference types of Gateway API.
#[serde_with::skip_serializing_none]
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Reference {
    /// API group; empty for the core group.
    pub group: String,
    /// Kind.
    pub kind: String,
    /// Namespace. `None` means the namespace of the object with the reference.
    pub namespace: Option<String>,
    /// Name.
    pub name: String,
    /// Name of a listener, or of a Service's port.
    pub section_name: Option<String>,
    /// Port of a listener or a Service.
    pub port: Option<i32>,
}

/// Specification of a GatewayClass.
#[derive(Clone, CustomResource, Debug, Default, Deserialize, Serialize)]
#[kube(
    group = "gateway.networking.k8s.io",
    version = "v1",
    kind = "GatewayClass"
)]
#[kube(status = "Value", doc = "Controller and parameters of Gateways.")]
#[kube(schema = "disabled", crates(kube_core = "kube_core"))]
#[serde(default, rename_all = "camelCase")]
pub struct GatewayClassSpec {
    pub controller_name: String,
    pub parameters_ref: Option<Value>,
}

/// Specification of a Gateway.
#[derive(Clone, CustomResource, Debug, Default, Deserialize, Serialize)]
#[kube(
    group = "gateway.networking.k8s.io",
    version = "v1",
    kind = "Gateway",
    namespaced
)]
#[kube(
    status = "Value",
    doc = "Addresses and listeners that routes attach to."
)]
#[kube(schema = "disabled", crates(kube_core = "kube_core"))]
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
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct GatewayAddress {
    pub r#type: String,
    /// Empty: any address of the type.
    pub value: String,
}

/// Metadata for the objects that are created for a Gateway.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Infrastructure {
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
    pub parameters_ref: Option<Value>,
}

/// TLS settings of a whole Gateway.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct GatewayTls {
    pub backend: BackendTlsSettings,
    pub frontend: FrontendTls,
}

/// Settings for TLS to backends.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackendTlsSettings {
    pub client_certificate_ref: Option<Reference>,
}

/// Settings for TLS from clients.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct FrontendTls {
    pub default: FrontendTlsSettings,
    pub per_port: Vec<PortTls>,
}

/// Settings that replace the default ones on one port.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct PortTls {
    pub port: u16,
    pub tls: FrontendTlsSettings,
}

/// Settings for TLS from clients on some ports.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct FrontendTlsSettings {
    pub validation: Option<FrontendValidation>,
}

/// Validation of client certificates.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct FrontendValidation {
    pub ca_certificate_refs: Vec<Reference>,
    pub mode: String,
}

/// Specification of a ListenerSet.
#[derive(Clone, CustomResource, Debug, Default, Deserialize, Serialize)]
#[kube(
    group = "gateway.networking.k8s.io",
    version = "v1",
    kind = "ListenerSet",
    namespaced
)]
#[kube(status = "Value", doc = "Additional listeners of a Gateway.")]
#[kube(schema = "disabled", crates(kube_core = "kube_core"))]
#[serde(default, rename_all = "camelCase")]
pub struct ListenerSetSpec {
    pub parent_ref: Reference,
    pub listeners: Vec<ListenerSpec>,
}

/// Listener of a Gateway or ListenerSet.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ListenerSpec {
    pub name: String,
    /// Empty: all hostnames.
    pub hostname: String,
    pub port: u16,
    pub protocol: String,
    pub tls: ListenerTls,
    pub allowed_routes: Allowed,
    pub filters: Option<Value>,
}

/// TLS settings of a listener.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ListenerTls {
    pub mode: String,
    pub certificate_refs: Vec<Reference>,
    pub options: BTreeMap<String, Value>,
}

/// Routes or ListenerSets that may attach.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Allowed {
    pub namespaces: AllowedNamespaces,
    /// Groups and kinds of routes. Empty: all that fit the protocol.
    pub kinds: Vec<Reference>,
}

/// Namespaces from which objects may attach.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct AllowedNamespaces {
    /// `All`, `Same`, `Selector` or `None`.
    pub from: Option<String>,
    pub selector: Option<LabelSelector>,
}

/// Specification of a ReferenceGrant.
#[derive(Clone, CustomResource, Debug, Default, Deserialize, Serialize)]
#[kube(
    group = "gateway.networking.k8s.io",
    version = "v1",
    kind = "ReferenceGrant",
    namespaced
)]
#[kube(doc = "Permission for references from other namespaces.")]
#[kube(schema = "disabled", crates(kube_core = "kube_core"))]
#[serde(default)]
pub struct ReferenceGrantSpec {
    /// Groups, kinds and namespaces.
    pub from: Vec<Reference>,
    /// Groups, kinds and names. An empty name stands for all objects.
    pub to: Vec<Reference>,
}

/// Specification of a BackendTLSPolicy.
#[derive(Clone, CustomResource, Debug, Default, Deserialize, Serialize)]
#[kube(
    group = "gateway.networking.k8s.io",
    version = "v1",
    kind = "BackendTLSPolicy",
    namespaced
)]
#[kube(
    root = "BackendTlsPolicy",
    status = "Value",
    doc = "Settings for TLS to the backends of a Service."
)]
#[kube(schema = "disabled", crates(kube_core = "kube_core"))]
#[serde(default, rename_all = "camelCase")]
pub struct BackendTlsPolicySpec {
    pub target_refs: Vec<Reference>,
    pub validation: BackendValidation,
}

/// Validation of a backend's certificate.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackendValidation {
    /// Empty if `wellKnownCACertificates` is set instead.
    pub ca_certificate_refs: Vec<Reference>,
    pub hostname: String,
    pub subject_alt_names: Vec<SubjectAltName>,
}

/// Name that the certificate of a backend can have. One of the fields is set.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json::FromJson as _;
    use crate::object::Object as _;

    #[test]
    fn object_without_a_spec_is_empty_and_a_malformed_one_is_an_error() {
        let grant = ReferenceGrant::from_json(r#"{"metadata": {"name": "a"}}"#).unwrap();
        assert_eq!((grant.name(), grant.spec.from.len()), ("a", 0));
        let error =
            Gateway::from_json(r#"{"metadata": {}, "spec": {"listeners": 1}}"#).unwrap_err();
        assert!(error.to_string().contains("expected a sequence"), "{error}");
    }
}
