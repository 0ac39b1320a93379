//! Schedules the runs of a startup, liveness or readiness probe, and applies its thresholds.

use std::time::Duration;

use client_core::clock::ClockStep;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Probe};

use crate::{pod, saturating_time};

/// First interval between the additional runs of a probe that has not succeeded yet. It grows by a
/// quarter each time.
const FIRST_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Number of runs after which a container counts as started if it listens on some port, but not on
/// an awaited port.
const OTHER_PORT_RUNS: u32 = 10;

const DEFAULT_PERIOD_SECONDS: u32 = 10;
const DEFAULT_TIMEOUT_SECONDS: u32 = 1;
const DEFAULT_SUCCESS_THRESHOLD: u32 = 1;
const DEFAULT_FAILURE_THRESHOLD: u32 = 3;

/// Type of a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
pub enum ProbeType {
    /// Whether the container has started. The other probes wait for it.
    Startup,
    /// Whether the container is alive. If not, it is restarted.
    Liveness,
    /// Whether the container can serve requests.
    Readiness,
}

/// Result of one probe run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProbeResult {
    /// The probe succeeded.
    Success,
    /// The probe succeeded, but may not have tested what it should.
    Warning(String),
    /// The probe failed for this reason.
    Failure(String),
    /// The probe could not be executed. The result is ignored.
    Unknown(String),
}

/// Probe of one container instance.
///
/// States: waiting (`next_at` in the future), due, in flight, waiting again. `result` changes when
/// as many consecutive runs as the threshold requires had the same outcome.
///
/// Until its first success, a readiness probe also runs between its periods, as Kubernetes allows,
/// so that a container is ready soon after its program is. So does a startup probe with the highest
/// `failureThreshold`, which only waits. Failures of these additional runs do not count, so a probe
/// fails no earlier than in Kubernetes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeWorker {
    kind: ProbeType,
    /// Whether the probe succeeds, instead of failing, when it reaches its failure threshold.
    only_waits: bool,
    delay: Duration,
    period: Duration,
    timeout: Duration,
    success_threshold: u32,
    failure_threshold: u32,
    next_at: Timestamp,
    /// Start of the run in flight.
    began_at: Option<Timestamp>,
    /// Whether that run is an additional one.
    is_retry: bool,
    /// Time of the next additional run.
    retry_at: Option<Timestamp>,
    /// Interval before the next additional run. `None` if there are no more.
    retry_interval: Option<Duration>,
    /// Whether the last counted run succeeded.
    last_outcome: Option<bool>,
    /// Number of consecutive runs with `last_outcome`.
    consecutive: u32,
    /// Whether the probe passes. `None` before a threshold was reached.
    result: Option<bool>,
}

/// Returns the value of a probe's field, or `default` if it is missing or not positive.
fn positive_or(value: Option<i32>, default: u32) -> u32 {
    match value {
        Some(value) if value > 0 => value.unsigned_abs(),
        _ => default,
    }
}

// === impl ProbeResult ===

impl ProbeResult {
    /// Returns the result of a run during which the node agent itself was stalled for the time
    /// `stalled`. A failure does not count if that has taken half of the `timeout` or more.
    #[must_use]
    pub fn unless_stalled(self, stalled: Duration, timeout: Duration) -> Self {
        match self {
            Self::Failure(detail) if stalled >= timeout / 2 => Self::Unknown(format!(
                "the node agent was stalled, so this failure is ignored: {detail}"
            )),
            result => result,
        }
    }
}

// === impl ProbeWorker ===

impl ProbeWorker {
    /// Creates a probe for a container that was started at `started`.
    pub fn new(kind: ProbeType, probe: &Probe, started: Timestamp) -> Self {
        let period_seconds = positive_or(probe.period_seconds, DEFAULT_PERIOD_SECONDS);
        let timeout_seconds = positive_or(probe.timeout_seconds, DEFAULT_TIMEOUT_SECONDS);
        let delay = pod::seconds(i64::from(probe.initial_delay_seconds.unwrap_or(0)));
        let success_threshold = positive_or(probe.success_threshold, DEFAULT_SUCCESS_THRESHOLD);
        let has_retries = match kind {
            // Several successes are meant to be a period apart.
            ProbeType::Readiness => success_threshold == 1,
            ProbeType::Startup => probe.failure_threshold == Some(i32::MAX),
            ProbeType::Liveness => false,
        };

        Self {
            kind,
            only_waits: false,
            delay,
            period: Duration::from_secs(period_seconds.into()),
            timeout: Duration::from_secs(timeout_seconds.into()),
            success_threshold,
            failure_threshold: positive_or(probe.failure_threshold, DEFAULT_FAILURE_THRESHOLD),
            next_at: saturating_time::saturating_add(started, delay),
            began_at: None,
            is_retry: false,
            retry_at: None,
            retry_interval: has_retries.then_some(FIRST_RETRY_INTERVAL),
            last_outcome: None,
            consecutive: 0,
            result: None,
        }
    }

    /// Creates the startup probe for [`AwaitedPorts`](api_typed::awaited_ports::AwaitedPorts),
    /// which succeeds after `seconds` at the latest. For this probe, [`ProbeResult::Warning`] means
    /// that the container listens only on other ports.
    pub fn awaiting_ports(seconds: i32, started: Timestamp) -> Self {
        let probe = Probe {
            period_seconds: Some(1),
            failure_threshold: Some(seconds),
            ..Probe::default()
        };
        Self {
            only_waits: true,
            ..Self::new(ProbeType::Startup, &probe, started)
        }
    }

    /// Returns whether the probe comes from [`Self::awaiting_ports`]. Its failures cause no event.
    pub fn only_waits(&self) -> bool {
        self.only_waits
    }

    /// Returns the type of the probe.
    pub fn kind(&self) -> ProbeType {
        self.kind
    }

    /// Returns the timeout of one run.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns the time of the next run, or `None` during a run.
    pub fn next_at(&self) -> Option<Timestamp> {
        if self.began_at.is_some() {
            return None;
        }
        saturating_time::earliest(self.retry_at, Some(self.next_at))
    }

    /// Whether the run in flight is an additional one, whose failure is not worth an event.
    pub fn is_retry(&self) -> bool {
        self.is_retry
    }

    /// Keeps the time until the next run after a step of the clock.
    pub fn shift(&mut self, step: ClockStep) {
        step.shift(&mut self.next_at);
        if let Some(retry_at) = &mut self.retry_at {
            step.shift(retry_at);
        }
        if let Some(began_at) = &mut self.began_at {
            step.shift(began_at);
        }
    }

    /// Starts a run if one is due. Returns whether it did.
    pub fn begin(&mut self, now: Timestamp) -> bool {
        if self.began_at.is_some() {
            return false;
        }

        // If the clock was set back, wait no longer than one period or the initial delay.
        self.next_at = self.next_at.min(saturating_time::saturating_add(
            now,
            self.period.max(self.delay),
        ));
        if self.next_at().is_some_and(|at| at > now) {
            return false;
        }

        self.began_at = Some(now);
        self.retry_at = None;
        self.is_retry = self.next_at > now;
        if !self.is_retry {
            self.next_at = saturating_time::saturating_add(now, self.period);
        }
        true
    }

    /// Records the outcome of a run. Returns `Some(true)` if the probe now passes, `Some(false)` if
    /// it now fails, and `None` if its result is unchanged.
    pub fn report(&mut self, outcome: &ProbeResult, now: Timestamp) -> Option<bool> {
        let began_at = self.began_at.take()?;
        self.next_at = self.next_at.max(now);
        let success = match outcome {
            // A program can open a port for metrics or a debugger first.
            ProbeResult::Warning(_) if self.only_waits => self.consecutive >= OTHER_PORT_RUNS,
            ProbeResult::Success | ProbeResult::Warning(_) => true,
            ProbeResult::Failure(_) | ProbeResult::Unknown(_) => false,
        };

        // Additional runs end with the first success, or when their interval reaches the period.
        if success
            || self
                .retry_interval
                .is_some_and(|interval| interval >= self.period)
        {
            self.retry_interval = None;
        }
        if let Some(interval) = self.retry_interval {
            // An expensive probe runs at most half of the time.
            let duration = Duration::try_from(now.duration_since(began_at)).unwrap_or_default();
            self.retry_at = Some(saturating_time::saturating_add(now, interval.max(duration)));
            self.retry_interval = Some(interval.max(duration) * 5 / 4);
        }

        if matches!(outcome, ProbeResult::Unknown(_)) || (self.is_retry && !success) {
            return None;
        }
        if self.last_outcome == Some(success) {
            self.consecutive = self.consecutive.saturating_add(1);
        } else {
            self.last_outcome = Some(success);
            self.consecutive = 1;
        }

        let threshold = if success {
            self.success_threshold
        } else {
            self.failure_threshold
        };
        if self.consecutive < threshold || self.result == Some(success) {
            return None;
        }
        self.result = Some(success || self.only_waits);
        self.result
    }

    /// Restores the state of a container that a previous agent process probed: it has started, and
    /// was ready or not.
    pub fn restore(&mut self, ready: bool, now: Timestamp) {
        match self.kind {
            ProbeType::Startup => self.result = Some(true),
            ProbeType::Readiness => self.result = Some(ready),
            ProbeType::Liveness => {}
        }
        self.last_outcome = self.result;
        self.retry_interval = None;
        self.next_at = self.next_at.max(now);
    }

    /// Returns whether the probe passes, or `None` before a threshold was reached.
    pub fn result(&self) -> Option<bool> {
        self.result
    }
}

// === impl ProbeType ===

impl ProbeType {
    /// Returns the container's probe of this type.
    pub fn spec_in(self, container: &Container) -> Option<&Probe> {
        match self {
            Self::Startup => container.startup_probe.as_ref(),
            Self::Liveness => container.liveness_probe.as_ref(),
            Self::Readiness => container.readiness_probe.as_ref(),
        }
    }

    /// Returns the name used in events.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).expect("in range")
    }

    fn probe_worker(kind: ProbeType, probe: Probe) -> ProbeWorker {
        ProbeWorker::new(kind, &probe, at(0))
    }

    /// Runs the probe whenever it is due. `+` is a success, `-` a failure, `?` unknown. `expected`
    /// has times and new results.
    fn check(probe: Probe, results: &str, expected: &str) {
        let mut probe_worker = probe_worker(ProbeType::Liveness, probe);
        let mut changes = String::new();
        for result in results.chars() {
            let now = probe_worker.next_at().expect("not in flight");
            assert!(probe_worker.begin(now));
            assert!(!probe_worker.begin(now), "one run at a time");
            let outcome = match result {
                '+' => ProbeResult::Success,
                '-' => ProbeResult::Failure(String::new()),
                _ => ProbeResult::Unknown(String::new()),
            };
            if let Some(result) = probe_worker.report(&outcome, now) {
                changes.push_str(&format!(
                    "{}{} ",
                    now.as_second(),
                    if result { '+' } else { '-' }
                ));
            }
        }
        assert_eq!(changes.trim(), expected);
    }

    #[test]
    fn result_changes_at_thresholds() {
        let probe = Probe {
            initial_delay_seconds: Some(5),
            period_seconds: Some(2),
            success_threshold: Some(2),
            failure_threshold: Some(3),
            ..Probe::default()
        };
        check(probe.clone(), "++--+---+-++", "7+ 19- 27+");
        check(probe, "+?+", "9+");
        check(Probe::default(), "---+", "20- 30+");
    }

    /// Returns the milliseconds until a probe has a result, that result, and its number of runs.
    fn first_result(kind: ProbeType, probe: &Probe, up_after_ms: i64) -> (i64, bool, u32) {
        let mut worker = ProbeWorker::new(kind, probe, at(0));
        for runs in 1.. {
            let now = worker.next_at().expect("not in flight");
            assert!(worker.begin(now));
            let is_up = now.as_millisecond() >= up_after_ms;
            let outcome = if is_up {
                ProbeResult::Success
            } else {
                ProbeResult::Failure(String::new())
            };
            if let Some(result) = worker.report(&outcome, now) {
                assert!(worker.retry_at.is_none() || !result);
                return (now.as_millisecond(), result, runs);
            }
        }
        unreachable!()
    }

    #[test]
    fn start_is_noticed_between_periods_but_failure_is_not() {
        let probe = Probe {
            period_seconds: Some(30),
            ..Probe::default()
        };
        assert_eq!(
            first_result(ProbeType::Readiness, &probe, 200),
            (225, true, 7)
        );
        let (after, result, runs) = first_result(ProbeType::Readiness, &probe, i64::MAX);
        assert!(
            (after, result) == (60_000, false) && runs < 35,
            "{after} {runs}"
        );
        for kind in [ProbeType::Startup, ProbeType::Liveness] {
            assert_eq!(first_result(kind, &probe, 200), (30_000, true, 2));
        }
        let waiting = Probe {
            failure_threshold: Some(i32::MAX),
            ..probe.clone()
        };
        assert_eq!(
            first_result(ProbeType::Startup, &waiting, 200),
            (225, true, 7)
        );
        let delayed = Probe {
            initial_delay_seconds: Some(5),
            ..probe.clone()
        };
        assert_eq!(
            first_result(ProbeType::Readiness, &delayed, 200),
            (5000, true, 1)
        );
        let twice = Probe {
            success_threshold: Some(2),
            ..probe
        };
        assert_eq!(
            first_result(ProbeType::Readiness, &twice, 200),
            (60_000, true, 3)
        );
    }

    #[test]
    fn wait_for_ports_always_ends_with_a_start() {
        let end = |outcome: ProbeResult| {
            let mut worker = ProbeWorker::awaiting_ports(60, at(0));
            (0..100).find_map(|second| {
                assert!(worker.begin(at(second)));
                Some((second, worker.report(&outcome, at(second))?))
            })
        };
        assert_eq!(end(ProbeResult::Success), Some((0, true)));
        assert_eq!(end(ProbeResult::Warning(String::new())), Some((10, true)));
        assert_eq!(end(ProbeResult::Failure(String::new())), Some((59, true)));
    }

    #[test]
    fn clock_set_back_delays_a_probe_by_at_most_its_initial_delay() {
        let probe = Probe {
            initial_delay_seconds: Some(30),
            ..Probe::default()
        };
        let mut probe_worker = ProbeWorker::new(ProbeType::Liveness, &probe, at(5000));
        assert!(
            !probe_worker.begin(at(1000)),
            "its container may have just started"
        );
        assert_eq!(probe_worker.next_at(), Some(at(1030)));
        assert!(probe_worker.begin(at(1030)));
    }

    #[test]
    fn failure_during_a_stall_of_the_agent_is_ignored() {
        let timeout = Duration::from_secs(1);
        let failure = ProbeResult::Failure("timed out".into());
        assert_eq!(
            failure.clone().unless_stalled(timeout / 10, timeout),
            failure
        );
        assert!(matches!(
            failure.unless_stalled(timeout, timeout),
            ProbeResult::Unknown(_)
        ));
        assert_eq!(
            ProbeResult::Success.unless_stalled(timeout, timeout),
            ProbeResult::Success
        );
    }
}
