//! PodIdentity: the parts of a pod that NetworkPolicies refer to. The API server derives it from the pod, and nodes may
//! read it for all pods.

use std::net::Ipv4Addr;

use api_typed::json::{FromJson, ToJson};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};

/// Labels, address and named ports of a pod.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PodIdentity {
    /// Name, namespace, UID, resource version and labels of the pod.
    pub metadata: ObjectMeta,
    /// Node of the pod.
    pub node_name: Option<String>,
    /// Pod IP. `None` before the pod has started, after it has finished, and with `hostNetwork`.
    pub ip: Option<String>,
    /// Named ports of the containers and sidecars.
    pub ports: Vec<NamedPort>,
}

/// Named port of a container.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct NamedPort {
    /// Name of the port.
    pub name: String,
    /// `TCP` (default), `UDP` or `SCTP`.
    pub protocol: Option<String>,
    /// Number of the port.
    pub port: u16,
}

impl PodIdentity {
    /// Returns whether both give the same rules. Most changes of a pod concern only other parts of its status.
    pub fn is_equivalent(&self, other: &PodIdentity) -> bool {
        self.metadata.labels == other.metadata.labels && self.ip == other.ip && self.ports == other.ports
    }

    pub(super) fn address(&self) -> Option<Ipv4Addr> {
        self.ip.as_ref()?.parse().ok()
    }
}

impl k8s_openapi::Resource for PodIdentity {
    const API_VERSION: &'static str = "networking.orlop.dev/v1";
    const GROUP: &'static str = "networking.orlop.dev";
    const KIND: &'static str = "PodIdentity";
    const VERSION: &'static str = "v1";
    const URL_PATH_SEGMENT: &'static str = "podidentities";
    type Scope = k8s_openapi::NamespaceResourceScope;
}

impl k8s_openapi::Metadata for PodIdentity {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

impl FromJson for PodIdentity {
    fn from_json(json: &str) -> Result<Self, serde_json::Error> {
        serde_json::from_str(json)
    }
}

impl ToJson for PodIdentity {
    fn to_json(&self) -> Result<Vec<u8>, serde_json::Error> {
        serde_json::to_vec(self)
    }
}
