//! Requests that wait while the last pod of a service is replaced: their number, and the pace at which they go on.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use gateway_core::model::Service;
use gateway_core::replacement::Replacement;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// Maximum number of held requests of a service.
const MAX_HELD: usize = 5000;
/// Number of held requests that are sent at a time. It fits into the smallest usual listen backlog, which is 5.
const CONCURRENT_TURNS: usize = 4;
/// Time after which a slow response no longer delays the next held request.
const MAX_TURN: Duration = Duration::from_millis(25);
/// A request asks for its turn after this fraction of the time that it may still wait, which is at most 30 ms.
const ORDER_DIVISOR: u32 = 1000;

/// Origin of the times of all gates, holds and rate limits.
pub(crate) static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// [`Replacement`] of one service. Its snapshots and its requests share it.
pub(crate) struct Hold {
    replacement: Mutex<Replacement>,
    turns: Arc<Semaphore>,
}

impl Hold {
    /// Applies a new configuration of the service. `None` if its requests do not wait.
    pub(crate) fn after(previous: Option<&Arc<Hold>>, service: &Service) -> Option<Arc<Hold>> {
        let known = previous.map(|hold| *hold.replacement.lock());
        let replacement = Replacement::after(known, service, ORIGIN.elapsed())?;
        let Some(hold) = previous else {
            let turns = Arc::new(Semaphore::new(CONCURRENT_TURNS));
            return Some(Arc::new(Hold {
                replacement: Mutex::new(replacement),
                turns,
            }));
        };

        *hold.replacement.lock() = replacement;
        Some(Arc::clone(hold))
    }

    /// Returns the time until which new requests wait.
    pub(crate) fn until(&self) -> Instant {
        *ORIGIN + self.replacement.lock().until
    }

    /// Returns the reference of another request, if that may wait.
    pub(crate) fn admit(self: &Arc<Self>) -> Option<Arc<Hold>> {
        (Instant::now() < self.until() && Arc::strong_count(self) <= MAX_HELD)
            .then(|| Arc::clone(self))
    }

    /// Waits until a held request may be sent, at the latest until `deadline`. Its turn ends when `attempt` changes or
    /// is closed. Sent all at once, the requests would overflow the listen backlog of the new pod.
    pub(crate) async fn wait_for_turn(
        &self,
        mut attempt: watch::Receiver<bool>,
        deadline: Instant,
    ) {
        // All wake up at once. The oldest go first, or one could miss the pods of several quick releases.
        sleep(deadline.saturating_duration_since(Instant::now()) / ORDER_DIVISOR).await;

        let Ok(turn) = timeout_at(deadline, Arc::clone(&self.turns).acquire_owned()).await else {
            return;
        };
        tokio::spawn(async move {
            // The turn ends whatever the result is.
            let _ = timeout(MAX_TURN, attempt.changed()).await;
            drop(turn);
        });
    }
}
