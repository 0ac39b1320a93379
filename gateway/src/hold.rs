//! Limits and orders the requests that wait while the last pod of a service is replaced.
//!
//! Between the stop of the old pod and the start of the new pod, the service has no endpoint.
//! Instead of failing its requests, the gateway *holds* them: they wait in memory for the new pod.
//!
//! 1. A configuration says that the service awaits a pod, so [`Hold::update`] creates a [`Hold`].
//! 2. Each new request joins the hold with [`Hold::admit`], and then waits for an endpoint in
//!    [`crate::gates`].
//! 3. When the endpoint appears, all held requests wake up together. They pass
//!    [`yield_to_older_requests`], and then queue for connections to the endpoint.

use std::sync::Arc;

use gateway_core::model::Service;
use gateway_core::replacement::Replacement;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::clock;

/// Maximum number of held requests per service.
const MAX_HELD: usize = 5000;
/// Converts the time until a request's deadline into its delay before it queues for the pod. For
/// example, a request with 30 seconds left queues after 30 ms.
const QUEUE_DELAY_DIVISOR: u32 = 1000;

/// State of one service whose last pod is being replaced.
///
/// Each admitted request owns a reference to the hold, as do a few snapshots. The reference count
/// therefore approximates the number of held requests.
pub(crate) struct Hold {
    replacement: Mutex<Replacement>,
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
}

/// Lets the requests with an earlier deadline queue first. Otherwise, during several quick
/// releases, an old request could miss each of the short-lived pods.
pub(crate) async fn yield_to_older_requests(deadline: Instant) {
    let time_left = deadline.saturating_duration_since(Instant::now());
    sleep(time_left / QUEUE_DELAY_DIVISOR).await;
}
