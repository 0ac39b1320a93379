//! Counts the errors of a route by client, for automatic rollbacks and `orlop why`
//! (docs/adr/057-automatic-rollback.md).

use std::net::IpAddr;
use std::time::{Duration, Instant};

use gateway_core::error_counts::failed_requests::{FailedRequests, FailureLog};
use gateway_core::error_counts::failures::Series;
use gateway_core::error_counts::outcome::Outcome;
use gateway_core::error_counts::{ErrorLog, Query, RouteCounts, Sample, Tracker};
use parking_lot::Mutex;

use crate::throttle::Throttle;

/// Minimum time between the starts of two rounds of probes of a route.
const ROUND_INTERVAL: Duration = Duration::from_secs(5);

/// Error statistics of all routes with the same name, which the workers share.
pub(crate) struct ErrorCounts {
    created: Instant,
    /// Successes and errors over time, with which a release is compared to its predecessor.
    log: Mutex<ErrorLog>,
    /// Failures that are still going on.
    tracker: Mutex<Tracker>,
    /// Error responses by status and path.
    failure_log: Mutex<FailureLog>,
    /// Limits how often queries can start a round of probes.
    probe_throttle: Throttle,
}

impl Default for ErrorCounts {
    fn default() -> Self {
        Self {
            created: Instant::now(),
            log: Mutex::default(),
            tracker: Mutex::default(),
            failure_log: Mutex::default(),
            probe_throttle: Throttle::default(),
        }
    }
}

impl ErrorCounts {
    /// Returns the time in seconds on the monotonic clock that the statistics use.
    fn now(&self) -> u64 {
        self.created.elapsed().as_secs()
    }

    /// Counts the request of a client. Allocates only for the first requests of a bucket.
    pub(crate) fn record(&self, client: IpAddr, outcome: Outcome, is_probed_path: bool) {
        let now = self.now();
        let client = client.into();
        self.log
            .lock()
            .record(now, client, outcome == Outcome::Error, is_probed_path);
    }

    /// Passes a request to the tracker of ongoing failures.
    pub(crate) fn track(&self, sample: &Sample<'_>) {
        let now = self.now();
        self.tracker.lock().record(now, sample);
    }

    /// Counts an error response by its status and path. Ignores other responses without taking a
    /// lock.
    pub(crate) fn record_status(&self, status: u16, path: &str) {
        if (400..600).contains(&status) {
            let mut failure_log = self.failure_log.lock();
            failure_log.record(self.now(), status, path);
        }
    }

    /// Returns the errors of the last `seconds` by status and path.
    pub(crate) fn failed_requests(&self, seconds: u64) -> Vec<FailedRequests> {
        self.failure_log.lock().query(self.now(), seconds)
    }

    /// Returns the ongoing failures, labelled with the name `route`.
    pub(crate) fn series(&self, route: &str) -> Vec<Series> {
        self.tracker.lock().report(self.now(), route)
    }

    /// Frees the memory of old counts.
    pub(crate) fn sweep(&self) {
        let now = self.now();
        self.log.lock().compact(now);
        self.tracker.lock().compact(now);
        self.failure_log.lock().compact(now);
    }

    /// Counts a probe, which is a request that the gateway itself sent to the route. An
    /// inconclusive probe (`None`) counts as a success.
    pub(crate) fn record_probe(&self, outcome: Option<Outcome>) {
        let now = self.now();
        self.log
            .lock()
            .record_probe(now, outcome == Some(Outcome::Error));
    }

    pub(crate) fn query(&self, query: &Query) -> RouteCounts {
        self.log.lock().query(self.now(), query)
    }

    /// Returns whether a round of probes may start now. If so, the caller is expected to start it.
    pub(crate) fn try_begin_probe_round(&self) -> bool {
        self.probe_throttle.allows(ROUND_INTERVAL)
    }
}
