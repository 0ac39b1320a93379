//! Limits the number of lines that one log statement writes.
//!
//! A fault such as a full disk can fail the same operation thousands of times a second. So that it
//! neither fills the journal nor hides other faults, each statement in the source has a limit of
//! its own. Code that logs therefore needs no throttle.
//!
//! A *window* begins with the first line of a statement, and lasts for [`WINDOW`]. The first
//! [`MAX_LINES`] lines of a window are written. The log says when it begins to drop lines, and the
//! first line of the next window is preceded by their number. The levels `debug` and `trace` have
//! no limit: whoever turns them on wants every line.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::callsite::Identifier;
use tracing::{Event, Level, Subscriber, warn};
use tracing_subscriber::layer::{Context, Layer};

/// Length of a window.
const WINDOW: Duration = Duration::from_secs(60);
/// Maximum number of lines of one statement in a window. It suffices for a line about each pod of
/// a full node, for example after a reboot.
const MAX_LINES: u64 = 120;

/// Layer that drops the lines beyond the limit.
#[derive(Default)]
pub(super) struct RateLimit {
    /// The last window of each statement that has logged.
    windows: Mutex<HashMap<Identifier, Window>>,
}

struct Window {
    start: Instant,
    /// Number of lines since `start`, including the dropped lines.
    lines: u64,
}

/// What happens to a line.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Write,
    /// The line is written, and the previous window has dropped this number of lines.
    WriteAfterGap(u64),
    /// The line is the first that its window drops.
    StartDropping,
    Drop,
}

// === impl RateLimit ===

impl RateLimit {
    fn count_line(&self, statement: Identifier) -> Verdict {
        let now = Instant::now();
        let mut windows = self.windows.lock();
        let window = windows.entry(statement).or_insert(Window::new(now));
        window.count_line(now)
    }
}

impl<S: Subscriber> Layer<S> for RateLimit {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let statement = event.metadata();
        if matches!(*statement.level(), Level::DEBUG | Level::TRACE) {
            return true;
        }

        // The two warnings below pass through this layer too, so no lock may be held.
        let file = statement.file();
        let line = statement.line();
        match self.count_line(statement.callsite()) {
            Verdict::Write => true,
            Verdict::WriteAfterGap(dropped) => {
                warn!(parent: None, file, line, dropped, "dropped repetitions of the next line");
                true
            }
            Verdict::StartDropping => {
                warn!(parent: None, file, line, "a line repeats too often; dropping it for up to a minute");
                false
            }
            Verdict::Drop => false,
        }
    }
}

// === impl Window ===

impl Window {
    fn new(start: Instant) -> Self {
        Self { start, lines: 0 }
    }

    fn count_line(&mut self, now: Instant) -> Verdict {
        let mut dropped = 0;
        if now.duration_since(self.start) >= WINDOW {
            dropped = self.lines.saturating_sub(MAX_LINES);
            *self = Self::new(now);
        }

        self.lines += 1;
        if dropped > 0 {
            Verdict::WriteAfterGap(dropped)
        } else if self.lines <= MAX_LINES {
            Verdict::Write
        } else if self.lines == MAX_LINES + 1 {
            Verdict::StartDropping
        } else {
            Verdict::Drop
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::logging::{self, LogFormat};

    #[test]
    fn next_window_reports_the_dropped_lines_once() {
        let start = Instant::now();
        let mut window = Window::new(start);
        for _ in 0..MAX_LINES {
            assert_eq!(window.count_line(start), Verdict::Write);
        }
        assert_eq!(window.count_line(start), Verdict::StartDropping);
        assert_eq!(window.count_line(start + WINDOW / 2), Verdict::Drop);

        assert_eq!(window.count_line(start + WINDOW), Verdict::WriteAfterGap(2));
        assert_eq!(window.count_line(start + WINDOW), Verdict::Write);
        assert_eq!(window.count_line(start + WINDOW * 2), Verdict::Write);
    }

    /// A process can start its log only once, so the test runs itself in a child process.
    #[test]
    fn flood_is_cut_short_and_hides_no_other_line() {
        const IS_CHILD: &str = "ORLOP_TEST_FLOODS_LOG";
        if std::env::var_os(IS_CHILD).is_some() {
            logging::start("debug", LogFormat::Text);
            for _ in 0..500 {
                warn!("disk is full");
                tracing::debug!("retrying");
            }
            warn!("another fault");
            logging::flush();
            return;
        }

        let child = Command::new(std::env::current_exe().unwrap())
            .arg("flood_is_cut_short")
            .env(IS_CHILD, "1")
            .env_remove(logging::FILTER_VARIABLE)
            .output()
            .unwrap();

        let log = String::from_utf8(child.stderr).unwrap();
        assert_eq!(log.matches("disk is full").count() as u64, MAX_LINES);
        assert_eq!(log.matches("repeats too often").count(), 1);
        assert_eq!(log.matches("retrying").count(), 500);
        assert_eq!(log.matches("another fault").count(), 1);
    }
}
