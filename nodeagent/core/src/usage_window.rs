//! Smoothed usage of a node, for its heartbeats.

use std::collections::VecDeque;
use std::time::Duration;

use api_typed::heartbeat::NodeUsage;
use cri::NodeStats;

/// Time between two samples.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// Number of intervals over which the CPU usage is averaged.
const INTERVALS: usize = 2;

/// Latest samples of a node's usage, with their monotonic times.
#[derive(Debug, Default)]
pub struct UsageWindow {
    /// Time of each sample, and the node's cumulative CPU time at that time. Oldest first.
    cpu_times: VecDeque<(Duration, Duration)>,
}

impl UsageWindow {
    /// Adds a sample, and returns the usage. `None` for the first sample, and if the CPU time has
    /// decreased.
    pub fn add_sample(&mut self, now: Duration, sample: NodeStats) -> Option<NodeUsage> {
        // Drop the samples from before a reset of the counter.
        self.cpu_times.retain(|(_, time)| *time <= sample.cpu_usage);
        if self.cpu_times.len() > INTERVALS {
            self.cpu_times.pop_front();
        }
        self.cpu_times.push_back((now, sample.cpu_usage));

        // Microseconds of CPU time per millisecond are millicores.
        let &(start, cpu_at_start) = self.cpu_times.front()?;
        let cpu = (sample.cpu_usage - cpu_at_start)
            .as_micros()
            .checked_div(now.saturating_sub(start).as_millis())?;
        Some(NodeUsage {
            cpu_millis: cpu.try_into().ok()?,
            memory_bytes: sample.memory_working_set_bytes,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_usage_is_averaged_over_two_intervals() {
        let mut window = UsageWindow::default();
        let mut now = Duration::ZERO;
        let found = [0, 0, 2, 4, 6, 1, 2].map(|seconds| {
            now += SAMPLE_INTERVAL;
            let sample = NodeStats {
                cpu_usage: Duration::from_secs(seconds),
                memory_working_set_bytes: 1,
                ..NodeStats::default()
            };
            window.add_sample(now, sample).map(|usage| usage.cpu_millis)
        });
        assert_eq!(
            found,
            [
                None,
                Some(0),
                Some(500),
                Some(1000),
                Some(1000),
                None,
                Some(500)
            ]
        );
    }
}
