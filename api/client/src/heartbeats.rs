//! Requests for the heartbeats that a server has received from nodes.

use api_typed::heartbeat::{HEARTBEATS_PATH, NodeHeartbeat, NodeHeartbeatList};

use crate::{Client, ClientError};

// === impl Client ===

impl Client {
    /// Returns the last heartbeat of each node, sorted by name. The server answers from memory, also without quorum.
    /// Nodes that have sent none since it started, such as those that only renew their Lease, are left out.
    ///
    /// # Errors
    /// See [`ClientError`]. The user must be allowed to list nodes. A server without heartbeats responds with 404, or
    /// with 403 to a user who is not an administrator.
    pub async fn node_heartbeats(&self) -> Result<Vec<NodeHeartbeat>, ClientError> {
        Ok(self
            .get_path::<NodeHeartbeatList>(HEARTBEATS_PATH)
            .await?
            .items)
    }
}
