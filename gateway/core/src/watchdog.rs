//! Decides when to close an HTTP connection because its client is idle or too slow.
//!
//! It compares counters at a coarse interval, so that requests need no timers. A client that sends
//! the head of a request slowly counts as idle.

use std::time::Duration;

/// Time between two checks. The head of the first request must arrive before the first check.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Number of checks without a request after which a connection is closed. These 80 seconds exceed
/// the common 60 seconds of load balancers, so the load balancer closes first.
const MAX_IDLE_CHECKS: u32 = 8;
/// Number of checks after which a connection is closed if its client accepts no response data. With
/// the flow control of HTTP/2, a client could otherwise stall forever.
const MAX_STALLED_CHECKS: u32 = 6;

/// Numbers of operations on a connection so far.
#[derive(Clone, Copy, Debug, Default)]
pub struct Progress {
    /// Operations that have started.
    pub started: u64,
    /// Operations that have finished.
    pub finished: u64,
}

/// Result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Nothing changes.
    Keep,
    /// The connection takes no more requests, and closes once the requests in flight have ended.
    ShutDown,
    /// The connection is closed at once.
    Close,
}

/// State of the checks of one connection.
#[derive(Debug, Default)]
pub struct Watchdog {
    /// Counters at the previous check.
    requests: Progress,
    writes: Progress,
    idle_checks: u32,
    stalled_checks: u32,
    is_shutting_down: bool,
}

impl Watchdog {
    /// Checks a connection. `writes` counts the parts of responses that were handed to the client.
    /// `is_obsolete` means that the process is draining or the listener was removed.
    pub fn check(&mut self, requests: Progress, writes: Progress, is_obsolete: bool) -> Verdict {
        // The connection is idle if all its requests had already finished at the previous check.
        let is_idle = requests.started == self.requests.finished;
        let is_stalled =
            writes.started > writes.finished && writes.finished == self.writes.finished;
        self.idle_checks = if is_idle { self.idle_checks + 1 } else { 0 };
        self.stalled_checks = if is_stalled {
            self.stalled_checks + 1
        } else {
            0
        };
        self.requests = requests;
        self.writes = writes;

        if self.stalled_checks >= MAX_STALLED_CHECKS || (self.is_shutting_down && is_idle) {
            return Verdict::Close;
        }

        let should_end =
            is_obsolete || requests.started == 0 || self.idle_checks >= MAX_IDLE_CHECKS;
        if should_end && !self.is_shutting_down {
            self.is_shutting_down = true;
            return Verdict::ShutDown;
        }
        Verdict::Keep
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the first 12 verdicts (`.`, `S` or `C`). `counters` has the numbers of requests and
    /// writes at each check.
    #[track_caller]
    fn check(is_obsolete: bool, counters: impl Fn(u64) -> [(u64, u64); 2], expected: &str) {
        let mut watchdog = Watchdog::default();
        let mut verdicts = String::new();
        while verdicts.len() < 12 && !verdicts.ends_with('C') {
            let [requests, writes] = counters(verdicts.len() as u64)
                .map(|(started, finished)| Progress { started, finished });
            verdicts.push(match watchdog.check(requests, writes, is_obsolete) {
                Verdict::Keep => '.',
                Verdict::ShutDown => 'S',
                Verdict::Close => 'C',
            });
        }
        assert_eq!(verdicts, expected);
    }

    #[test]
    fn closes_idle_and_stalled_connections() {
        check(false, |_| [(0, 0), (0, 0)], "SC");
        check(false, |_| [(1, 1), (2, 2)], "........SC");
        check(false, |_| [(1, 0), (3, 2)], "......C");
    }

    #[test]
    fn keeps_connections_that_work_or_wait_for_a_backend() {
        check(
            false,
            |time| [(time + 1, time + 1), (time, time)],
            "............",
        );
        check(false, |time| [(1, 0), (time + 1, time)], "............");
        check(false, |_| [(1, 0), (1, 1)], "............");
    }

    #[test]
    fn obsolete_connection_finishes_its_requests() {
        check(true, |time| [(1, u64::from(time >= 3)), (0, 0)], "S...C");
    }
}
