//! Requests for observations, and their results. The crate around the core collects them.

use std::collections::BTreeMap;

pub use api_typed::heartbeat::NodeHeartbeat;
pub use api_typed::observation::{
    ContainerRun, ContainerUsage, DeniedRequest, FailedLookup, ListeningSocket, NodeQuery,
    NodeStorage, PodUsage, PolicyDrop, Shortage, VolumeUsage,
};
use explain_types::Permission;
pub use explain_types::observation::{ControlPlane, PodRef, Unavailable};
pub use gateway_core::error_counts::failures::{Failures, GatewayError};
pub use gateway_core::error_counts::{Query as GatewayQuery, Report as GatewayReport};
pub use overlay::status::NetworkStatus;
use serde::Deserialize;
pub use upgrade_core::api::Cluster as UpgradeState;

/// Maximum number of lines of [`Observation::Log`].
pub const LOG_LINES: usize = 20;
/// Maximum number of lines of [`Observation::TimedLog`]. A program that keeps running logs much between its errors.
pub const TIMED_LOG_LINES: usize = 60;

/// Request for an observation. The core has authorized it as the caller.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ObservationRequest {
    /// Last lines of the log of a container.
    Log {
        /// The pod.
        pod: PodRef,
        /// Name of the container.
        container: String,
        /// Whether the log comes from the previous run.
        previous: bool,
    },
    /// Last lines that a node has kept of a container in a deleted pod.
    KeptLog {
        /// The pod.
        pod: PodRef,
        /// Name of the container.
        container: String,
        /// Number of restarts before the run.
        restarts: i32,
    },
    /// Sockets on which a pod listens.
    Sockets(PodRef),
    /// Names that a pod could not resolve.
    FailedLookups(PodRef),
    /// Packets from and to a pod that policies have dropped.
    PolicyDrops(PodRef),
    /// Throttling, memory and volume usage of a pod.
    Usage(PodRef),
    /// Volume files and shortages of the node with this name.
    Storage(String),
    /// Failures at the gateways, for all routes and Services. So their number does not add to the
    /// number of requests.
    GatewayErrors,
    /// API requests of a ServiceAccount that were denied.
    DeniedRequests {
        /// Namespace of the ServiceAccount.
        namespace: String,
        /// Name of the ServiceAccount.
        service_account: String,
    },
    /// Reports of the nodes about the overlay network.
    Network,
    /// Servers, keys and versions.
    ControlPlane,
    /// Last heartbeats of the nodes at the responding server.
    Heartbeats,
    /// Last lines of the log of the current run of a container, with their times. It is last, because an answer
    /// names only the first observation that is missing, and the others matter more.
    TimedLog {
        /// The pod.
        pod: PodRef,
        /// Name of the container.
        container: String,
    },
}

/// Result of the [`ObservationRequest`] with the same name.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Observation {
    /// Lines, oldest first.
    Log(Vec<String>),
    /// Lines, oldest first. Each begins with its time and a space.
    TimedLog(Vec<String>),
    /// Lines, oldest first; none if the node has kept nothing.
    KeptLog(Vec<String>),
    /// Listening sockets.
    Sockets(Vec<ListeningSocket>),
    /// Failed lookups.
    FailedLookups(Vec<FailedLookup>),
    /// Dropped packets.
    PolicyDrops(Vec<PolicyDrop>),
    /// Usage.
    Usage(PodUsage),
    /// Volume files and shortages.
    Storage(Box<NodeStorage>),
    /// Failures of all gateways.
    GatewayErrors(Failures),
    /// Denied requests.
    DeniedRequests(Vec<DeniedRequest>),
    /// Overlay network.
    Network {
        /// Last reports.
        status: NetworkStatus,
        /// Names of the servers that are voters.
        servers: Vec<String>,
    },
    /// Control plane.
    ControlPlane(Box<ControlPlane>),
    /// Heartbeats, sorted by the names of their nodes.
    Heartbeats(Vec<NodeHeartbeat>),
    /// What some of the sources have found, and why the others are missing.
    Partial(Box<Observation>, String),
}

/// Results of the requests that were made for one answer.
pub type Observations = BTreeMap<ObservationRequest, Result<Observation, Unavailable>>;

/// Returns what `answered` of `all` sources have found. That they have found nothing is known only if all have answered.
pub fn unless_partial<T>(
    found: Vec<T>,
    variant: fn(Vec<T>) -> Observation,
    answered: usize,
    all: usize,
    sources: &str,
) -> Result<Observation, Unavailable> {
    if answered >= all {
        return Ok(variant(found));
    }
    let reason = format!("only {answered} of {all} {sources} could be asked");
    if found.is_empty() {
        return Err(Unavailable::Failed(reason));
    }
    Ok(Observation::Partial(Box::new(variant(found)), reason))
}

// === impl ObservationRequest ===

impl ObservationRequest {
    /// Returns the permission that the caller needs, and the name of its object.
    pub fn permission(&self) -> (Permission, &str) {
        let (resource, namespace, name) = match self {
            // Like a log, the names that a program looks up come from its data.
            Self::Log { pod, .. }
            | Self::TimedLog { pod, .. }
            | Self::KeptLog { pod, .. }
            | Self::FailedLookups(pod) => ("pods/log", &pod.namespace, &pod.name),
            Self::Sockets(pod) | Self::PolicyDrops(pod) | Self::Usage(pod) => {
                ("pods", &pod.namespace, &pod.name)
            }
            Self::Storage(node) => {
                return (Permission::new("list", "", "nodes", ""), node.as_str());
            }
            Self::GatewayErrors => return (Permission::new("list", "", "services", ""), ""),
            Self::DeniedRequests {
                namespace,
                service_account,
            } => ("serviceaccounts", namespace, service_account),
            Self::Network | Self::ControlPlane | Self::Heartbeats => {
                return (Permission::new("list", "", "nodes", ""), "");
            }
        };
        (
            Permission::new("get", "", resource, namespace),
            name.as_str(),
        )
    }

    /// Returns what is observed: `the log of pod/web-0`.
    pub fn subject(&self) -> String {
        let of_pod =
            |what: &str, pod: &PodRef| format!("{what} of pod/{} on node {}", pod.name, pod.node);
        match self {
            Self::Log { pod, .. } | Self::TimedLog { pod, .. } | Self::KeptLog { pod, .. } => {
                of_pod("the log", pod)
            }
            Self::Sockets(pod) => of_pod("the open ports", pod),
            Self::FailedLookups(pod) => of_pod("the DNS lookups", pod),
            Self::PolicyDrops(pod) => of_pod("the dropped packets", pod),
            Self::Usage(pod) => of_pod("the resource usage", pod),
            Self::Storage(node) => format!("the disk and the volumes on node {node}"),
            Self::GatewayErrors => "the errors at the gateways".to_owned(),
            Self::DeniedRequests {
                service_account, ..
            } => {
                format!("the API requests of serviceaccount/{service_account}")
            }
            Self::Network => "the paths between nodes".to_owned(),
            Self::ControlPlane => "the state of the servers".to_owned(),
            Self::Heartbeats => "the heartbeats of the nodes".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_from_some_sources_is_not_good_news() {
        let of = |lines: Vec<String>, answered| {
            unless_partial(lines, Observation::Log, answered, 3, "servers")
        };
        assert!(matches!(
            of(vec![String::new()], 1),
            Ok(Observation::Partial(..))
        ));
        assert_eq!(of(Vec::new(), 3), Ok(Observation::Log(Vec::new())));
        let error = of(Vec::new(), 1).unwrap_err();
        assert_eq!(error.to_string(), "only 1 of 3 servers could be asked");
    }
}
