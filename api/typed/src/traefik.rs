//! Traefik's kind Middleware, to which Ingresses of the class `traefik` refer:
//! <https://doc.traefik.io/traefik/reference/routing-configuration/kubernetes/crd/http/middleware/>.

use std::collections::BTreeMap;

use kube_derive::CustomResource;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::custom_resource::impl_custom_resources;

/// API group.
pub const GROUP: &str = "traefik.io";

/// Specification of a [`Middleware`].
#[derive(Clone, CustomResource, Debug, Default, Deserialize, Serialize)]
#[kube(
    group = "traefik.io",
    version = "v1alpha1",
    kind = "Middleware",
    namespaced
)]
#[kube(doc = "Processing step for the requests of an Ingress.")]
#[kube(schema = "disabled", crates(kube_core = "kube_core"))]
pub struct MiddlewareSpec {
    /// Options by type, such as `basicAuth`. They stay JSON, so that an unknown option is noticed.
    #[serde(flatten)]
    pub options: BTreeMap<String, Value>,
}

impl_custom_resources!(Middleware);
