//! What the threads of some processes do at one moment, according to proc_pid_stat(5).

use std::time::Duration;
use std::{fs, io};

/// Unit of CPU times in `/proc`, in milliseconds.
const CLOCK_TICK_MS: u64 = 10;
/// Number of fields between `state` and `utime`.
const FIELDS_BEFORE_USER_TIME: usize = 10;

/// States and CPU time of some processes.
#[derive(Debug, Default)]
pub(crate) struct Sample {
    /// One letter for each thread, as in the output of `ps`.
    states: String,
    /// CPU time in user mode. Time in the kernel is left out, because a host that is short of
    /// memory spends it on reclaim.
    user_time: Duration,
}

impl Sample {
    pub(crate) fn take(pids: &[u32]) -> Sample {
        let mut sample = Sample::default();
        for &pid in pids {
            match sample.add_process(pid) {
                Ok(()) => {}
                // The process has exited.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => {
                    tracing::debug!(%error, pid, "cannot inspect a process; skipping this sample");
                    return Sample::default();
                }
            }
        }
        sample
    }

    fn add_process(&mut self, pid: u32) -> io::Result<()> {
        for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
            match fs::read(thread?.path().join("stat")) {
                Ok(stat) => self
                    .add_thread(&String::from_utf8_lossy(&stat))
                    .ok_or(io::ErrorKind::InvalidData)?,
                // The thread has exited.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Returns `None` if the line is malformed.
    fn add_thread(&mut self, stat: &str) -> Option<()> {
        // The name of the thread is in parentheses, and can contain any character.
        let (_, after_name) = stat.rsplit_once(')')?;
        let mut fields = after_name.split_whitespace();
        self.states.push_str(fields.next()?);

        let ticks: u64 = fields.nth(FIELDS_BEFORE_USER_TIME)?.parse().ok()?;
        self.user_time += Duration::from_millis(ticks.saturating_mul(CLOCK_TICK_MS));
        Some(())
    }

    /// Returns the part of `interval` that counts against the processes.
    pub(crate) fn unexcused_time(&self, previous: &Sample, interval: Duration) -> Duration {
        if self.states.is_empty() || self.states.contains('D') {
            Duration::ZERO
        } else if self.states.contains('R') {
            // A long computation looks like an endless loop, so it may take twice the limit.
            let used = self.user_time.saturating_sub(previous.user_time);
            used.min(interval) / 2
        } else {
            interval
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks how much of one second counts, if each thread has used `ticks` of CPU time in it.
    #[track_caller]
    fn check(states: &str, ticks: u64, expected_ms: u128) {
        let mut sample = Sample::default();
        for state in states.chars() {
            let stat = format!("7 (a) R (b) {state} 1 7 7 0 -1 64 9 9 9 9 {ticks} 99 0 0");
            sample.add_thread(&stat).unwrap();
        }
        let counted = sample.unexcused_time(&Sample::default(), Duration::from_secs(1));
        assert_eq!(counted.as_millis(), expected_ms);
    }

    #[test]
    fn stops_and_deadlocks_count_fully() {
        check("TT", 0, 1000);
        check("St", 0, 1000);
        check("SS", 0, 1000);
    }

    #[test]
    fn runnable_process_is_charged_only_for_its_cpu_time() {
        check("SR", 0, 0);
        check("R", 2, 10);
        check("RRRR", 100, 500);
    }

    #[test]
    fn hung_disk_and_unknown_state_do_not_count() {
        check("SD", 0, 0);
        check("RD", 100, 0);
        check("", 0, 0);
    }
}
