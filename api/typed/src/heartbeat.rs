//! Heartbeats of nodes, which each server keeps in memory (ADR 029). They are not API objects, and are never stored.

use serde::{Deserialize, Serialize};

/// Path of the [`NodeHeartbeatList`] of a server. Reading it requires the permission to list nodes.
pub const HEARTBEATS_PATH: &str = "/orlop/v1/heartbeats";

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
