//! What nodes, gateways and servers observe, and the API does not store. `orlop why` asks for it (ADR 045).
//!
//! Times are ages in seconds, because the clocks of two hosts can differ.

pub mod recent;

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::volume_integrity::CheckProgress;

/// Path at which an agent answers a [`NodeQuery`], which is the query string as JSON.
pub const AGENT_PATH: &str = "/observations";
/// Method of these requests. `nodes/proxy` must not forward it: that permission gives no access to the data of pods.
pub const AGENT_METHOD: &str = "OBSERVE";

/// Question of a server to a node. Pods are named by their UID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum NodeQuery {
    /// The [`ListeningSocket`]s of a pod.
    Sockets(String),
    /// The [`FailedLookup`]s of a pod.
    FailedLookups(String),
    /// The [`PolicyDrop`]s of a pod.
    PolicyDrops(String),
    /// The [`PodUsage`] of a pod.
    Usage(String),
    /// The [`NodeStorage`].
    Storage,
    /// The last lines that a node has kept of a run in a deleted pod, oldest first; none if it has kept nothing.
    KeptLog(ContainerRun),
    /// The gateway's counts of errors for this query. Both are JSON of `gateway_core::error_counts`.
    RouteErrors(String),
}

/// Run of a container. A node answers only if all of it matches, so a UID gives no access to another namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ContainerRun {
    /// Namespace of the pod.
    pub namespace: String,
    /// Name of the pod.
    pub pod: String,
    /// UID of the pod.
    pub uid: String,
    /// Name of the container.
    pub container: String,
    /// Number of restarts before the run. If its log is gone, a later run takes its place.
    pub restarts: i32,
}

/// Socket of a pod that accepts connections or datagrams.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ListeningSocket {
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// Bound address. The unspecified address stands for all.
    pub address: IpAddr,
    /// Bound port.
    pub port: u16,
}

/// Name that the DNS server could not resolve for a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct FailedLookup {
    /// Name as the program wrote it: without search domain and final dot.
    pub name: String,
    /// Response code: `NXDOMAIN`, `SERVFAIL` or `REFUSED`; or `NODATA` for a name without an address.
    pub code: String,
    /// Number of failed lookups.
    pub count: u64,
    /// Age of the last one.
    pub age_seconds: u64,
}

/// Packets from or to a pod that NetworkPolicies have dropped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PolicyDrop {
    /// Whether the pod sent the packets. Otherwise it was their destination.
    pub egress: bool,
    /// Address of the other side.
    pub peer: IpAddr,
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// Destination port.
    pub port: u16,
    /// Age of the last drop.
    #[serde(default)]
    pub age_seconds: u64,
}

/// Request of a ServiceAccount that was not authorized.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DeniedRequest {
    /// Verb, such as `list`.
    pub verb: String,
    /// API group; empty for the core group.
    pub group: String,
    /// Resource with its subresource, such as `pods/log`.
    pub resource: String,
    /// Namespace; empty for all namespaces and for cluster-scoped resources.
    pub namespace: String,
    /// Name of the object; empty for a collection.
    pub name: String,
    /// Number of denied requests.
    pub count: u64,
    /// Age of the last one.
    pub age_seconds: u64,
}

/// Resources that a pod uses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PodUsage {
    /// Running containers.
    pub containers: Vec<ContainerUsage>,
    /// Volumes whose usage is measured.
    pub volumes: Vec<VolumeUsage>,
    /// Size of the files that the pod has written to its anonymous volumes, by the name of the volume.
    pub written_bytes: BTreeMap<String, u64>,
}

/// Resources that a running container uses. What was not measured is `None`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ContainerUsage {
    /// Name of the container.
    pub name: String,
    /// Recent CPU usage in millicores.
    pub cpu_millis: Option<u64>,
    /// Share of the recent CFS periods in which the container was throttled, from 0 to 100.
    pub throttled_percent: Option<u8>,
    /// Memory without the page cache that the kernel can reclaim.
    pub working_set_bytes: Option<u64>,
    /// Number of processes that the kernel has killed for lack of memory since the container started.
    pub oom_kills: Option<u64>,
}

/// Files of the local volumes of a node, and what is about to be full there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeStorage {
    /// Directory of the files.
    pub directory: String,
    /// Age of the last write to each file, by its name without the extension, which is the name of
    /// a PersistentVolume. A replica without an assignment is `replicas/NAME`.
    pub files: BTreeMap<String, u64>,
    /// Whether files were left out, because there are too many.
    pub has_more_files: bool,
    /// Whether a backup, a restore or a move is connected to the node.
    pub is_transferring: bool,
    /// Shortage of the node's disk. Space is available until pods are evicted, or volumes get no more of it.
    pub disk: Option<Shortage>,
    /// Shortages of the mounted claims of any driver, by `NAMESPACE/NAME`.
    pub claims: BTreeMap<String, Shortage>,
    /// Replicated volumes that the node sends or receives, by the name of the PersistentVolume.
    pub replicas: BTreeMap<String, ReplicaProgress>,
}

/// How far the replica of a volume is behind, as one of its two nodes knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ReplicaProgress {
    /// Age of the last complete cut: a failover would lose the writes of this time. `None` if the node knows of no cut.
    pub lag_seconds: Option<u64>,
    /// Bytes that the primary must still compare or send. The node of the replica leaves it zero.
    pub remaining_bytes: u64,
    /// Time for which the replica has been behind or incomplete without any progress, as far as the primary's agent has seen.
    pub stalled_seconds: u64,
    /// Progress of the full check, while the primary runs one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub check: Option<CheckProgress>,
}

/// File system that is nearly full, or will be full within a day.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Shortage {
    /// Its usage. The name is empty.
    pub usage: VolumeUsage,
    /// Steady growth that will fill it; zero if it is only nearly full.
    pub growth_bytes_per_hour: u64,
    /// Whether nearly all its inodes are used.
    pub lacks_inodes: bool,
}

/// Space that a volume of a pod uses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct VolumeUsage {
    /// Name of the volume in the pod.
    pub name: String,
    /// Bytes in use.
    pub used_bytes: u64,
    /// Bytes that the pod can still write.
    pub available_bytes: u64,
    /// Size of the file system.
    pub capacity_bytes: u64,
    /// Number of free inodes, if they are limited.
    pub free_inodes: Option<u64>,
}
