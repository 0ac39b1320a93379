//! Data that an API server exchanges with the code that computes explanations.
//!
//! An *observation* is a fact that no API object contains, such as the log of a container.

use admin_types::keys::KeyringStatus;
use serde::Deserialize;
use upgrade_core::api::Cluster as UpgradeState;

use crate::permission::Permission;
use crate::servers::Members;

/// Pod on a node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PodRef {
    /// Node that runs the pod.
    pub node: String,
    /// Namespace.
    pub namespace: String,
    /// Name.
    pub name: String,
    /// UID.
    pub uid: String,
}

/// What the responding server knows about the servers, keys and versions of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct ControlPlane {
    /// Servers.
    pub members: Members,
    /// Rotations of keys.
    pub keys: KeyringStatus,
    /// Trusted CAs as PEM, the current one first.
    pub ca: String,
    /// Versions of the hosts, and the last upgrade.
    pub upgrade: UpgradeState,
}

/// Why there is no observation. It is displayed as the end of a sentence with "because".
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unavailable {
    /// It was not collected: not yet, not in a simulation, or because the answer has reached its limit.
    #[error("it was not observed")]
    NotCollected,
    /// The pod has no node.
    #[error("the pod is not on a node")]
    NotScheduled,
    /// The caller lacks a permission.
    #[error("you may not {0}")]
    Forbidden(Permission),
    /// The source did not answer before the deadline.
    #[error("there was no answer in time")]
    Timeout,
    /// The source failed. The text must not name objects that the caller has not read.
    #[error("{0}")]
    Failed(String),
}
