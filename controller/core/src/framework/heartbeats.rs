//! Heartbeats of nodes, the only input of controllers that is not an API object (ADR 029).

use std::time::Duration;

use api_typed::heartbeat::SilenceReport;
use client_core::error::ClientError;

/// Interval at which the controller manager must request `api_typed::heartbeat::SILENCE_PATH`.
pub const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Result of one request for the heartbeats.
#[derive(Clone, Debug)]
pub enum HeartbeatPoll {
    /// Report of a server with quorum.
    Report(SilenceReport),
    /// The server keeps no heartbeats, or does not show them. Only Leases count.
    Unsupported,
    /// The server has no quorum, or did not answer. No time counts against a node.
    Unavailable,
}

// === impl HeartbeatPoll ===

impl HeartbeatPoll {
    /// Interprets the body of a response, or the error of the request.
    pub fn from_response(response: Result<&[u8], &ClientError>) -> Self {
        let body = match response {
            Ok(body) => body,
            Err(error) if matches!(error.code(), Some(403 | 404)) => return Self::Unsupported,
            Err(_) => return Self::Unavailable,
        };

        match serde_json::from_slice::<SilenceReport>(body) {
            Ok(report) if report.has_quorum => Self::Report(report),
            Ok(_) => Self::Unavailable,
            Err(_) => Self::Unsupported,
        }
    }
}
