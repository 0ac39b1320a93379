//! Reads the measured usage of the nodes from their heartbeats, only while it is needed.

use std::time::Duration;

use api_typed::heartbeat::NodeHeartbeat;
use client::core::clock::MonotonicTime;
use client::{Client, clock};
use scheduler_core::state_machine::{Scheduler, SchedulerEvent};
use tokio::task::{JoinError, JoinSet};

/// Minimum time between two requests. Nodes send one heartbeat per second.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// If the previous request is at least this old, the scheduler waits for the new response.
/// Otherwise it continues with the previous measurements.
const STALE_AFTER: Duration = Duration::from_secs(3);
/// Maximum time for which a request delays scheduling. A later response is used for later pods.
const MAX_WAIT: Duration = Duration::from_millis(200);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Reader of the heartbeats.
pub(crate) struct UsageReader {
    client: Client,
    /// Request in flight; at most one.
    request: JoinSet<Vec<NodeHeartbeat>>,
    requested_at: Option<MonotonicTime>,
}

// === impl UsageReader ===

impl UsageReader {
    pub(crate) fn new(client: Client) -> Self {
        Self {
            client,
            request: JoinSet::new(),
            requested_at: None,
        }
    }

    /// Updates the measurements of the scheduler. Waits for at most [`MAX_WAIT`].
    pub(crate) async fn refresh(&mut self, scheduler: &mut Scheduler) {
        if let Some(result) = self.request.try_join_next()
            && let Some(requested_at) = self.requested_at
        {
            set_usage(scheduler, result, requested_at);
        }

        let now = clock::monotonic_now();
        let elapsed = match self.requested_at {
            Some(requested_at) => now.saturating_sub(requested_at),
            None => Duration::MAX,
        };
        if elapsed < MIN_INTERVAL || !self.request.is_empty() {
            return;
        }

        self.requested_at = Some(now);
        self.request.spawn(read_heartbeats(self.client.clone()));

        if elapsed >= STALE_AFTER {
            match tokio::time::timeout(MAX_WAIT, self.request.join_next()).await {
                Ok(Some(result)) => set_usage(scheduler, result, now),
                Ok(None) => {}
                Err(_) => tracing::debug!("the usage of nodes is late; scheduling without waiting"),
            }
        }
    }
}

fn set_usage(
    scheduler: &mut Scheduler,
    result: Result<Vec<NodeHeartbeat>, JoinError>,
    read_at: MonotonicTime,
) {
    let heartbeats = result.unwrap_or_else(|error| {
        tracing::debug!(%error, "reading the usage of nodes was aborted; scoring by requests only");
        Vec::new()
    });

    let event = SchedulerEvent::Usage {
        heartbeats: &heartbeats,
        read_at,
    };
    scheduler.handle_event(event, clock::monotonic_now());
}

/// Returns the heartbeats. After an error the list is empty, so that pods are placed by their
/// requests alone.
async fn read_heartbeats(client: Client) -> Vec<NodeHeartbeat> {
    let error = match tokio::time::timeout(REQUEST_TIMEOUT, client.node_heartbeats()).await {
        Ok(Ok(heartbeats)) => return heartbeats,
        Ok(Err(error)) => error.to_string(),
        Err(timeout) => timeout.to_string(),
    };
    tracing::info!(
        error,
        "cannot read the usage of nodes; scoring by requests only"
    );
    Vec::new()
}
