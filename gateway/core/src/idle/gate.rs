//! The gateway's side of scale to zero, for one Service.
//!
//! Each request for the Service passes its *gate*. The gate counts the open requests, decides
//! whether new requests must wait, and derives the report for the controller. The [parent
//! module](super) describes the phases and rounds.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use super::{MAX_HOLD, Phase, Report, State, Usage};

/// Time after which requests no longer wait for the controller, but use the endpoints that there
/// are. Without it, an outage of the servers would block a Service whose pods run.
///
/// The timeout only opens another path. If the controller stops the pods after all, their nodes
/// wait until this gateway has removed the endpoints and finished its requests, as for any pod.
const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum idle time. Users can write the state, and 0 would make a Service with an open request
/// idle.
const MIN_IDLE_TIME: Duration = Duration::from_secs(1);
/// Maximum idle time, which keeps sums of times from overflowing.
const MAX_IDLE_TIME: Duration = Duration::from_secs(u32::MAX as u64);
const MIN_CONNECT_DELAY: Duration = Duration::from_millis(5);
const MAX_CONNECT_DELAY: Duration = Duration::from_millis(250);

/// State of one Service in one gateway process. Times are durations since a fixed point of a
/// monotonic clock.
#[derive(Debug)]
pub struct Gate {
    state: State,
    endpoints: BTreeSet<SocketAddr>,
    /// Number of requests and connections that are held or open.
    open_requests: u64,
    /// Start of the idle time.
    last_use: Duration,
    /// Time since which the Service is needed, outside of [`Phase::Running`]. It lasts for the
    /// round, so that the controller learns of a request however short it is.
    needed_since: Option<Duration>,
}

impl Gate {
    /// Creates a gate. The Service counts as just used, because an earlier process may have had
    /// requests.
    pub fn new(state: State, endpoints: BTreeSet<SocketAddr>, now: Duration) -> Gate {
        // A Service that was just used cannot be confirmed as idle.
        let needed_since = if state.phase == Phase::Confirming {
            Some(now)
        } else {
            None
        };
        Gate {
            state,
            endpoints,
            open_requests: 0,
            last_use: now,
            needed_since,
        }
    }

    /// Applies a configuration. The idle time starts again with each new pod.
    pub fn configure(&mut self, state: State, endpoints: BTreeSet<SocketAddr>, now: Duration) {
        let is_next_round = state.round != self.state.round;
        if is_next_round {
            self.needed_since = None;
        }

        let has_new_pod = !endpoints.is_subset(&self.endpoints);
        if has_new_pod || (is_next_round && state.phase == Phase::Running) {
            self.last_use = now;
        }
        self.state = state;
        self.endpoints = endpoints;

        // A request may have arrived after this gateway reported the Service as idle.
        let is_needed = match state.phase {
            Phase::Running => false,
            Phase::Confirming => now < self.idle_at(now),
            Phase::Zero => self.open_requests > 0,
        };
        if is_needed {
            self.needed_since.get_or_insert(now);
        }
    }

    /// Counts a request or connection. Returns whether that has changed the report.
    pub fn begin(&mut self, now: Duration) -> bool {
        let before = self.report(now);
        self.open_requests += 1;
        if self.state.phase != Phase::Running {
            self.needed_since.get_or_insert(now);
        }
        self.report(now) != before
    }

    /// Records the end of a request or connection.
    pub fn end(&mut self, now: Duration) {
        self.open_requests = self.open_requests.saturating_sub(1);
        self.last_use = now;
    }

    /// Returns whether a request or connection is held or open.
    pub fn is_in_use(&self) -> bool {
        self.open_requests > 0
    }

    /// Returns the time until which requests must be held even if there are endpoints. `None` if
    /// they can pass.
    pub fn holds_until(&self, now: Duration) -> Option<Duration> {
        if self.state.phase == Phase::Running {
            return None;
        }
        let until = self.needed_since.unwrap_or(now) + CONTROLLER_TIMEOUT;
        if now < until { Some(until) } else { None }
    }

    /// Returns the report for the controller, or `None` if the current phase should simply
    /// continue.
    pub fn report(&self, now: Duration) -> Option<Report> {
        if self.needed_since.is_some() {
            return Some(Report {
                round: self.state.round,
                usage: Usage::Needed,
            });
        }

        let usage = match self.state.phase {
            Phase::Running if !self.endpoints.is_empty() && now >= self.idle_at(now) => Usage::Idle,
            Phase::Confirming => Usage::Holding,
            Phase::Running | Phase::Zero => return None,
        };
        Some(Report {
            round: self.state.round,
            usage,
        })
    }

    /// Returns the earliest time at which the report can change without [`Gate::begin`] or
    /// [`Gate::configure`].
    pub fn poll_timeout(&self, now: Duration) -> Option<Duration> {
        let idle_at = self.idle_at(now);
        if self.state.phase == Phase::Running && idle_at > now {
            Some(idle_at)
        } else {
            None
        }
    }

    /// Returns the earliest time at which the Service is idle.
    fn idle_at(&self, now: Duration) -> Duration {
        let start = if self.is_in_use() { now } else { self.last_use };
        let idle_time = Duration::from_millis(self.state.idle_millis);
        start + idle_time.clamp(MIN_IDLE_TIME, MAX_IDLE_TIME)
    }
}

/// Returns the delay before the next attempt to connect, or `None` if the request has waited too
/// long.
///
/// Retries are needed because a pod without a readiness probe becomes an endpoint before its
/// program listens. The delay is 5% of the time `waited` so far, within fixed bounds.
pub fn connect_delay(waited: Duration) -> Option<Duration> {
    if waited >= MAX_HOLD {
        return None;
    }
    Some((waited / 20).clamp(MIN_CONNECT_DELAY, MAX_CONNECT_DELAY))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: u64) -> Duration {
        Duration::from_secs(second)
    }

    fn state(phase: Phase, round: u64) -> State {
        State {
            phase,
            round,
            idle_millis: 10_000,
            slice_revision: 0,
        }
    }

    fn pods(hosts: &[u8]) -> BTreeSet<SocketAddr> {
        hosts
            .iter()
            .map(|host| SocketAddr::from(([10, 1, 0, *host], 80)))
            .collect()
    }

    fn usage(gate: &Gate, second: u64) -> Option<Usage> {
        gate.report(at(second)).map(|report| report.usage)
    }

    /// Returns a gate that has confirmed round 2 in second 10.
    fn holding() -> Gate {
        let mut gate = Gate::new(state(Phase::Running, 1), pods(&[1]), at(0));
        gate.configure(state(Phase::Confirming, 2), pods(&[1]), at(10));
        assert_eq!(
            gate.report(at(10)),
            Some(Report {
                round: 2,
                usage: Usage::Holding
            })
        );
        gate
    }

    #[test]
    fn idle_time_starts_with_the_pod() {
        let mut gate = Gate::new(state(Phase::Running, 1), pods(&[]), at(0));
        assert_eq!(usage(&gate, 100), None);
        gate.configure(state(Phase::Running, 1), pods(&[1]), at(100));
        assert_eq!(gate.poll_timeout(at(100)), Some(at(110)));
        assert_eq!(
            [usage(&gate, 109), usage(&gate, 110)],
            [None, Some(Usage::Idle)]
        );
    }

    /// sablier #576.
    #[test]
    fn open_stream_is_activity() {
        let mut gate = Gate::new(state(Phase::Running, 1), pods(&[1]), at(0));
        assert!(gate.begin(at(20)) && !gate.begin(at(21)));
        gate.end(at(22));
        assert_eq!(usage(&gate, 1000), None);
        gate.end(at(1000));
        assert_eq!(
            [usage(&gate, 1009), usage(&gate, 1010)],
            [None, Some(Usage::Idle)]
        );
    }

    #[test]
    fn request_that_has_ended_or_an_unknown_past_prevents_the_confirmation() {
        let mut gate = Gate::new(state(Phase::Running, 1), pods(&[1]), at(0));
        gate.begin(at(11));
        gate.end(at(11));
        gate.configure(state(Phase::Confirming, 2), pods(&[1]), at(12));
        assert_eq!(usage(&gate, 100), Some(Usage::Needed));
        assert_eq!(
            usage(
                &Gate::new(state(Phase::Confirming, 2), pods(&[1]), at(0)),
                0
            ),
            Some(Usage::Needed)
        );
        assert_eq!(
            usage(&Gate::new(state(Phase::Zero, 2), pods(&[]), at(0)), 0),
            None
        );
    }

    #[test]
    fn request_after_the_confirmation_is_held_and_remembered_for_the_round() {
        let mut gate = holding();
        assert!(gate.begin(at(11)) && gate.holds_until(at(11)).is_some());
        gate.end(at(11));
        gate.configure(state(Phase::Zero, 2), pods(&[]), at(12));
        assert_eq!(usage(&gate, 12), Some(Usage::Needed));
        gate.configure(state(Phase::Running, 3), pods(&[]), at(13));
        assert_eq!((usage(&gate, 13), gate.holds_until(at(13))), (None, None));
    }

    #[test]
    fn requests_pass_if_the_controller_does_not_answer() {
        let mut gate = holding();
        gate.begin(at(100));
        assert_eq!(
            [gate.holds_until(at(104)), gate.holds_until(at(105))],
            [Some(at(105)), None]
        );
    }
}
