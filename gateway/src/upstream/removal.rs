//! Tells the agent when the pod of a removed endpoint can be stopped without losing a request.
//!
//! An endpoint is *removed* when a configuration no longer lists it. It is *busy* while a request
//! has a [`Claim`] on it. A request takes its claim before it connects, and keeps it until its
//! response has ended. A removed endpoint grants no claim, so once it is not busy, it never gets
//! another request, however slow this process is.
//!
//! The exception is the last endpoint of a service that expects no other pod. A request that was
//! routed before the removal may still try that endpoint, because it would fail otherwise.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

/// Maximum time for which a removed endpoint counts as busy.
///
/// Only a time can tell a slow response from a long poll or a client that does not read. Without
/// a limit, such a request would delay a replacement until the requests that are held for the next
/// pod fail. The request itself goes on, and the pod can finish it in its grace period.
const MAX_BUSY_TIME: Duration = Duration::from_secs(10);
/// Time after the removal for which paced requests keep their place in the queue of the endpoint.
///
/// They have already waited for this pod, and in a series of releases they could miss each pod.
/// Their claims keep the pod running. Afterwards they are held again, which leaves the requests
/// that were sent the rest of [`MAX_BUSY_TIME`].
const MAX_FLUSH_TIME: Duration = Duration::from_secs(5);

/// Where the requests of a removed endpoint can go instead.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Alternative {
    /// The service has or awaits another endpoint.
    OtherEndpoint,
    /// The service has left the configuration, so its requests are routed again.
    OtherService,
    Nowhere,
}

/// Claims on one endpoint, and the state of its removal.
#[derive(Default)]
pub(super) struct Removal {
    claims: AtomicUsize,
    refuses_claims: AtomicBool,
    removed_at: OnceLock<Instant>,
    /// Cancelled by a removal with [`Alternative::OtherEndpoint`].
    replaced: CancellationToken,
}

/// Keeps an endpoint busy until it is dropped.
pub(super) struct Claim(Arc<Removal>);

// === impl Removal ===

impl Removal {
    /// Returns a claim, or `None` if the request must go elsewhere.
    pub(super) fn claim(self: &Arc<Self>) -> Option<Claim> {
        // Count first. Then either this request sees the removal, or `is_busy` sees this request.
        self.claims.fetch_add(1, Ordering::SeqCst);
        let claim = Claim(self.clone());
        if self.refuses_claims.load(Ordering::SeqCst) {
            return None;
        }
        Some(claim)
    }

    /// Records that the endpoint is removed.
    pub(super) fn begin(&self, alternative: Alternative) {
        self.removed_at.get_or_init(Instant::now);
        if alternative != Alternative::Nowhere {
            self.refuses_claims.store(true, Ordering::SeqCst);
        }
        if alternative == Alternative::OtherEndpoint {
            self.replaced.cancel();
        }
    }

    /// Whether the endpoint is removed, and its pod should not be stopped yet.
    pub(super) fn is_busy(&self) -> bool {
        let Some(removed_at) = self.removed_at.get() else {
            return false;
        };
        self.claims.load(Ordering::SeqCst) > 0 && removed_at.elapsed() < MAX_BUSY_TIME
    }

    /// Waits until a request that has no connection yet should go to another endpoint.
    pub(super) async fn replaced(&self, is_paced: bool) {
        self.replaced.cancelled().await;
        if is_paced && let Some(&removed_at) = self.removed_at.get() {
            sleep_until(removed_at + MAX_FLUSH_TIME).await;
        }
    }
}

// === impl Claim ===

impl Drop for Claim {
    fn drop(&mut self) {
        self.0.claims.fetch_sub(1, Ordering::SeqCst);
    }
}
