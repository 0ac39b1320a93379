//! Heartbeats of nodes, which each server keeps in memory (ADR 029). They are not API objects, and are never stored.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use k8s_openapi::api::coordination::v1::Lease;
use serde::{Deserialize, Serialize};

use crate::object::Object as _;

/// Path of the [`NodeHeartbeatList`] of a server. Reading it requires the permission to list nodes.
pub const HEARTBEATS_PATH: &str = "/orlop/v1/heartbeats";
/// Path of the [`SilenceReport`] of a server. It requires the same permission.
pub const SILENCE_PATH: &str = "/orlop/v1/heartbeats/silence";

/// Age above which a heartbeat is missing. Agents send one per second.
pub const MAX_AGE_MILLIS: u64 = 5000;
/// Maximum silence of a node that counts as current.
const MAX_CURRENT_SILENCE_MILLIS: u64 = 3000;
/// Duration of a [`NodeStall`] from which a node no longer counts as current.
const MIN_DELAY_MILLIS: u64 = 2000;

/// Annotation of a node's Lease with its [`HeartbeatReach`].
pub const REACH_ANNOTATION: &str = "orlop.dev/heartbeats";

/// Last heartbeat that a server has received from a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeHeartbeat {
    /// Name of the node.
    pub node: String,
    /// Time since the heartbeat arrived, on the server's monotonic clock.
    pub age_millis: u64,
    /// Measured usage of the whole node. `None` if the agent has no measurement.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usage: Option<NodeUsage>,
    /// Nodes that have stopped answering the probes of this node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unreachable_nodes: Vec<String>,
}

/// CPU and memory that a node uses, including processes outside of pods.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeUsage {
    /// CPU usage in millicores.
    pub cpu_millis: u64,
    /// Memory usage in bytes.
    pub memory_bytes: u64,
}

/// Response of [`HEARTBEATS_PATH`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeHeartbeatList {
    /// One heartbeat for each node that has sent one since the server started, sorted by name.
    pub items: Vec<NodeHeartbeat>,
}

/// Response of [`SILENCE_PATH`]: how long nodes have sent no heartbeat.
///
/// Durations leave out the time in which the server was paused, starved or without quorum.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SilenceReport {
    /// Whether the server knows a Raft leader. Otherwise the durations stand still.
    pub has_quorum: bool,
    /// Time since the server started, or since its last outage ended.
    pub uptime_millis: u64,
    /// Time since the last heartbeat, for each node that has sent one within the uptime.
    pub silence_millis: BTreeMap<String, u64>,
    /// Nodes that do not answer the probes of another node, according to current heartbeats.
    pub unreachable_nodes: BTreeSet<String>,
    /// Nodes whose last heartbeat showed work that makes no progress.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub stalls: BTreeMap<String, NodeStall>,
}

/// Times for which the work of a node has made no progress (ADR 095).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeStall {
    /// Time for which the check of the node's disk has been waiting.
    pub disk_millis: u64,
    /// Time for which the proxy or the gateway has stayed at an outdated revision.
    pub routing_millis: u64,
}

/// Reason why a node is not current.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeDelay {
    /// The heartbeats of the node are missing.
    Silent,
    /// The disk of the node does not answer.
    Disk,
    /// The proxy or the gateway of the node does not apply changes of EndpointSlices.
    Routing,
}

/// What the gateway of a node confirms in the node's heartbeats.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GatewayProgress {
    /// Highest resource version of EndpointSlices that is in effect.
    pub revision: u64,
    /// Addresses of the endpoints that were removed up to `revision`, and that still have requests
    /// in flight.
    pub busy_addresses: BTreeSet<IpAddr>,
}

/// Servers that acknowledge the heartbeats of a node, according to the node's Lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HeartbeatReach {
    /// No server. The Lease is the heartbeat, as in Kubernetes.
    #[default]
    NoServer,
    /// Not all servers. For the others, the Lease is the heartbeat.
    SomeServers,
    /// All servers. The Lease is renewed rarely.
    AllServers,
}

// === impl HeartbeatReach ===

impl HeartbeatReach {
    /// Returns the reach that a node has written into its Lease.
    pub fn of(lease: &Lease) -> Self {
        let value = lease.annotation(REACH_ANNOTATION);
        let mut annotated = [Self::SomeServers, Self::AllServers].into_iter();
        annotated
            .find(|reach| reach.annotation() == value)
            .unwrap_or_default()
    }

    /// Returns the value of [`REACH_ANNOTATION`]; `None` if the Lease does not have it.
    pub fn annotation(self) -> Option<&'static str> {
        match self {
            Self::NoServer => None,
            Self::SomeServers => Some("some-servers"),
            Self::AllServers => Some("all-servers"),
        }
    }
}

// === impl SilenceReport ===

impl SilenceReport {
    /// Returns why the reports of a node may be outdated. Returns `None` if the node is current, or
    /// if it has sent the server no heartbeat.
    pub fn delay_of(&self, node: &str) -> Option<NodeDelay> {
        if *self.silence_millis.get(node)? > MAX_CURRENT_SILENCE_MILLIS {
            return Some(NodeDelay::Silent);
        }

        let stall = self.stalls.get(node)?;
        if stall.disk_millis >= MIN_DELAY_MILLIS {
            Some(NodeDelay::Disk)
        } else if stall.routing_millis >= MIN_DELAY_MILLIS {
            Some(NodeDelay::Routing)
        } else {
            None
        }
    }
}

// === impl NodeDelay ===

impl fmt::Display for NodeDelay {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Silent => "its agent sends no heartbeats",
            Self::Disk => "its disk does not answer",
            Self::Routing => "its proxy or gateway does not apply changes of endpoints",
        })
    }
}
