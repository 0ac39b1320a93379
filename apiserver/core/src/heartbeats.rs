//! Last heartbeat of each node, in the memory of one server (ADR 029).
//!
//! A node's *silence* is the time since its last heartbeat. It is measured on a clock that runs
//! only while this server runs and has a quorum, so a problem of the server does not make nodes
//! look dead. An interruption of at least `MIN_OUTAGE` is an *outage*; heartbeats from before an
//! outage are left out of the silence report.
//!
//! The responses have the shapes of `api_typed::heartbeat`. They are encoded from the table without
//! copying it.

mod routing;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api_typed::heartbeat::NodeStall;
use http::{Method, StatusCode};
use serde::Serialize;
use store_core::Snapshot;

pub use self::routing::{ClusterRouting, NodeRouting};
use self::routing::{MAX_BUSY_ADDRESSES, Progress};
use crate::authorizer::AuthzAttributes;
use crate::response::{Response, errors};
use crate::storage_keys;

/// Path of the last heartbeat of each node.
pub const HEARTBEATS: &str = "/orlop/v1/heartbeats";
/// Path of the time for which each node has sent no heartbeat.
pub const SILENCE: &str = "/orlop/v1/heartbeats/silence";

/// Maximum number of unreachable nodes that are kept of one heartbeat.
const MAX_UNREACHABLE_NODES: usize = 64;
/// Maximum length of a node name.
const MAX_NAME_BYTES: usize = 253;
/// Maximum time between two heartbeats or requests of a running server. After a longer time, it was
/// paused or starved.
const MAX_GAP: Duration = Duration::from_millis(2500);
/// Minimum duration of an outage. A shorter interruption, such as an election, only stops the
/// clock.
const MIN_OUTAGE: Duration = Duration::from_secs(15);
/// Time in which a server that was paused reads the heartbeats that were sent during the pause.
const BACKLOG_TIME: Duration = Duration::from_secs(1);
/// Maximum age of a heartbeat that describes the present.
const MAX_CURRENT_AGE: Duration = Duration::from_secs(3);
/// Interval at which the heartbeats of deleted nodes are removed, and at which the newest
/// EndpointSlice is looked up.
const PRUNE_INTERVAL: Duration = Duration::from_secs(1);

/// Content of a heartbeat.
#[derive(Clone, Debug, Default)]
pub struct Heartbeat {
    /// Measured usage of the node.
    pub usage: Option<NodeUsage>,
    /// Nodes that have stopped answering the probes of the node.
    pub unreachable_nodes: Vec<String>,
    /// Endpoints that the node uses. `None` if its agent is too old to report them.
    pub routing: Option<NodeRouting>,
    /// Time for which the check of the node's disk has been waiting.
    pub disk_wait_millis: u64,
}

/// CPU and memory that a node uses.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeUsage {
    /// CPU usage in millicores.
    pub cpu_millis: u64,
    /// Memory usage in bytes.
    pub memory_bytes: u64,
}

/// State of the server when a heartbeat or a request arrives.
#[derive(Clone, Copy)]
pub struct ServerStatus<'a> {
    /// Monotonic time since an arbitrary start.
    pub now: Duration,
    /// Whether the server knows a Raft leader.
    pub has_quorum: bool,
    /// Local state of the store.
    pub snapshot: &'a Snapshot,
}

/// Last heartbeat of each Node.
#[derive(Debug, Default)]
pub struct HeartbeatTable {
    entries: BTreeMap<String, Entry>,
    clock: AvailabilityClock,
    pruned_at: Duration,
    /// Highest resource version of the EndpointSlices at `pruned_at`.
    newest_slice: u64,
}

#[derive(Debug)]
struct Entry {
    heartbeat: Heartbeat,
    progress: Progress,
    /// Arrival on the monotonic clock.
    received_at: Duration,
    /// Arrival on the [`AvailabilityClock`].
    received_at_availability: Duration,
}

/// Clock that runs only while the server runs and has a quorum. Heartbeats and requests drive it,
/// so it needs no timer.
#[derive(Debug, Default)]
struct AvailabilityClock {
    now: Duration,
    /// Monotonic time of the last update.
    updated_at: Option<Duration>,
    /// Duration of the current interruption.
    interruption: Duration,
    /// End of the last outage on this clock.
    up_since: Duration,
}

#[derive(Serialize)]
struct HeartbeatList<'a> {
    items: Vec<HeartbeatItem<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct HeartbeatItem<'a> {
    node: &'a str,
    age_millis: u128,
    #[serde(skip_serializing_if = "Option::is_none")]
    usage: Option<NodeUsage>,
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    unreachable_nodes: &'a [String],
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SilenceReport<'a> {
    has_quorum: bool,
    uptime_millis: u128,
    silence_millis: BTreeMap<&'a str, u128>,
    unreachable_nodes: BTreeSet<&'a str>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    stalls: BTreeMap<&'a str, NodeStall>,
}

/// Whether [`HeartbeatTable::respond`] serves this path.
pub fn is_heartbeat_path(path: &str) -> bool {
    path == HEARTBEATS || path == SILENCE
}

/// Returns the permission that reading heartbeats requires: to list nodes.
pub fn required_permission() -> AuthzAttributes<'static> {
    AuthzAttributes::new("list", "", "nodes")
}

// === impl HeartbeatTable ===

impl HeartbeatTable {
    /// Keeps the heartbeat of an authenticated node. Returns `false` if the Node does not exist.
    pub fn record(
        &mut self,
        node: &str,
        mut heartbeat: Heartbeat,
        server: ServerStatus<'_>,
    ) -> bool {
        self.advance(server);
        if !node_exists(server.snapshot, node) {
            self.entries.remove(node);
            return false;
        }

        // Limit the memory that a node can make the server hold.
        heartbeat
            .unreachable_nodes
            .retain(|name| name.len() <= MAX_NAME_BYTES && name != node);
        heartbeat.unreachable_nodes.truncate(MAX_UNREACHABLE_NODES);
        heartbeat.unreachable_nodes.shrink_to_fit();
        if let Some(routing) = &mut heartbeat.routing {
            routing.busy_addresses.truncate(MAX_BUSY_ADDRESSES);
            routing.busy_addresses.shrink_to_fit();
        }

        let entry = Entry {
            progress: self.progress(node, heartbeat.routing.as_ref(), server.snapshot),
            heartbeat,
            received_at: server.now,
            received_at_availability: self.clock.now,
        };
        if let Some(previous) = self.entries.get_mut(node) {
            *previous = entry;
        } else {
            self.entries.insert(node.to_owned(), entry);
        }
        true
    }

    /// Responds to an authorized request for [`HEARTBEATS`] or [`SILENCE`].
    pub fn respond(&mut self, method: &Method, path: &str, server: ServerStatus<'_>) -> Response {
        if method != Method::GET {
            return *errors::ApiError::from(api::status::Status::method_not_allowed_here());
        }

        self.advance(server);
        let body = if path == SILENCE {
            serde_json::to_vec(&self.silence_report(server))
        } else {
            serde_json::to_vec(&self.list(server.now))
        };
        match body {
            Ok(body) => Response::json(StatusCode::OK, body),
            Err(error) => *errors::internal(&error.to_string()),
        }
    }

    /// Iterates over the nodes in the order of their names, each with its last heartbeat and that
    /// heartbeat's age.
    pub fn heartbeats(&self, now: Duration) -> impl Iterator<Item = (&str, &Heartbeat, Duration)> {
        self.entries
            .iter()
            .map(move |(node, entry)| (node.as_str(), &entry.heartbeat, entry.age(now)))
    }

    fn list(&self, now: Duration) -> HeartbeatList<'_> {
        let items = self.entries.iter().map(|(node, entry)| HeartbeatItem {
            node,
            age_millis: entry.age(now).as_millis(),
            usage: entry.heartbeat.usage,
            unreachable_nodes: &entry.heartbeat.unreachable_nodes,
        });
        HeartbeatList {
            items: items.collect(),
        }
    }

    fn silence_report(&self, server: ServerStatus<'_>) -> SilenceReport<'_> {
        let millis_since = |time: Duration| self.clock.now.saturating_sub(time).as_millis();
        let since_outage = self
            .entries
            .iter()
            .filter(|(_, entry)| entry.received_at_availability >= self.clock.up_since);
        let stalls = since_outage
            .clone()
            .filter_map(|(node, entry)| Some((node.as_str(), entry.stall()?)));

        SilenceReport {
            has_quorum: server.has_quorum,
            uptime_millis: millis_since(self.clock.up_since),
            silence_millis: since_outage
                .map(|(node, entry)| (node.as_str(), millis_since(entry.received_at_availability)))
                .collect(),
            unreachable_nodes: self.unreachable_nodes(server.now),
            stalls: stalls.collect(),
        }
    }

    /// Returns the nodes that do not answer probes, according to current heartbeats.
    fn unreachable_nodes(&self, now: Duration) -> BTreeSet<&str> {
        self.entries
            .values()
            .filter(|entry| entry.age(now) <= MAX_CURRENT_AGE)
            .flat_map(|entry| &entry.heartbeat.unreachable_nodes)
            .map(String::as_str)
            .collect()
    }

    fn advance(&mut self, server: ServerStatus<'_>) {
        self.clock.advance(server.now, server.has_quorum);

        if server.now.saturating_sub(self.pruned_at) >= PRUNE_INTERVAL {
            self.pruned_at = server.now;
            self.newest_slice = routing::newest_slice(server.snapshot);
            // `record` has just checked the nodes with a current heartbeat.
            self.entries.retain(|node, entry| {
                entry.age(server.now) <= MAX_CURRENT_AGE || node_exists(server.snapshot, node)
            });
        }
    }
}

// === impl Entry ===

impl Entry {
    fn age(&self, now: Duration) -> Duration {
        now.saturating_sub(self.received_at)
    }
}

// === impl AvailabilityClock ===

impl AvailabilityClock {
    fn advance(&mut self, now: Duration, has_quorum: bool) {
        let elapsed = match self.updated_at {
            Some(updated_at) => now.saturating_sub(updated_at),
            None => Duration::ZERO,
        };
        self.updated_at = Some(now);

        if has_quorum && elapsed <= MAX_GAP {
            self.now += elapsed;
            self.interruption = Duration::ZERO;
        } else {
            self.interruption += elapsed;
            if self.interruption >= MIN_OUTAGE {
                self.up_since = self.now + BACKLOG_TIME;
            }
        }
    }
}

fn node_exists(snapshot: &Snapshot, node: &str) -> bool {
    snapshot.get(&storage_keys::node_object(node)).is_some()
}
