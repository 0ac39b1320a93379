//! Share of the recent CFS periods in which a container was throttled.

use std::collections::BTreeMap;
use std::time::Duration;

use cri::{ContainerId, ContainerStats, CpuPeriods};

/// Time between two copies of the counters. The share is computed against the older copy, so it
/// covers one to two intervals.
const INTERVAL: Duration = Duration::from_secs(30);
/// Minimum number of periods for a share. A program that has run in fewer is idle.
const MIN_PERIODS: u64 = 10;

/// Earlier counters of the containers with a CPU limit.
#[derive(Clone, Debug, Default)]
pub(super) struct Throttling {
    older: BTreeMap<ContainerId, CpuPeriods>,
    newer: BTreeMap<ContainerId, CpuPeriods>,
    copied_at: Option<Duration>,
}

impl Throttling {
    pub(super) fn add_sample(&mut self, uptime: Duration, containers: &[ContainerStats]) {
        if self
            .copied_at
            .is_some_and(|at| uptime.saturating_sub(at) < INTERVAL)
        {
            return;
        }

        let limited = containers
            .iter()
            .filter(|stats| stats.cpu_periods.total > 0);
        let counters = limited
            .map(|stats| (stats.id.clone(), stats.cpu_periods))
            .collect();
        self.older = std::mem::replace(&mut self.newer, counters);
        self.copied_at = Some(uptime);
    }

    /// Returns the percentage of throttled periods up to the counters `current`, or `None` if the
    /// container is idle. Without an older copy, it covers the time since the container's start.
    pub(super) fn percent(&self, id: &ContainerId, current: CpuPeriods) -> Option<u8> {
        let before = self.older.get(id).copied().unwrap_or_default();
        let total = current.total.checked_sub(before.total)?;
        if total < MIN_PERIODS {
            return None;
        }

        let throttled = current
            .throttled
            .saturating_sub(before.throttled)
            .min(total);
        u8::try_from(throttled.saturating_mul(100) / total).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn throttling_at_the_start_is_forgotten() {
        let mut throttling = Throttling::default();
        let id = ContainerId("a".into());
        let periods = |total, throttled| CpuPeriods { total, throttled };
        assert_eq!(throttling.percent(&id, periods(3, 3)), None);
        let stats = [ContainerStats {
            id: id.clone(),
            cpu_usage: Duration::ZERO,
            cpu_throttled: Duration::ZERO,
            cpu_periods: periods(100, 90),
            memory_working_set_bytes: 0,
            memory_usage_bytes: 0,
            memory_rss_bytes: 0,
        }];
        for (seconds, percent) in [(0, 50), (5, 50), (30, 10)] {
            throttling.add_sample(Duration::from_secs(seconds), &stats);
            assert_eq!(throttling.percent(&id, periods(200, 100)), Some(percent));
        }
        assert_eq!(throttling.percent(&id, periods(0, 0)), None);
    }
}
