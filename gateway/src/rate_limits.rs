//! Counters of the limits of routes, which all workers share.

use std::net::IpAddr;
use std::sync::Arc;

use gateway_core::limiter::Limiter;
use gateway_core::model::{Limit, Quota};
use parking_lot::Mutex;

use crate::clock;

/// Thread-safe wrapper of the [`Limiter`].
#[derive(Default)]
pub(crate) struct RateLimits {
    limiter: Arc<Mutex<Limiter>>,
}

/// Counts a request as in flight while it exists.
pub(crate) struct InFlight {
    limiter: Arc<Mutex<Limiter>>,
    zone: String,
    client: IpAddr,
}

impl RateLimits {
    /// Counts a request, and returns whether it is within `limit`. For a limit on concurrent
    /// requests, also adds a guard to `in_flight`, which the caller must keep until the request
    /// ends.
    pub(crate) fn admit(
        &self,
        limit: &Limit,
        client: IpAddr,
        in_flight: &mut Vec<InFlight>,
    ) -> bool {
        let is_admitted = self.limiter.lock().admit(limit, client, clock::now());
        if is_admitted && matches!(limit.quota, Quota::InFlight(_)) {
            in_flight.push(InFlight {
                limiter: self.limiter.clone(),
                zone: limit.zone.clone(),
                client,
            });
        }
        is_admitted
    }

    /// Removes the counters that have no effect any more.
    pub(crate) fn sweep(&self) {
        self.limiter.lock().sweep(clock::now());
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.limiter.lock().release(&self.zone, self.client);
    }
}
