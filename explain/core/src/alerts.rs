//! Decides which alerts are sent: one message for each root cause that lasts, and one when it ends.
//!
//! A round calls [`Alerter::observe`] with the problems of the cluster, stores [`Alerter::state`], sends
//! [`Alerter::deliveries`], reports each result, and stores the state again. So a new leader loses no message, and
//! repeats only one whose delivery was not stored yet. Durations are sums of the elapsed times that the caller passes.

pub mod message;
pub mod state;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use explain_types::alerts::config::{Config, Format, Receiver};
use explain_types::alerts::{Record, TestResult};
use explain_types::review::{Answer, Question};
use jiff::Timestamp;

use self::message::Request;
use self::state::{Alert, Phase, State};

/// Time between two rounds.
pub const INTERVAL: Duration = Duration::from_secs(30);

/// Time between two heartbeats, and between two repetitions for Alertmanager.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum time between two attempts to reach a receiver.
const MAX_BACKOFF: Duration = Duration::from_secs(300);
/// Maximum number of messages for one receiver in one round. Slack and ntfy limit their rate.
const MAX_MESSAGES: usize = 5;

/// State machine of the elected server.
pub struct Alerter {
    config: Config,
    state: State,
    /// By the name of the receiver. A new leader starts without, and so tries each receiver at once.
    timers: BTreeMap<String, Timers>,
    /// Why the problems are unknown in this round.
    error: Option<String>,
    omitted: usize,
    /// Number of silences that are in effect.
    silences: usize,
    /// What the last answer has left out. It does not stop the heartbeats, or a tenant could.
    unchecked: Option<String>,
}

#[derive(Default)]
struct Timers {
    retry_in: Duration,
    repeat_in: Duration,
    backoff: Duration,
    error: Option<String>,
}

/// Request to a receiver.
#[derive(Clone, Debug)]
pub struct Delivery {
    /// Name of the receiver.
    pub receiver: String,
    /// What to send.
    pub request: Request,
    /// Numbers of the alerts in it.
    alerts: Vec<u64>,
}

// === impl Alerter ===

impl Alerter {
    /// Continues with a stored state.
    pub fn new(config: Config, state: State) -> Self {
        Self {
            config,
            state,
            timers: BTreeMap::new(),
            error: None,
            omitted: 0,
            silences: 0,
            unchecked: None,
        }
    }

    /// Replaces the configuration. Receivers that have failed are tried again at once.
    pub fn configure(&mut self, config: Config) {
        self.config = config;
        self.timers.clear();
    }

    /// Returns the state to store.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Returns the question whose answer [`Alerter::observe`] needs.
    pub fn question(&self) -> Question {
        Question {
            without_logs: !self.config.includes_logs,
            ..Question::default()
        }
    }

    /// Starts a round, `elapsed` after the previous one, with the problems of the cluster or the reason why they are
    /// unknown.
    pub fn observe(&mut self, answer: Result<&Answer, &str>, elapsed: Duration, now: Timestamp) {
        for timers in self.timers.values_mut() {
            timers.retry_in = timers.retry_in.saturating_sub(elapsed);
            timers.repeat_in = timers.repeat_in.saturating_sub(elapsed);
        }
        self.silences = self
            .config
            .silences
            .iter()
            .filter(|silence| now < silence.until)
            .count();
        self.error = answer
            .err()
            .map(|error| format!("cannot list the problems: {error}"));
        if let Ok(answer) = answer {
            self.unchecked = explain_types::render::unchecked_line(&answer.unchecked_namespaces);
            // Nothing is known about a long pause, such as a suspended host.
            self.omitted = self
                .state
                .observe(&self.config, answer, elapsed.min(INTERVAL * 2), now);
        }
        self.state.remove_delivered(&self.config);
    }

    /// Returns the messages that are due, with one list per receiver. A list is sent in order, until the first failure.
    pub fn deliveries(&self, now: Timestamp) -> Vec<Vec<Delivery>> {
        let is_waiting = |name: &String| {
            self.timers
                .get(name)
                .is_some_and(|timer| !timer.retry_in.is_zero())
        };
        let ready = self
            .config
            .message_receivers()
            .filter(|receiver| !is_waiting(&receiver.name));
        ready
            .map(|receiver| self.due(receiver, now))
            .filter(|due| !due.is_empty())
            .collect()
    }

    /// Returns the heartbeats that are due: none unless a problem would be found and reported.
    pub fn heartbeats(&self) -> Vec<Vec<Delivery>> {
        let is_failing = self
            .config
            .message_receivers()
            .any(|receiver| self.error_of(receiver).is_some());
        // Without a receiver for messages, the end of the heartbeats is the only way to tell somebody.
        let is_untold = self.config.message_receivers().next().is_none() && self.firing() > 0;
        if is_failing || is_untold || self.error.is_some() || !self.config.errors.is_empty() {
            return Vec::new();
        }
        let all = self
            .config
            .receivers
            .iter()
            .filter(|receiver| receiver.format == Format::Heartbeat);
        let due = all.filter(|receiver| self.is_repetition_due(receiver));
        due.map(|receiver| vec![Delivery::new(receiver, message::heartbeat(receiver), &[])])
            .collect()
    }

    /// Handles the result of a message or heartbeat.
    pub fn handle_result(&mut self, delivery: &Delivery, error: Option<String>) {
        let timers = self.timers.entry(delivery.receiver.clone()).or_default();
        if error.is_some() {
            let backoff = (timers.backoff * 2).clamp(INTERVAL, MAX_BACKOFF);
            *timers = Timers {
                retry_in: backoff,
                repeat_in: Duration::ZERO,
                backoff,
                error,
            };
            return;
        }
        *timers = Timers {
            repeat_in: REPEAT_INTERVAL,
            ..Timers::default()
        };
        for alert in self
            .state
            .alerts
            .iter_mut()
            .filter(|alert| delivery.alerts.contains(&alert.number))
        {
            alert.delivered.insert(delivery.receiver.clone());
        }
        self.state.remove_delivered(&self.config);
    }

    /// Returns a test message for each receiver, unless the test `id` was made already.
    pub fn tests(&self, id: &str, now: Timestamp) -> Option<Vec<Vec<Delivery>>> {
        let test =
            |to: &Receiver| vec![Delivery::new(to, message::test(&self.config, to, now), &[])];
        (!id.is_empty() && id != self.state.test.id)
            .then(|| self.config.receivers.iter().map(test).collect())
    }

    /// Handles the result of a test.
    pub fn handle_test(&mut self, result: TestResult) {
        self.state.test = result;
    }

    /// Returns the health of alerting.
    pub fn record(&self) -> Record {
        let receivers = &self.config.receivers;
        let failures = receivers.iter().filter_map(|receiver| {
            Some(format!(
                "cannot send to {}, will retry: {}",
                receiver.name,
                self.error_of(receiver)?
            ))
        });
        Record {
            receivers: receivers
                .iter()
                .map(|receiver| receiver.name.clone())
                .collect(),
            firing: self.firing(),
            silences: self.silences,
            omitted: self.omitted,
            errors: self
                .config
                .errors
                .iter()
                .chain(&self.error)
                .chain(&self.unchecked)
                .cloned()
                .chain(failures)
                .collect(),
            test: self.state.test.clone(),
        }
    }

    /// Whether no alert is pending, fires, or has a message to deliver.
    pub fn is_idle(&self) -> bool {
        self.state.alerts.is_empty()
    }

    fn firing(&self) -> usize {
        self.state
            .alerts
            .iter()
            .filter(|alert| alert.phase == Phase::Firing)
            .count()
    }

    fn error_of(&self, receiver: &Receiver) -> Option<&str> {
        self.timers.get(&receiver.name)?.error.as_deref()
    }

    fn is_repetition_due(&self, receiver: &Receiver) -> bool {
        self.timers
            .get(&receiver.name)
            .is_none_or(|timers| timers.repeat_in.is_zero())
    }

    fn due(&self, receiver: &Receiver, now: Timestamp) -> Vec<Delivery> {
        let is_new = |alert: &Alert| !alert.delivered.contains(&receiver.name);
        let fired = self
            .state
            .alerts
            .iter()
            .filter(|alert| alert.phase != Phase::Pending);
        if receiver.format != Format::Alertmanager {
            let one = |alert: &Alert| {
                Delivery::new(
                    receiver,
                    message::alerts(&self.config, receiver, &[alert], now),
                    &[alert],
                )
            };
            return fired
                .filter(|alert| is_new(alert))
                .take(MAX_MESSAGES)
                .map(one)
                .collect();
        }
        // Alertmanager stores no alerts, and expects its clients to repeat them.
        let all: Vec<&Alert> = fired
            .filter(|alert| alert.phase == Phase::Firing || is_new(alert))
            .collect();
        let is_due = self.is_repetition_due(receiver) || all.iter().any(|alert| is_new(alert));
        if all.is_empty() || !is_due {
            return Vec::new();
        }
        vec![Delivery::new(
            receiver,
            message::alerts(&self.config, receiver, &all, now),
            &all,
        )]
    }
}

// === impl Delivery ===

impl Delivery {
    fn new(receiver: &Receiver, request: Request, alerts: &[&Alert]) -> Self {
        let alerts = alerts.iter().map(|alert| alert.number).collect();
        Self {
            receiver: receiver.name.clone(),
            request,
            alerts,
        }
    }
}
