//! Runs the full checks of a group between its cuts, on the same connection.

use std::io;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use nodeagent_core::replication::integrity::DueCheck;

use super::Task;
use crate::replication::checker::Checker;
use crate::replication::transport::Connection;

/// Time that a check gets after a cut, even if the next cut is already due.
const MIN_CHECK_TIME: Duration = Duration::from_millis(500);

impl Task {
    /// Waits until the next cut is due at `until`, and meanwhile advances the checks that are due.
    /// `cut_error` is the error of the last cut.
    pub(super) fn check_until(
        &self,
        mut until: Instant,
        connection: &mut Option<Connection>,
        cut_error: Option<&io::Error>,
    ) {
        // Volumes whose checks can advance before the next cut.
        let mut checkers: Vec<&Checker> = self
            .volumes
            .iter()
            .map(|volume| volume.checker.as_ref())
            .collect();
        if checkers.iter().any(|checker| checker.due().is_some()) {
            until = until.max(Instant::now() + MIN_CHECK_TIME);
        }

        while !self.is_finishing.load(Ordering::Relaxed) && Instant::now() < until {
            let remaining = until.saturating_duration_since(Instant::now());
            let most_urgent = checkers
                .iter()
                .enumerate()
                .filter_map(|(index, checker)| Some((index, *checker, checker.due()?)))
                .max_by_key(|(_, _, due)| due.priority);
            let Some((index, checker, due)) = most_urgent else {
                thread::park_timeout(remaining);
                continue;
            };

            let delay = checker.delay(&self.node, due.priority);
            if !delay.is_zero() {
                thread::park_timeout(delay.min(remaining));
                continue;
            }

            let stepped = self.step_check(checker, due, connection);
            let obstacle = match &stepped {
                Ok(true) => continue,
                Ok(false) => cut_error,
                Err(error) => {
                    tracing::debug!(%error, "a step of a full check failed, will retry");
                    self.socket.lock().take();
                    Some(error)
                }
            };
            checkers.remove(index);

            // A failed cut has a report of its own, so a check that nobody waits for only pauses.
            if let Some(error) = obstacle
                && (due.is_requested || cut_error.is_none())
                && !self.is_cancelled.load(Ordering::Relaxed)
            {
                checker.record_obstacle(due, &error.to_string());
            }

            // Further attempts to connect would delay the cut that renews the lease.
            if stepped.is_err() && cut_error.is_some() {
                checkers.clear();
            }
        }
    }

    /// Calls [`Checker::step`]. The connection is kept only after a success.
    fn step_check(
        &self,
        checker: &Checker,
        due: DueCheck,
        connection: &mut Option<Connection>,
    ) -> io::Result<bool> {
        let mut stream = match connection.take() {
            Some(stream) => stream,
            None => self.connect()?,
        };
        let can_continue = checker.step(&self.node, due, &self.group.peer, &mut stream)?;
        *connection = Some(stream);
        Ok(can_continue)
    }
}
