//! Tracks which endpoints the nodes still use, so that pods stop only when nobody uses them
//! (ADR 095).
//!
//! The *revision* of a node is the highest resource version of EndpointSlices that its proxy and
//! its gateway have in effect. A node is *stuck* while its revision stands still below the newest
//! EndpointSlice. A node that is merely slow makes progress, and so is not stuck.
//!
//! Terminating pods wait for every node that can send traffic, whether it is ready or not. They do
//! not wait for a host that is off, and not for ever for a node that is silent or stuck.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use api_typed::heartbeat::NodeStall;
use api_typed::node::SYNCED_REVISION_ANNOTATION;
use api_typed::object::Object as _;
use k8s_openapi::api::coordination::v1::Lease;
use store_core::Snapshot;

use super::{Entry, HeartbeatTable, MAX_GAP, ServerStatus};
use crate::storage_keys;

/// Maximum number of busy addresses that are kept of one heartbeat.
pub(super) const MAX_BUSY_ADDRESSES: usize = 256;
/// Maximum number of busy endpoints in a [`ClusterRouting`].
const MAX_BUSY_ENDPOINTS: usize = 4096;
/// Time after which pods no longer wait for a silent or stuck node. This must be a time, because
/// such a node may never confirm anything again. A silent node counts as lost after the same time.
const MAX_WAIT: Duration = Duration::from_secs(40);
/// Time in which the agents connect to a server that has started. A Node that has sent no heartbeat
/// by then has no agent, or reports to other servers.
const CONNECT_TIME: Duration = Duration::from_secs(10);
/// Minimum time between two heartbeats of a node in a small cluster.
const MIN_INTERVAL: Duration = Duration::from_millis(10);
/// Minimum time between two heartbeats of a node, for each node of the cluster. It limits all nodes
/// together to 2,000 heartbeats per second, unless their regular heartbeats are more.
const INTERVAL_PER_NODE: Duration = Duration::from_micros(500);

/// Endpoints that one node uses.
#[derive(Clone, Debug, Default)]
pub struct NodeRouting {
    /// Highest resource version of EndpointSlices that is in effect.
    pub revision: u64,
    /// Whether `revision` covers the service proxy, and not only the gateway.
    pub includes_proxy: bool,
    /// Addresses of removed endpoints to which the gateway has requests in flight.
    pub busy_addresses: Vec<IpAddr>,
}

/// Endpoints that the nodes of the cluster use.
#[derive(Debug, PartialEq, Eq)]
pub struct ClusterRouting {
    /// Lowest revision of the nodes that pods wait for; `u64::MAX` if there is no such node.
    pub revision: u64,
    /// A node with that revision.
    pub slowest_node: String,
    /// Addresses of removed endpoints with requests in flight, each with the node of a gateway.
    pub busy_endpoints: BTreeMap<IpAddr, String>,
}

/// Revision of one node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress {
    /// `u64::MAX` if the node routes nothing.
    revision: u64,
    /// Time on the availability clock since which the node is stuck.
    stuck_since: Option<Duration>,
}

// === impl HeartbeatTable ===

impl HeartbeatTable {
    /// Returns what the nodes that can send traffic have confirmed.
    pub fn cluster_routing(&self, server: ServerStatus<'_>) -> ClusterRouting {
        let unreachable = self.unreachable_nodes(server.now);
        let mut revision = u64::MAX;
        let mut slowest_node = "";
        let mut busy_endpoints = BTreeMap::new();

        for (node, entry) in &self.entries {
            let heard_at = entry.received_at_availability;
            let is_silent = self.clock.now.saturating_sub(heard_at) > MAX_GAP;
            let is_off = is_silent && unreachable.contains(node.as_str());
            let progressed_at = entry.progress.stuck_since.unwrap_or(heard_at);
            if is_off || self.clock.now.saturating_sub(progressed_at) >= MAX_WAIT {
                continue;
            }

            if entry.progress.revision < revision {
                revision = entry.progress.revision;
                slowest_node = node;
            }
            if let Some(routing) = &entry.heartbeat.routing {
                let room = MAX_BUSY_ENDPOINTS.saturating_sub(busy_endpoints.len());
                for address in routing.busy_addresses.iter().take(room) {
                    busy_endpoints.insert(*address, node.clone());
                }
            }
        }

        let (revision, slowest_node) = match self.connecting_node(server.snapshot, &unreachable) {
            Some(node) => (0, node),
            None => (revision, slowest_node.to_owned()),
        };
        ClusterRouting {
            revision,
            slowest_node,
            busy_endpoints,
        }
    }

    /// Returns the minimum time between two heartbeats of a node that has news.
    pub fn min_interval(&self) -> Duration {
        let nodes = u32::try_from(self.entries.len()).unwrap_or(u32::MAX);
        MIN_INTERVAL.max(INTERVAL_PER_NODE * nodes)
    }

    /// Returns the progress of a node whose heartbeat has just arrived.
    pub(super) fn progress(
        &self,
        node: &str,
        routing: Option<&NodeRouting>,
        snapshot: &Snapshot,
    ) -> Progress {
        let mut revision = routing.map_or(u64::MAX, |routing| routing.revision);
        if routing.is_none_or(|routing| !routing.includes_proxy)
            && let Some(proxy_revision) = revision_in_lease(snapshot, node)
        {
            revision = revision.min(proxy_revision);
        }

        let mut stuck_since = None;
        if revision < self.newest_slice
            && let Some(previous) = self.entries.get(node)
            && previous.progress.revision == revision
        {
            stuck_since = Some(previous.progress.stuck_since.unwrap_or(self.clock.now));
        }
        Progress {
            revision,
            stuck_since,
        }
    }

    /// Returns a node whose first heartbeat this server still expects after its start.
    fn connecting_node(&self, snapshot: &Snapshot, unreachable: &BTreeSet<&str>) -> Option<String> {
        if self.clock.now >= CONNECT_TIME {
            return None;
        }

        let prefix = storage_keys::prefix("", "nodes");
        for (key, _) in snapshot.prefix(prefix.as_bytes()) {
            let node = String::from_utf8_lossy(key.strip_prefix(prefix.as_bytes())?).into_owned();
            if !self.entries.contains_key(&node) && !unreachable.contains(node.as_str()) {
                return Some(node);
            }
        }
        None
    }
}

// === impl Entry ===

impl Entry {
    /// Returns the work that made no progress at the time of the heartbeat.
    pub(super) fn stall(&self) -> Option<NodeStall> {
        let mut stall = NodeStall {
            disk_millis: self.heartbeat.disk_wait_millis,
            routing_millis: 0,
        };

        // A revision from the Lease is no evidence: its proxy may have been replaced long ago.
        if let Some(since) = self.progress.stuck_since
            && let Some(routing) = &self.heartbeat.routing
            && routing.revision == self.progress.revision
        {
            let stuck_for = self.received_at_availability.saturating_sub(since);
            stall.routing_millis = u64::try_from(stuck_for.as_millis()).unwrap_or(u64::MAX);
        }

        if stall == NodeStall::default() {
            return None;
        }
        Some(stall)
    }
}

/// Returns the highest resource version of the existing EndpointSlices. Deletions do not count,
/// because a proxy that starts later never sees them.
pub(super) fn newest_slice(snapshot: &Snapshot) -> u64 {
    let prefix = storage_keys::prefix("discovery.k8s.io", "endpointslices");
    let slices = snapshot.prefix(prefix.as_bytes());
    slices
        .map(|(_, slice)| slice.mod_revision)
        .max()
        .unwrap_or(0)
}

/// Returns the revision that a standalone proxy, or the proxy of an older agent, has written into
/// the Lease of its node.
fn revision_in_lease(snapshot: &Snapshot, node: &str) -> Option<u64> {
    let key = storage_keys::object("coordination.k8s.io", "leases", "kube-node-lease", node);
    let stored = snapshot.get(&key)?.value();
    // Error ignored: a Lease that cannot be decoded shows no proxy to wait for.
    let lease: Lease = serde_json::from_slice(&stored).ok()?;
    // Error ignored: no proxy writes anything but a number.
    lease.annotation(SYNCED_REVISION_ANNOTATION)?.parse().ok()
}
