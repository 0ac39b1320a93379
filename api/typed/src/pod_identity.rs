//! PodIdentity: the parts of a pod that NetworkPolicies refer to. The API server derives it from the pod, and nodes may
//! read it for all pods.

use std::net::Ipv4Addr;

use kube_derive::CustomResource;
use serde::{Deserialize, Serialize};

use crate::custom_resource::impl_custom_resources;

/// Fields of a [`PodIdentity`]. In JSON they are at the top level: the kind has no `spec`.
#[derive(Clone, CustomResource, Debug, Default, Deserialize, Serialize)]
#[kube(
    group = "networking.orlop.dev",
    version = "v1",
    kind = "PodIdentity",
    plural = "podidentities",
    namespaced
)]
#[kube(no_spec, doc = "Metadata, labels, address and named ports of a pod.")]
#[kube(schema = "disabled", crates(kube_core = "kube_core"))]
#[serde(rename_all = "camelCase", default)]
pub struct PodIdentityFields {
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
        self.metadata.labels == other.metadata.labels
            && self.spec.ip == other.spec.ip
            && self.spec.ports == other.spec.ports
    }

    /// Returns the IPv4 address.
    pub fn address(&self) -> Option<Ipv4Addr> {
        self.spec.ip.as_ref()?.parse().ok()
    }
}

impl_custom_resources!(PodIdentity);
