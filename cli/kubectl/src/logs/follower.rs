//! State machine that follows one container through restarts and lost connections. It does no I/O.
//!
//! A request cannot name an instance of a container, and the status of a pod lags behind its node. So an attempt opens
//! the current log, reads the previous log to its end, and only then reads the current one. The cursor removes what is
//! repeated. The status only decides when an attempt is made.

use std::time::Duration;

use client::core::backoff::exponential;
use jiff::Timestamp;
use serde_json::Value;

use super::cursor::{Cursor, Line};
use crate::client_config::text_at;
use crate::pod_lookup::container_status;

#[cfg(test)]
mod tests;

/// Number of failed attempts after which a log that cannot grow counts as lost.
const MAX_FAILURES: u32 = 5;
/// Maximum size of the first lines of a tail that wait for a later timestamp.
const MAX_HELD_BYTES: usize = 4 << 20;

/// State of a container that has been started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Instance {
    restarts: u64,
    /// Whether the container is running.
    pub is_running: bool,
    /// ID of the last instance that has exited. It reveals a run between two waiting states.
    exited_id: String,
}

/// Requests of one attempt.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Attempt {
    /// `sinceTime`; without it, the limits of the user apply.
    pub since: Option<Timestamp>,
    /// `tailLines`.
    pub tail: Option<u64>,
    /// Whether to follow the current log.
    pub follow: bool,
    /// Whether to read the previous log first.
    pub with_previous: bool,
}

/// Next step of a follower.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Make an attempt, and report its [`Outcome`].
    Read(Attempt),
    /// Wait for a change of the status, at most for this duration.
    Wait(Option<Duration>),
    /// Nothing is left to read.
    Stop,
}

/// End of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The response has ended: the container has exited, or the server is stopping.
    Ended,
    /// The server has answered that there is no such log.
    Missing,
    /// The server or the node could not be reached, or the connection was lost.
    Failed,
}

/// Follower of one container.
#[derive(Debug, Default)]
pub(super) struct Follower {
    cursor: Cursor,
    lines: Vec<Line>,
    status: Option<Instance>,
    /// Status at the start of the last attempt.
    attempted: Option<Instance>,
    /// Restart count of the first instance that has not been read to its end.
    unread: u64,
    /// Restart count when the command started. Earlier instances are not shown.
    first: u64,
    /// Number of existing lines to show, until they have been read.
    tail: Option<u64>,
    /// Timestamp of the first line of the tail.
    tail_start: Option<Timestamp>,
    /// Whether the log of `attempted` needs no further attempt.
    is_drained: bool,
    is_closed: bool,
    has_gap: bool,
    delay: Option<Duration>,
    /// Consecutive attempts without new lines.
    retries: u32,
    /// Consecutive attempts that failed although the log could not grow.
    failures: u32,
}

/// Returns the delay before a request is repeated.
pub(super) fn retry_delay(retries: u32) -> Duration {
    exponential(Duration::from_millis(100), Duration::from_secs(3), retries)
}

// === impl Instance ===

impl Instance {
    /// Returns the state of a container of a pod; `None` if it has no log yet.
    pub fn of(pod: &Value, container: &str) -> Option<Self> {
        let status = container_status(pod, container);
        let is_running = status["state"]["running"].is_object();
        let exited = status
            .pointer("/state/terminated")
            .or_else(|| status.pointer("/lastState/terminated"));
        // A pod that is deleted before its start has terminated containers without an ID.
        let exited_id = exited
            .map_or("", |state| text_at(state, "/containerID"))
            .to_owned();
        let restarts = status["restartCount"].as_u64().unwrap_or(0);
        (is_running || !exited_id.is_empty()).then_some(Self {
            restarts,
            is_running,
            exited_id,
        })
    }
}

// === impl Follower ===

impl Follower {
    /// Returns the follower of a container that has this status when the command starts. A container without one is
    /// shown from its first line.
    pub fn new(status: Option<Instance>, tail: Option<u64>) -> Self {
        let first = status.as_ref().map_or(0, |status| status.restarts);
        Self {
            tail: if status.is_some() { tail } else { None },
            status,
            first,
            unread: first,
            ..Self::default()
        }
    }

    /// Returns a follower that shows the lines after this time.
    pub fn after(status: Option<Instance>, time: Timestamp) -> Self {
        Self {
            cursor: Cursor::after(time),
            ..Self::new(status, None)
        }
    }

    /// Takes the latest status. If `is_closed`, it is the last one: the pod is gone, or its Job has finished.
    pub fn handle_status(&mut self, status: Option<Instance>, is_closed: bool) {
        if status.is_some() && status != self.status {
            (self.is_drained, self.delay, self.retries, self.failures) = (false, None, 0, 0);
            self.status = status;
        }
        self.is_closed = is_closed;
    }

    /// Returns the next step.
    pub fn poll_action(&mut self) -> Action {
        let status = match &self.status {
            Some(status) if !self.is_drained => status,
            _ if self.is_closed => return Action::Stop,
            _ => return Action::Wait(None),
        };
        if let Some(delay) = self.delay.take() {
            return Action::Wait(Some(delay));
        }
        // Nodes keep the logs of two instances.
        if status.restarts > self.unread.saturating_add(1) {
            (self.has_gap, self.unread) = (true, status.restarts - 1);
        }
        self.attempted = Some(status.clone());
        let since = self.cursor.since();
        let shows_previous = since.is_some() || self.first == 0 || status.restarts > self.first;
        Action::Read(Attempt {
            since,
            // With `--tail 0`, one line is read to find the end of the log.
            tail: self.tail.map(|lines| lines.max(1)),
            follow: status.is_running && self.tail.is_none(),
            with_previous: shows_previous && self.tail.is_none(),
        })
    }

    /// Takes the next chunk of a response.
    pub fn handle_data(&mut self, chunk: &[u8]) {
        if self.tail.is_none() {
            self.lines.extend(self.cursor.push(chunk));
            return;
        }
        // A tail can start among lines with the same timestamp, so their count is no position. They are held until a
        // later timestamp or the end of the response gives one.
        for part in chunk.split_inclusive(|byte| *byte == b'\n') {
            self.lines.extend(self.cursor.push(part));
            let time = self.cursor.position().map(|(time, _)| time);
            self.tail_start = self.tail_start.or(time);
            if time != self.tail_start && self.tail != Some(0) {
                self.tail = None;
            }
        }
        if self.tail.is_some()
            && self
                .lines
                .iter()
                .map(|line| line.bytes.len())
                .sum::<usize>()
                > MAX_HELD_BYTES
        {
            if self.tail == Some(0) {
                self.lines.clear();
            } else {
                self.tail = None;
            }
        }
    }

    /// Takes the end of the previous log. The chunks that follow belong to the current log.
    pub fn handle_previous_end(&mut self) {
        self.cursor.end_response();
        self.lines.extend(self.cursor.flush());
    }

    /// Takes the end of an attempt.
    pub fn handle_outcome(&mut self, outcome: Outcome) {
        let has_advanced = self.cursor.end_response();
        let Some(attempted) = self.attempted.clone() else {
            return;
        };
        let was_tail = self.tail.is_some() || self.tail_start.is_some();
        self.end_tail(outcome);
        let cannot_grow = !attempted.is_running || self.is_closed;
        self.retries = if has_advanced {
            0
        } else {
            self.retries.saturating_add(1)
        };
        self.failures = if outcome != Outcome::Ended && cannot_grow {
            self.failures + 1
        } else {
            0
        };
        self.delay = Some(retry_delay(self.retries));
        match outcome {
            Outcome::Ended if was_tail => self.delay = None,
            Outcome::Ended => {
                self.unread = attempted.restarts.saturating_add(1);
                // A stopping server ends a response early, so only an attempt without new lines proves the end.
                self.is_drained = cannot_grow && !has_advanced;
            }
            Outcome::Failed if attempted.is_running => {
                self.unread = self.unread.min(attempted.restarts)
            }
            Outcome::Failed | Outcome::Missing => {}
        }
        let gives_up = match outcome {
            Outcome::Ended => false,
            Outcome::Missing => self.is_closed || self.failures >= MAX_FAILURES,
            Outcome::Failed => self.is_closed && self.failures >= MAX_FAILURES,
        };
        if gives_up {
            self.has_gap |= self.unread <= attempted.restarts;
            self.is_drained = true;
        }
        if self.is_drained {
            self.lines.extend(self.cursor.flush());
        }
    }

    /// Returns the lines to print.
    pub fn take_lines(&mut self) -> Vec<Line> {
        if self.tail.is_some() {
            Vec::new()
        } else {
            std::mem::take(&mut self.lines)
        }
    }

    /// Returns whether a log has become unavailable before its end was read, since the last call.
    pub fn take_gap(&mut self) -> bool {
        std::mem::take(&mut self.has_gap)
    }

    fn end_tail(&mut self, outcome: Outcome) {
        self.tail_start = None;
        let Some(tail) = self.tail else { return };
        if tail == 0 || outcome != Outcome::Ended {
            self.lines.clear();
        }
        if outcome == Outcome::Ended {
            self.cursor.skip_timestamp();
            self.tail = None;
        } else {
            self.cursor = Cursor::default();
        }
    }
}
