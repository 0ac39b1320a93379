//! Holds back the revision of the proxy while connections to removed backends are being opened.
//!
//! The rules choose a backend for the first packet of a connection. The rest of the TCP handshake
//! can take longer than the confirmation that the backend was removed (ADR 095). A pod that closed
//! its listener by then would reset the connection. Later changes of the rules do not wait.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hostnet::nfnetlink::Socket;
use tokio::sync::{mpsc, watch};
use tracing::{debug, warn};

use crate::conntrack;

/// Maximum wait for handshakes, which covers one retransmission. This must be a time, because a
/// dead backend or a forged client never completes its handshake.
const MAX_WAIT: Duration = Duration::from_secs(2);
/// Time between two listings of the conntrack entries.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Change of the rules that the kernel has applied.
pub(crate) struct AppliedChange {
    /// Highest resource version of EndpointSlices that the rules have.
    pub(crate) revision: u64,
    /// Addresses that have left the rules.
    pub(crate) removed_backends: BTreeSet<IpAddr>,
}

/// Publishes the revision of each change when the handshakes with its removed backends have ended.
/// Returns when `changes` is closed.
pub(crate) async fn publish_revisions(
    socket: Socket,
    mut changes: mpsc::UnboundedReceiver<AppliedChange>,
    published: watch::Sender<u64>,
) {
    let socket = Arc::new(socket);
    while let Some(mut change) = changes.recv().await {
        // Waiting changes share one wait, so that the delays do not add up.
        while let Ok(next) = changes.try_recv() {
            change.revision = next.revision;
            change.removed_backends.extend(next.removed_backends);
        }

        if !change.removed_backends.is_empty() {
            wait_for_handshakes(&socket, &change.removed_backends).await;
        }
        let revision = change.revision;
        published.send_if_modified(|current| std::mem::replace(current, revision) != revision);
    }
}

async fn wait_for_handshakes(socket: &Arc<Socket>, backends: &BTreeSet<IpAddr>) {
    let started = Instant::now();
    while started.elapsed() < MAX_WAIT {
        let socket = Arc::clone(socket);
        let backends = backends.clone();
        let check = move || conntrack::has_handshakes(&socket, &backends);
        match tokio::task::spawn_blocking(check).await {
            Ok(Ok(true)) => tokio::time::sleep(POLL_INTERVAL).await,
            // The task fails only if the runtime is shutting down.
            Ok(Ok(false)) | Err(_) => return,
            Ok(Err(error)) => {
                warn!(
                    error = &error as &dyn std::error::Error,
                    "cannot list the connections to removed backends, not waiting for them"
                );
                return;
            }
        }
    }
    debug!(?backends, "handshakes with removed backends have not ended");
}
