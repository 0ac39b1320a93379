//! Status of the overlay network: what each node has observed of its paths to the others.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// Path at which a server returns its [`NetworkStatus`]. It answers from memory.
pub const PATH: &str = "/orlop/v1/network";

/// Age in milliseconds above which a report says nothing about the present.
pub const MAX_REPORT_AGE_MS: u64 = 15_000;

/// Overlay network as one server knows it. It has no hosts if no node uses WireGuard, as in a local cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NetworkStatus {
    /// Nodes that have a WireGuard key, sorted by name.
    pub hosts: Vec<HostStatus>,
    /// Number of rotations of the WireGuard keys that were requested.
    pub key_generation: u64,
    /// CIDRs of the pods. Earlier releases do not report them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pod_cidrs: Vec<IpNet>,
    /// CIDRs of the overlay addresses. Earlier releases do not report them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub overlay_cidrs: Vec<IpNet>,
}

/// Node in the overlay network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct HostStatus {
    /// Name of the node.
    pub name: String,
    /// Name of the server that runs this node, if one does.
    pub server: Option<String>,
    /// Overlay addresses, one for each IP family of the cluster.
    pub addresses: Vec<IpAddr>,
    /// UDP addresses at which other hosts try to reach it.
    pub endpoints: Vec<SocketAddr>,
    /// [`NetworkStatus::key_generation`] for which its oldest accepted key was made.
    pub key_generation: u64,
    /// Its last report. `None` if it has sent none to this server.
    pub report: Option<HostReport>,
    /// Time since the server has received `report`, in milliseconds.
    pub report_age_ms: u64,
}

/// What one node has observed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct HostReport {
    /// Path to each other node, except to those with which it has had no traffic in a large cluster.
    pub peers: Vec<PeerReport>,
    /// Connection to each server.
    pub servers: Vec<ServerReport>,
    /// Problems of the node itself, such as a route that cannot be set.
    pub errors: Vec<String>,
}

/// Path from one node to another. The path in the other direction can differ.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PeerReport {
    /// Name of the other node.
    pub name: String,
    /// How packets reach it.
    pub path: PathKind,
    /// Why the path is not direct. `None` for a direct one.
    pub reason: Option<NoDirectPath>,
    /// Size in bytes of the largest IP packet that the path carries.
    pub mtu: u16,
    /// Smoothed round-trip time in microseconds. `None` without a path.
    pub rtt_us: Option<u32>,
}

/// How packets reach another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type")]
pub enum PathKind {
    /// Encrypted, in UDP datagrams.
    Direct {
        /// Destination of the datagrams.
        endpoint: SocketAddr,
    },
    /// Encrypted, through the TLS connections of both nodes to a server.
    Relayed {
        /// Name of the server.
        server: String,
    },
    /// Not encrypted, by a route in a network that is declared trusted.
    Plain,
    /// The first probes are not answered yet.
    Connecting,
    /// No path answers probes.
    Unreachable,
    /// A kind that a later version has added.
    #[serde(other)]
    Unknown,
}

/// Reason why two nodes have no direct path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NoDirectPath {
    /// The first probes are not answered yet.
    Probing,
    /// One node has only IPv4, and the other only IPv6.
    NoCommonFamily,
    /// The NAT of this node selects another port for each destination, and the other node does not answer.
    OwnSymmetricNat,
    /// The same for the NAT of the other node.
    PeerSymmetricNat,
    /// Small probes are answered, but those with the minimum MTU are lost.
    MtuTooSmall,
    /// No probe is answered: UDP is blocked, or the other node is down.
    #[serde(other)]
    NoAnswer,
}

/// Connection from a node to a server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ServerReport {
    /// Name of the server.
    pub name: String,
    /// `HOST:PORT` to which the node is connected. `None` if it is not.
    pub address: Option<String>,
    /// Whether the connection runs through the overlay network. The server is then no relay for this node.
    pub through_overlay: bool,
}

// === impl HostStatus ===

impl HostStatus {
    /// Returns the report, unless it is older than [`MAX_REPORT_AGE_MS`].
    pub fn current_report(&self) -> Option<&HostReport> {
        if self.report_age_ms > MAX_REPORT_AGE_MS {
            return None;
        }
        self.report.as_ref()
    }
}
