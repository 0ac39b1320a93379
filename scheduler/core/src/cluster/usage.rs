//! Measured usage of nodes, and the pods that a measurement does not include yet.
//!
//! Measurements lag behind decisions. If only they counted, a burst of pods would all go to the
//! node that looks idle. So a pod's requests are added to the measurement until its containers have
//! run for [`MEASUREMENT_DELAY`].

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use api_typed::heartbeat::{NodeHeartbeat, NodeUsage};
use api_typed::object::ObjectKey;
use client_core::clock::MonotonicTime;

use super::{ClusterState, NodeState};
use crate::pod::PodInfo;
use crate::score::percent;

/// Maximum age of a heartbeat when it is read, and maximum time for which it is used afterwards.
const MAX_AGE: Duration = Duration::from_secs(5);
/// Time from the start of a pod's containers until the smoothed usage of its node includes them.
const MEASUREMENT_DELAY: Duration = Duration::from_secs(10);
/// Share of a node that is assumed for each pod in addition to its requests, in percent. It is
/// small because most pods without requests are nearly idle.
const PERCENT_PER_POD: i64 = 1;
/// Upper bound of a utilization, in percent.
const MAX_UTILIZATION: i64 = 1000;

/// Usage of a node in percent of its capacity. An estimate can exceed 100.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Utilization {
    pub(crate) cpu: i64,
    pub(crate) memory: i64,
}

/// Whether the measured usage of a node includes a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MeasurementState {
    /// The containers do not run yet, for example because their images are being pulled.
    Starting,
    /// The containers started less than [`MEASUREMENT_DELAY`] ago.
    Started,
    Measured,
}

/// Sums over the pods of a node that its measured usage does not include.
#[derive(Debug, Default)]
pub(crate) struct UnmeasuredPods {
    count: i64,
    cpu_requests: i64,
    memory_requests: i64,
}

/// Deadlines of measurements and estimates.
#[derive(Debug, Default)]
pub(crate) struct UsageDeadlines {
    /// Time at which the measurements become stale. `None` if there are none.
    stale_at: Option<MonotonicTime>,
    /// Pods that have started since the last call of [`ClusterState::expire_usage`].
    pub(super) just_started: BTreeSet<ObjectKey>,
    /// Started pods with the time from which they count as measured, earliest first.
    started: VecDeque<(MonotonicTime, ObjectKey)>,
}

// === impl ClusterState ===

impl ClusterState {
    /// Replaces all measurements with the usage in `heartbeats`, which were read at `read_at`.
    pub(crate) fn set_usage(&mut self, heartbeats: &[NodeHeartbeat], read_at: MonotonicTime) {
        self.clear_measurements();
        self.usage_deadlines.stale_at = Some(read_at.saturating_add(MAX_AGE));

        for heartbeat in heartbeats {
            let is_fresh = Duration::from_millis(heartbeat.age_millis) <= MAX_AGE;
            if is_fresh && let Some(&index) = self.names.get(heartbeat.node.as_str()) {
                self.slots[index].measured = heartbeat.usage;
            }
        }
    }

    /// Drops stale measurements, and the estimates for pods that the measurements include by now.
    pub(crate) fn expire_usage(&mut self, now: MonotonicTime) {
        if let Some(stale_at) = self.usage_deadlines.stale_at
            && stale_at <= now
        {
            self.usage_deadlines.stale_at = None;
            self.clear_measurements();
        }

        // Start the delay of the pods that have started since the last call.
        let deadlines = &mut self.usage_deadlines;
        let measured_at = now.saturating_add(MEASUREMENT_DELAY);
        for key in std::mem::take(&mut deadlines.just_started) {
            deadlines.started.push_back((measured_at, key));
        }

        // Stop estimating the pods whose delay has passed.
        let due_count = deadlines.started.partition_point(|(at, _)| *at <= now);
        for (_, key) in deadlines.started.drain(..due_count) {
            let Some(placed) = self.pods.get_mut(&key) else {
                continue;
            };
            if placed.measurement == MeasurementState::Started {
                placed.measurement = MeasurementState::Measured;
                if let Some(index) = placed.slot {
                    self.slots[index].unmeasured.update(&placed.info, -1);
                }
            }
        }
    }

    fn clear_measurements(&mut self) {
        for slot in &mut self.slots {
            slot.measured = None;
        }
    }

    /// Records that the containers of a placed pod run.
    pub(crate) fn set_started(&mut self, key: &ObjectKey) {
        if let Some(placed) = self.pods.get_mut(key)
            && placed.measurement == MeasurementState::Starting
        {
            placed.measurement = MeasurementState::Started;
            self.usage_deadlines.just_started.insert(key.clone());
        }
    }
}

// === impl NodeState ===

impl NodeState {
    /// Returns the measured utilization plus an estimate for the pods that it does not include.
    /// `None` without a fresh measurement.
    pub(crate) fn estimated_utilization(&self) -> Option<Utilization> {
        let measured = self.measured?;
        let unmeasured = &self.unmeasured;
        let Utilization { cpu, memory } = self.utilization(NodeUsage {
            cpu_millis: measured
                .cpu_millis
                .saturating_add_signed(unmeasured.cpu_requests.max(0)),
            memory_bytes: measured
                .memory_bytes
                .saturating_add_signed(unmeasured.memory_requests.max(0)),
        });

        let per_pod_percent = unmeasured.count * PERCENT_PER_POD;
        Some(Utilization {
            cpu: cpu + per_pod_percent,
            memory: memory + per_pod_percent,
        })
    }

    /// Converts an amount of CPU and memory to shares of this node, each at most 1000%.
    pub(crate) fn utilization(&self, usage: NodeUsage) -> Utilization {
        Utilization {
            cpu: percent_used(usage.cpu_millis, self.info.cpu_capacity),
            memory: percent_used(usage.memory_bytes, self.info.memory_capacity),
        }
    }
}

fn percent_used(used: u64, capacity: i64) -> i64 {
    if capacity <= 0 {
        return 0;
    }
    let used = i64::try_from(used).unwrap_or(i64::MAX);
    percent(used, capacity).min(MAX_UTILIZATION)
}

// === impl Utilization ===

impl Utilization {
    /// Returns the share of the resource that is used most.
    pub(crate) fn highest(self) -> i64 {
        self.cpu.max(self.memory)
    }
}

// === impl UnmeasuredPods ===

impl UnmeasuredPods {
    /// Adds (`delta` 1) or subtracts (-1) a pod.
    pub(super) fn update(&mut self, pod: &PodInfo, delta: i64) {
        let requests = &pod.requests.exact;
        self.count += delta;
        self.cpu_requests = self
            .cpu_requests
            .saturating_add(requests.cpu.saturating_mul(delta));
        self.memory_requests = self
            .memory_requests
            .saturating_add(requests.memory.saturating_mul(delta));
    }
}
