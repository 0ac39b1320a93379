//! Receives the heartbeats of nodes, and serves them to clients.
//!
//! Agents send heartbeats through their tunnels. Each server keeps the last heartbeat of each node
//! in memory, so a heartbeat causes no write to the store.

use std::sync::Arc;
use std::time::Instant;

use api_typed::heartbeat;
use apiserver_core::heartbeats::{
    ClusterRouting, Heartbeat, HeartbeatTable, NodeRouting, NodeUsage, ServerStatus,
};
use apiserver_core::{RequestInfo, Response, User, node_names};
use parking_lot::Mutex;
use proto::tunnel::{self as wire, HeartbeatAck, NodeHeartbeat};
use store::{LeaderStatus, Store};
use tokio::sync::watch;

/// Heartbeats that this server has received.
pub(crate) struct NodeHeartbeats {
    table: Mutex<HeartbeatTable>,
    store: Store,
    leadership: watch::Receiver<LeaderStatus>,
    needs_leases: bool,
    /// Origin of the monotonic times in `table`.
    started: Instant,
}

// === impl NodeHeartbeats ===

impl NodeHeartbeats {
    /// Creates an empty table. With `needs_leases`, nodes are asked to renew their Leases at
    /// Kubernetes' rate.
    pub(crate) fn new(store: &Store, needs_leases: bool) -> Arc<Self> {
        Arc::new(Self {
            table: Mutex::default(),
            store: store.clone(),
            leadership: store.leadership(),
            needs_leases,
            started: Instant::now(),
        })
    }

    /// Records a heartbeat of the node that authenticated as `user`. Returns `None` if the user is
    /// not a node, or if another host has joined under the node's name.
    pub(crate) fn record(&self, user: &User, heartbeat: NodeHeartbeat) -> Option<HeartbeatAck> {
        let snapshot = self.store.snapshot();
        let raft = *self.leadership.borrow();
        let node = user.node()?;
        if node_names::is_replaced(&snapshot, user) {
            return None;
        }

        let usage = heartbeat.usage.map(|usage| NodeUsage {
            cpu_millis: usage.cpu_millis,
            memory_bytes: usage.memory_bytes,
        });
        let is_draining = heartbeat.is_draining;
        let heartbeat = Heartbeat {
            usage,
            unreachable_nodes: heartbeat.unreachable_nodes,
            routing: heartbeat.routing.map(decode_routing),
            disk_wait_millis: heartbeat.disk_wait_millis,
        };

        // The time is read under the lock, so that it never decreases for the table.
        let mut table = self.table.lock();
        let server = ServerStatus {
            now: self.started.elapsed(),
            has_quorum: raft.leader.is_some(),
            snapshot: &snapshot,
        };
        let is_recorded = table.record(node, heartbeat, server);

        // Without a quorum, the table's clock stands still, so a dead node would count for ever.
        let routing = if !server.has_quorum {
            None
        } else if is_draining {
            Some(encode_routing(table.cluster_routing(server)))
        } else {
            Some(wire::ClusterRouting::default())
        };
        let min_interval = table.min_interval();

        Some(HeartbeatAck {
            server: raft.member,
            servers: raft.members as u64,
            needs_lease: self.needs_leases || !is_recorded,
            routing,
            min_interval_millis: min_interval.as_millis().try_into().unwrap_or(u64::MAX),
        })
    }

    /// Returns the last heartbeats without their usage, sorted by the names of their nodes.
    pub(crate) fn list(&self) -> Vec<heartbeat::NodeHeartbeat> {
        let table = self.table.lock();
        table
            .heartbeats(self.started.elapsed())
            .map(|(node, heartbeat, age)| heartbeat::NodeHeartbeat {
                node: node.to_owned(),
                age_millis: age.as_millis().try_into().unwrap_or(u64::MAX),
                usage: None,
                unreachable_nodes: heartbeat.unreachable_nodes.clone(),
            })
            .collect()
    }

    /// Responds to an authorized request.
    pub(crate) fn respond(&self, request: &RequestInfo) -> Response {
        let snapshot = self.store.snapshot();
        let has_quorum = self.leadership.borrow().leader.is_some();

        let mut table = self.table.lock();
        let server = ServerStatus {
            now: self.started.elapsed(),
            has_quorum,
            snapshot: &snapshot,
        };
        table.respond(&request.method, &request.path, server)
    }
}

fn decode_routing(routing: wire::NodeRouting) -> NodeRouting {
    let mut busy_addresses = Vec::new();
    for address in routing.busy_addresses {
        match address.parse::<std::net::IpAddr>() {
            Ok(address) => busy_addresses.push(address),
            Err(error) => tracing::debug!(%error, "ignoring an invalid address in a heartbeat"),
        }
    }
    NodeRouting {
        revision: routing.revision,
        includes_proxy: routing.includes_proxy,
        busy_addresses,
    }
}

fn encode_routing(routing: ClusterRouting) -> wire::ClusterRouting {
    let busy_endpoints =
        routing
            .busy_endpoints
            .into_iter()
            .map(|(address, node)| wire::BusyEndpoint {
                address: address.to_string(),
                node,
            });
    wire::ClusterRouting {
        revision: routing.revision,
        slowest_node: routing.slowest_node,
        busy_endpoints: busy_endpoints.collect(),
    }
}
