//! Heartbeats of nodes in the memory of a simulated server.

use apiserver_core::heartbeats::{Heartbeat, HeartbeatTable, ServerStatus};
use apiserver_core::{RequestInfo, Response};
use nodeagent_core::heartbeat::Ack;

use super::SimServer;

// === impl SimServer ===

impl SimServer {
    /// Records the heartbeat of a node. Returns `None` if the process is not running.
    pub fn record_heartbeat(&self, node: &str, heartbeat: Heartbeat) -> Option<Ack> {
        let is_recorded =
            self.with_heartbeats(|table, status| table.record(node, heartbeat, status))?;
        let servers = self
            .running
            .borrow()
            .as_ref()?
            .replica
            .node()
            .state()
            .members()
            .iter()
            .count() as u64;
        Some(Ack {
            server: self.member,
            servers,
            needs_lease: !is_recorded,
        })
    }

    /// Responds to an authorized request for heartbeats. Returns `None` if the process is not running.
    pub fn heartbeats(&self, request: &RequestInfo) -> Option<Response> {
        self.with_heartbeats(|table, status| table.respond(&request.method, &request.path, status))
    }

    fn with_heartbeats<T>(
        &self,
        with: impl FnOnce(&mut HeartbeatTable, ServerStatus<'_>) -> T,
    ) -> Option<T> {
        let mut running = self.running.borrow_mut();
        let running = running.as_mut()?;
        let status = ServerStatus {
            now: self.clock.now().moment,
            has_quorum: running.replica.node().leader().is_some(),
            snapshot: &running.published.snapshot,
        };
        Some(with(&mut running.heartbeats, status))
    }
}
