//! Detects that the agent's main loop or the container runtime is stuck, as the health check of the
//! kubelet's PLEG.

use std::time::{Duration, Instant};

use tokio::sync::watch;

/// Maximum time without a successful relist of the runtime, as in the kubelet. A runtime that hangs
/// reports nothing, so only a time can show that. The time is long, because the pods are then
/// replaced. A relist needs no disk: `disk_check` finds a hung disk, and much earlier.
pub(crate) const RELIST_THRESHOLD: Duration = Duration::from_secs(180);

/// Time of the last successful relist. While it is too old, the node sends no heartbeat, Lease
/// renewal or status.
#[derive(Clone, Debug)]
pub(crate) struct Watchdog {
    relisted_at: watch::Sender<Instant>,
    threshold: Duration,
}

// === impl Watchdog ===

impl Watchdog {
    pub(crate) fn new(threshold: Duration) -> Self {
        Self {
            relisted_at: watch::Sender::new(Instant::now()),
            threshold,
        }
    }

    /// Records that the main loop has listed the containers.
    pub(crate) fn relisted(&self) {
        self.relisted_at.send_replace(Instant::now());
    }

    /// Whether the last relist is recent enough.
    pub(crate) fn is_healthy(&self) -> bool {
        self.relisted_at.borrow().elapsed() < self.threshold
    }

    /// Returns as soon as the agent is healthy.
    pub(crate) async fn healthy(&self) {
        // Cannot fail, because `self` has the sender.
        let _ = self
            .relisted_at
            .subscribe()
            .wait_for(|at| at.elapsed() < self.threshold)
            .await;
    }
}
