//! Node-pressure eviction and limits of ephemeral storage: decides when a node is under pressure,
//! and which pods it evicts.
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/node-pressure-eviction/>
//!
//! A [`Signal`] is the available amount of a resource. Its threshold is *met* when less than the
//! threshold is available. The node then evicts pods, and reports a [`NodePressure`] condition,
//! which keeps new pods away. The resource *has room* when a quarter more than the threshold is
//! available. The condition ends soon after that, because an evicted pod may have no other node.
//! Closer to the threshold, the condition stays for a transition period, so that it does not flap.

mod limits;
mod rank;
mod swap;
#[cfg(test)]
mod tests;
mod thresholds;
mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::component::qos::QosClass;
use api::component::taints::Taint;
use api_typed::component;
use k8s_openapi::api::core::v1::Pod;

pub use self::limits::{exceeded_limit, has_limits};
pub use self::rank::select_victim;
pub use self::swap::usable_swap;
pub use self::thresholds::{NodePressure, Signal, Thresholds, ThresholdsError};
pub use self::usage::{ContainerUsage, DiskUsage, Observation, PodUsage};
use crate::admission::AdmitRejection;
use crate::{node_shutdown, pod, qos};

/// `status.reason` of an evicted pod.
pub const REASON: &str = "Evicted";
/// Time for which a node tries to relieve pressure by evicting builds, before it gets the
/// condition.
const BUILD_EVICTION_PERIOD: Duration = Duration::from_secs(60);
/// Time for which a resource must have room before its condition ends. Nothing can confirm that a
/// shortage will not return. Meanwhile, replacements of evicted pods go to other nodes if they can.
const RECOVERY_PERIOD: Duration = Duration::from_secs(10);

/// Settings of eviction, as in the kubelet's configuration.
#[derive(Clone, Debug, PartialEq)]
pub struct EvictionConfig {
    /// Thresholds at which pods are evicted without their grace period (`evictionHard`).
    pub hard: Thresholds,
    /// Maximum time for which a condition stays after its threshold was last met
    /// (`evictionPressureTransitionPeriod`).
    pub transition_period: Duration,
}

/// Decision to evict a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Eviction {
    /// Message of the event and of the pod's status.
    pub message: String,
    /// Whether the cause is node pressure, and not a limit of the pod. The pod then gets the
    /// condition `DisruptionTarget`.
    pub is_disruption: bool,
}

/// Threshold that is met. Amounts are bytes, inodes or processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MetThreshold {
    /// Signal of the threshold.
    pub signal: Signal,
    /// Amount that must be available.
    pub threshold: u64,
    /// Amount that is available.
    pub available: u64,
}

/// Derives the pressure conditions of a node from its observations. Times come from a monotonic
/// clock.
#[derive(Clone, Debug)]
pub struct PressureTracker {
    config: EvictionConfig,
    last_met: BTreeMap<NodePressure, Duration>,
    /// Last time at which a resource of each condition had no room.
    last_without_room: BTreeMap<NodePressure, Duration>,
    /// Time since which each observation has met a threshold.
    met_since: Option<Duration>,
}

impl Default for EvictionConfig {
    fn default() -> Self {
        Self {
            hard: Thresholds::default(),
            transition_period: Duration::from_secs(300),
        }
    }
}

// === impl PressureTracker ===

impl PressureTracker {
    /// Creates a tracker for a node without pressure.
    pub fn new(config: EvictionConfig) -> Self {
        Self {
            config,
            last_met: BTreeMap::new(),
            last_without_room: BTreeMap::new(),
            met_since: None,
        }
    }

    /// Records the current observations. Returns the met thresholds, in the order in which to
    /// reclaim their resources.
    ///
    /// A condition keeps the pods of applications away. So while the node `has_builds` to evict,
    /// the condition is held back for up to a minute.
    pub fn observe(
        &mut self,
        observed: &BTreeMap<Signal, Observation>,
        now: Duration,
        has_builds: &dyn Fn() -> bool,
    ) -> Vec<MetThreshold> {
        let mut met = Vec::new();
        for (&signal, observation) in observed {
            let threshold = self.config.hard.amount(signal, observation.capacity);
            if observation.available < threshold.saturating_add(threshold / 4) {
                self.last_without_room.insert(signal.pressure(), now);
            }
            if observation.available < threshold {
                met.push(MetThreshold {
                    signal,
                    threshold,
                    available: observation.available,
                });
            }
        }

        self.last_without_room
            .retain(|_, at| now.saturating_sub(*at) < RECOVERY_PERIOD);
        self.last_met.retain(|condition, at| {
            self.last_without_room.contains_key(condition)
                && now.saturating_sub(*at) < self.config.transition_period
        });

        if met.is_empty() {
            self.met_since = None;
            return met;
        }

        let met_since = *self.met_since.get_or_insert(now);
        let evicts_builds_first =
            now.saturating_sub(met_since) < BUILD_EVICTION_PERIOD && has_builds();
        if !evicts_builds_first {
            for threshold in &met {
                self.last_met.insert(threshold.signal.pressure(), now);
            }
        }
        met
    }

    /// Returns the conditions that are true.
    pub fn pressure(&self) -> BTreeSet<NodePressure> {
        self.last_met.keys().copied().collect()
    }
}

/// Checks whether a node with these conditions accepts a new pod.
///
/// # Errors
/// Under pressure, unless the pod is critical. Memory pressure only excludes BestEffort pods that
/// do not tolerate it.
pub fn admit(pod: &Pod, pressure: &BTreeSet<NodePressure>) -> Result<(), AdmitRejection> {
    let taint = Taint {
        key: "node.kubernetes.io/memory-pressure",
        value: "",
        effect: "NoSchedule",
    };
    let mut tolerations = pod::spec(pod).tolerations.iter().flatten();
    let accepts_memory_pressure = qos::qos_class(pod) != QosClass::BestEffort
        || tolerations.any(|toleration| component::toleration(toleration).tolerates(&taint));
    let accepts_all_conditions = pressure
        .iter()
        .all(|condition| *condition == NodePressure::Memory && accepts_memory_pressure);
    if node_shutdown::is_critical(pod) || accepts_all_conditions {
        return Ok(());
    }

    let conditions: Vec<_> = pressure
        .iter()
        .map(|condition| condition.condition_type())
        .collect();
    let message = format!("The node had condition: [{}]. ", conditions.join(" "));
    Err(AdmitRejection {
        reason: REASON.to_owned(),
        message,
    })
}
