//! Limits and paces the requests that wait while the last pod of a service is replaced.
//!
//! Between the stop of the old pod and the start of the new pod, the service has no endpoint.
//! Instead of failing its requests, the gateway *holds* them: they wait in memory for the new pod.
//!
//! 1. A configuration says that the service awaits a pod, so [`Hold::update`] creates a [`Hold`].
//! 2. Each new request joins the hold with [`Hold::admit`], and then waits for an endpoint in
//!    [`crate::gates`].
//! 3. When the endpoint appears, all held requests wake up together. Sent at once, they would
//!    overflow the listen backlog of the new pod. So each request first takes one of a few *send
//!    slots* with [`Hold::wait_for_send_slot`].
//!
//! Pacing never fails a request: at its deadline, a request continues without a slot.

use std::sync::Arc;
use std::time::Duration;

use gateway_core::model::Service;
use gateway_core::replacement::Replacement;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::debug;

use crate::clock;

/// Maximum number of held requests per service.
const MAX_HELD: usize = 5000;
/// Number of held requests that are sent concurrently. The smallest common listen backlog is 5.
const SEND_SLOTS: usize = 4;
/// Maximum time for which a request occupies a slot, so that a slow response cannot block the
/// queue.
const MAX_SLOT_TIME: Duration = Duration::from_millis(25);
/// Converts the time until a request's deadline into its delay before it queues for a slot. For
/// example, a request with 30 seconds left queues after 30 ms.
const QUEUE_DELAY_DIVISOR: u32 = 1000;

/// State of one service whose last pod is being replaced.
///
/// Each admitted request owns a reference to the hold, as do a few snapshots. The reference count
/// therefore approximates the number of held requests.
pub(crate) struct Hold {
    replacement: Mutex<Replacement>,
    send_slots: Arc<Semaphore>,
}

impl Hold {
    /// Returns the hold for a new configuration of the service, or `None` if requests need not
    /// wait. An existing hold is reused, so that its limits still count the waiting requests.
    pub(crate) fn update(previous: Option<&Arc<Hold>>, service: &Service) -> Option<Arc<Hold>> {
        let previous_state = previous.map(|hold| *hold.replacement.lock());
        let replacement = Replacement::next_state(previous_state, service, clock::now())?;

        match previous {
            Some(hold) => {
                *hold.replacement.lock() = replacement;
                Some(Arc::clone(hold))
            }
            None => Some(Arc::new(Hold {
                replacement: Mutex::new(replacement),
                send_slots: Arc::new(Semaphore::new(SEND_SLOTS)),
            })),
        }
    }

    /// Returns the time from which the hold admits no more requests.
    pub(crate) fn expires_at(&self) -> Instant {
        clock::to_instant(self.replacement.lock().until)
    }

    /// Counts a request as held until the returned reference is dropped. Returns `None` if the hold
    /// has expired or is full.
    pub(crate) fn admit(self: &Arc<Self>) -> Option<Arc<Hold>> {
        if Instant::now() >= self.expires_at() || Arc::strong_count(self) > MAX_HELD {
            return None;
        }
        Some(Arc::clone(self))
    }

    /// Waits until a send slot is free, or until `deadline`. `route` is only used for logging.
    ///
    /// The slot is released when the request is retried (`attempt` changes), when the request ends
    /// (`attempt` is closed), or after [`MAX_SLOT_TIME`].
    pub(crate) async fn wait_for_send_slot(
        &self,
        mut attempt: watch::Receiver<bool>,
        deadline: Instant,
        route: &str,
    ) {
        // Let the requests with the least time left queue first. Otherwise, during several quick
        // releases, an old request could miss each of the short-lived pods.
        let time_left = deadline.saturating_duration_since(Instant::now());
        sleep(time_left / QUEUE_DELAY_DIVISOR).await;

        let acquire = Arc::clone(&self.send_slots).acquire_owned();
        let Ok(slot) = timeout_at(deadline, acquire).await else {
            debug!(
                route,
                "a held request reached its deadline; sending it without pacing"
            );
            return;
        };

        tokio::spawn(async move {
            // Neither the timeout nor a closed channel is a failure: both release the slot.
            let _ = timeout(MAX_SLOT_TIME, attempt.changed()).await;
            drop(slot);
        });
    }
}
