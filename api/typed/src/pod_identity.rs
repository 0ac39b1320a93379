//! PodIdentity: the parts of a pod that NetworkPolicies refer to. The API server derives it from the pod, and nodes may
//! read it for all pods.

use std::net::IpAddr;

use formats::cidr::IpFamily;
use kube_derive::CustomResource;
use serde::{Deserialize, Serialize};

use crate::custom_resource::impl_custom_resources;

/// Fields of a [`PodIdentity`]. In JSON they are at the top level: the kind has no `spec`.
#[derive(Clone, CustomResource, Debug, Default, Deserialize, Serialize)]
#[kube(
    group = "networking.orlop.dev",
    version = "v1",
    kind = "PodIdentity",
    namespaced
)]
#[kube(no_spec, doc = "Metadata, labels, addresses and named ports of a pod.")]
#[kube(schema = "disabled", crates(kube_core = "kube_core"))]
#[serde(rename_all = "camelCase", default)]
pub struct PodIdentityFields {
    /// Node of the pod.
    pub node_name: Option<String>,
    /// Pod IP. `None` before the pod has started, after it has finished, and with `hostNetwork`.
    pub ip: Option<String>,
    /// Pod IP of the other family, in a dual-stack cluster.
    #[serde(rename = "secondaryIP", skip_serializing_if = "Option::is_none")]
    pub secondary_ip: Option<String>,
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
            && self.spec.secondary_ip == other.spec.secondary_ip
            && self.spec.ports == other.spec.ports
    }

    /// Returns the pod IPs, the primary one first.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.spec
            .ip
            .iter()
            .chain(&self.spec.secondary_ip)
            .filter_map(|ip| ip.parse().ok())
    }

    /// Returns the pod IP of a family.
    pub fn address(&self, family: IpFamily) -> Option<IpAddr> {
        self.addresses().find(|ip| family.has(*ip))
    }
}

impl_custom_resources!(PodIdentity);
