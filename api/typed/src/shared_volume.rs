//! Local volumes that pods on several nodes mount through NFS: `docs/adr/077-shared-volumes.md`.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use serde::{Deserialize, Serialize};

use crate::object::Object;

/// Label of a node whose kernel has the client of NFS 4. The value is `true`.
pub const CLIENT_LABEL: &str = "local.orlop.dev/nfs-client";
/// Label of a node whose kernel has the NFS server. The value is `true`.
pub const SERVER_LABEL: &str = "local.orlop.dev/nfs-server";
/// Label of the pod in whose network namespace a volume is served. The value is the uid of its claim.
pub const SERVER_POD_LABEL: &str = "local.orlop.dev/nfs-server-of";
/// Annotation of a PersistentVolume. The value is an [`Export`].
pub const EXPORT: &str = "local.orlop.dev/export";
/// Annotation of a PersistentVolume that the pods on its own node mount through NFS too, so that all
/// pods see the same file locks. The value is `true`. The controller sets it while the node
/// [has NFS](has_nfs).
pub const NFS_ONLY: &str = "local.orlop.dev/nfs-only";
/// TCP port of the server.
pub const PORT: u16 = 2049;

/// Server and clients of a volume. Only the controller writes it, and a node can read it only while one of its pods has the
/// claim.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Export {
    /// Node of the server.
    pub node: String,
    /// Name of the server's pod, in the namespace of the claim.
    pub server_pod: String,
    /// Cluster IP of the server.
    pub address: IpAddr,
    /// Random bytes that a client must know.
    pub key: [u8; 16],
    /// Uids of the pods that may mount the volume.
    pub pods: BTreeSet<String>,
    /// Addresses of their nodes.
    pub clients: BTreeSet<IpAddr>,
}

/// Returns whether access modes allow pods on several nodes.
pub fn has_shared_mode<'a>(mut modes: impl Iterator<Item = &'a str>) -> bool {
    modes.any(|mode| matches!(mode, "ReadWriteMany" | "ReadOnlyMany"))
}

/// Returns whether a volume is a file system for pods on several nodes.
pub fn is_shared(volume: &PersistentVolume) -> bool {
    has_shared_mode(
        crate::storage::volume_access_modes(volume)
            .iter()
            .map(String::as_str),
    ) && !crate::storage::is_block(volume)
}

/// Returns whether a claim asks for such a volume.
pub fn requests_shared(claim: &PersistentVolumeClaim) -> bool {
    has_shared_mode(
        crate::storage::claim_access_modes(claim)
            .iter()
            .map(String::as_str),
    ) && !crate::storage::requests_block(claim)
}

/// Returns whether a node can both serve and mount shared volumes.
pub fn has_nfs(node: &Node) -> bool {
    node.label(SERVER_LABEL).is_some() && node.label(CLIENT_LABEL).is_some()
}

/// Returns whether a pod on the node of a volume mounts the volume through NFS. Such a pod need not
/// follow the volume to another node that [has NFS](has_nfs).
pub fn is_local_client(pod: &Pod, volume: &PersistentVolume) -> bool {
    // A user namespace needs an ID-mapped mount, which NFS does not support.
    let has_user_namespace = pod.spec.as_ref().and_then(|spec| spec.host_users) == Some(false);
    volume.annotation(NFS_ONLY).is_some() && !is_server(pod) && !has_user_namespace
}

/// Returns whether a pod serves a volume. The controller deletes it after the last client.
pub fn is_server(pod: &Pod) -> bool {
    pod.label(SERVER_POD_LABEL).is_some()
}

// === impl Export ===

impl Export {
    /// Reads the annotation of a volume.
    pub fn of(volume: &PersistentVolume) -> Option<Self> {
        // Error ignored: nothing is served or mounted, and the controller replaces the annotation.
        serde_json::from_str(volume.annotation(EXPORT)?).ok()
    }
}
