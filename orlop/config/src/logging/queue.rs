//! Bounded queue between the threads that log and stderr, so that a stalled disk or a full pipe blocks none of them.
//!
//! The thread that writes exists only while there are lines. So a process has no second thread before it logs, which the
//! gateway needs to give up its privileges.

use std::io::{self, Write};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

/// Maximum size of the waiting lines, in bytes. Further lines are dropped.
const CAPACITY: usize = 1 << 20;
/// Time without a line after which the writing thread exits.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Lines that wait for their output.
pub(super) struct LogQueue {
    output: fn(&[u8]),
    /// Called with the number of dropped lines, when the output accepts lines again.
    report_dropped: fn(u64),
    state: Mutex<State>,
    changed: Condvar,
}

struct State {
    lines: Vec<u8>,
    dropped: u64,
    has_thread: bool,
    /// Whether the thread has taken lines, and has not written them yet.
    is_writing: bool,
}

/// Writer that adds each buffer to a queue as a whole. It never blocks and never fails.
pub(super) struct QueueWriter(pub(super) &'static LogQueue);

// === impl LogQueue ===

impl LogQueue {
    pub(super) const fn new(output: fn(&[u8]), report_dropped: fn(u64)) -> Self {
        let state = State {
            lines: Vec::new(),
            dropped: 0,
            has_thread: false,
            is_writing: false,
        };
        Self {
            output,
            report_dropped,
            state: Mutex::new(state),
            changed: Condvar::new(),
        }
    }

    fn push(&'static self, line: &[u8]) {
        let mut state = self.state.lock();
        if state.lines.len() >= CAPACITY {
            state.dropped += 1;
        } else {
            state.lines.extend_from_slice(line);
        }
        if state.has_thread {
            self.changed.notify_all();
        } else {
            // If the host has no thread left, the next line tries again.
            let thread = std::thread::Builder::new().name("log".to_owned());
            state.has_thread = thread.spawn(move || self.write_until_idle()).is_ok();
        }
    }

    fn write_until_idle(&self) {
        let mut state = self.state.lock();
        loop {
            self.changed
                .wait_while_for(&mut state, |state| state.lines.is_empty(), IDLE_TIMEOUT);
            if state.lines.is_empty() {
                state.has_thread = false;
                return;
            }
            self.write_waiting(&mut state);
        }
    }

    fn write_waiting(&self, state: &mut MutexGuard<'_, State>) {
        let lines = std::mem::take(&mut state.lines);
        let dropped = std::mem::take(&mut state.dropped);
        state.is_writing = true;
        MutexGuard::unlocked(state, || {
            if dropped > 0 {
                (self.report_dropped)(dropped);
            }
            // Other processes share the output. The kernel does not mix short writes with theirs.
            lines
                .split_inclusive(|byte| *byte == b'\n')
                .for_each(self.output);
        });
        state.is_writing = false;
        self.changed.notify_all();
    }

    /// Waits until all lines are written, but at most for `timeout`.
    pub(super) fn flush(&self, timeout: Duration) {
        let Some(mut state) = self.state.try_lock_for(timeout) else {
            return;
        };
        if state.has_thread {
            self.changed.wait_while_for(
                &mut state,
                |state| state.is_writing || !state.lines.is_empty(),
                timeout,
            );
        } else {
            self.write_waiting(&mut state);
        }
    }
}

// === impl QueueWriter ===

impl Write for QueueWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.push(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    #[test]
    fn stalled_output_drops_and_counts_lines() {
        static WRITTEN: Mutex<u64> = Mutex::new(0);
        static DROPPED: AtomicU64 = AtomicU64::new(0);
        static QUEUE: LogQueue = LogQueue::new(
            |_| *WRITTEN.lock() += 1,
            |count| {
                DROPPED.fetch_add(count, Ordering::Relaxed);
            },
        );
        let line = "x".repeat(CAPACITY / 4) + "\n";
        let stall = WRITTEN.lock();
        for _ in 0..20 {
            QUEUE.push(line.as_bytes());
        }
        QUEUE.flush(Duration::from_millis(1));
        drop(stall);
        QUEUE.flush(Duration::from_secs(60));
        let written = *WRITTEN.lock();
        assert!((4..=8).contains(&written), "{written}");
        assert_eq!(written + DROPPED.load(Ordering::Relaxed), 20);
    }
}
