//! Polls the server for the heartbeats of nodes, and passes the results to the controllers.

use std::sync::Arc;
use std::time::Duration;

use api_typed::heartbeat::SILENCE_PATH;
use client::{Client, ClientError, clock};
use controller_core::framework::heartbeats::{HeartbeatPoll, POLL_INTERVAL};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use crate::workers::Workers;

/// Timeout of one poll. It is long enough for the client to continue with another server.
const POLL_TIMEOUT: Duration = Duration::from_secs(6);

/// Polls until `stop`. The informers must be synced.
pub(crate) async fn poll(workers: Arc<Workers>, client: Client, stop: CancellationToken) {
    let mut interval = tokio::time::interval(POLL_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let mut was_unavailable = false;
    let polling = async {
        loop {
            interval.tick().await;
            let response = request_report(&client).await;
            if !was_unavailable && let Err(error) = &response {
                tracing::info!(%error, "cannot read the heartbeats of nodes, will retry");
            }
            was_unavailable = response.is_err();

            let poll = HeartbeatPoll::from_response(response.as_deref());
            if response.is_ok() && matches!(poll, HeartbeatPoll::Unsupported) {
                tracing::debug!("cannot decode the heartbeats of nodes; using only their Leases");
            }
            workers.update_cache(|cache| cache.observe_heartbeats(&poll, clock::monotonic_now()));
        }
    };
    stop.run_until_cancelled(polling).await;
}

async fn request_report(client: &Client) -> Result<bytes::Bytes, ClientError> {
    let request = Client::new_request(http::Method::GET, SILENCE_PATH)?;
    match tokio::time::timeout(POLL_TIMEOUT, client.request_bytes(request)).await {
        Ok(response) => response,
        Err(elapsed) => Err(ClientError::transport(elapsed)),
    }
}
