//! Eviction manager: watches the resources of the node, and evicts pods under node pressure or
//! above their limits.

mod measure;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use client::core::event_correlator::{EventInfo, EventType};
use nodeagent_core::eviction::{self, MetThreshold, NodePressure, PodUsage, PressureTracker};
use nodeagent_core::lifecycle::{PodEvent, PodWorkerState};
use nodeagent_core::pod::is_build;
use tokio::task::JoinHandle;

use crate::context::KubeletContext;
use crate::pod_manager::PodManager;
use crate::pod_worker::PodHandle;
use crate::{housekeeping, machine};

/// Interval at which the resources of the node are observed. With the kubelet's 10 seconds, a fast
/// writer fills the disk before it is noticed.
const OBSERVATION_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the disk usage of pods is measured, while none is evicted.
const MEASUREMENT_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum time to wait for the disk usage of one pod before the next pod is measured. Under disk
/// pressure, a pod whose measurement times out counts as having the largest usage.
const MEASUREMENT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time to wait until an evicted pod has released its resources.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Updates the pressure conditions of the node, and evicts one pod at a time while a threshold is
/// met.
pub(crate) async fn relieve_pressure(manager: Arc<PodManager>) {
    let node = &manager.node;
    let mut tracker = PressureTracker::new(node.config.eviction.clone());
    let started_at = Instant::now();
    let mut next_full_round = started_at;

    loop {
        let mut met = update_pressure(&manager, &mut tracker, started_at);

        // While no eviction helps, a pod can begin to leak memory at any moment. Only the events
        // and the costly work on the disk wait for the next full round.
        let is_full_round = Instant::now() >= next_full_round;
        if is_full_round {
            for threshold in &met {
                record_threshold_met(node, threshold);
            }
        } else {
            met.retain(|threshold| threshold.signal.pressure() != NodePressure::Disk);
        }

        // Try to free disk space without an eviction first.
        if met
            .iter()
            .any(|threshold| threshold.signal.pressure() == NodePressure::Disk)
        {
            housekeeping::prune_logs(&manager, housekeeping::Pruning::DiskPressure).await;
            hostfs::blocking::may_block(housekeeping::collect_images(&manager)).await;
            met = update_pressure(&manager, &mut tracker, started_at);
        }

        if met.is_empty() {
            tokio::time::sleep(OBSERVATION_INTERVAL).await;
        } else if let Some(evicted) = evict_one(&manager, &met).await {
            // Wait for the effect of this eviction before another pod is evicted.
            let deadline = Instant::now() + CLEANUP_TIMEOUT;
            while !evicted.state_machine().has_released_resources() && Instant::now() < deadline {
                tokio::time::sleep(OBSERVATION_INTERVAL).await;
            }
        } else {
            if is_full_round {
                next_full_round = Instant::now() + MEASUREMENT_INTERVAL;
            }
            tokio::time::sleep(OBSERVATION_INTERVAL).await;
        }
    }
}

/// Measures the node's resources, publishes its pressure conditions, and returns the thresholds
/// that are met.
fn update_pressure(
    manager: &PodManager,
    tracker: &mut PressureTracker,
    started_at: Instant,
) -> Vec<MetThreshold> {
    let node = &manager.node;
    let observed = machine::observe(&node.config, node.runtime.available_memory());
    let has_builds = || {
        active_pods(manager)
            .iter()
            .any(|handle| is_build(&handle.pod()))
    };
    let met = tracker.observe(&observed, started_at.elapsed(), &has_builds);

    let pressure = tracker.pressure();
    node.pressure.send_if_modified(|published| {
        let has_changed = *published != pressure;
        *published = pressure;
        has_changed
    });
    met
}

/// Evicts the pods that exceed a limit of ephemeral storage.
pub(crate) async fn enforce_limits(manager: Arc<PodManager>) {
    // Measurements that take long continue in the background, at most one for each pod.
    let mut running_measurements: BTreeMap<Option<String>, JoinHandle<()>> = BTreeMap::new();
    loop {
        tokio::time::sleep(MEASUREMENT_INTERVAL).await;
        running_measurements.retain(|_, task| !task.is_finished());
        for handle in active_pods(&manager) {
            let pod = handle.pod();
            if eviction::has_limits(&pod) && !running_measurements.contains_key(&pod.metadata.uid) {
                let mut task = tokio::spawn(enforce_pod_limits(manager.node.clone(), handle));
                if tokio::time::timeout(MEASUREMENT_TIMEOUT, &mut task)
                    .await
                    .is_err()
                {
                    running_measurements.insert(pod.metadata.uid.clone(), task);
                }
            }
        }
    }
}

async fn enforce_pod_limits(node: Arc<KubeletContext>, handle: PodHandle) {
    let usage = measure::disk(&node, &handle, None).await;
    if let Some(eviction) = eviction::exceeded_limit(&handle.pod(), &usage) {
        handle.send(PodEvent::Evicted(eviction));
    }
}

/// Evicts a pod for the first threshold that has a victim. Returns that pod.
async fn evict_one(manager: &PodManager, met: &[MetThreshold]) -> Option<PodHandle> {
    let node = &manager.node;
    let mut handles = active_pods(manager);
    let specs: Vec<_> = handles.iter().map(PodHandle::pod).collect();
    for threshold in met {
        let usages: Vec<PodUsage> = match threshold.signal.pressure() {
            NodePressure::Disk => {
                let mut usages = Vec::new();
                for handle in &handles {
                    let deadline = Instant::now() + MEASUREMENT_TIMEOUT;
                    usages.push(measure::disk(node, handle, Some(deadline)).await);
                }
                usages
            }
            NodePressure::Memory | NodePressure::Pid => measure::cgroups(node, &handles).await,
        };

        let candidates: Vec<_> = specs.iter().map(Arc::as_ref).zip(usages).collect();
        if let Some((index, eviction)) =
            eviction::select_victim(&candidates, *threshold, node.shares_host())
        {
            let victim = handles.swap_remove(index);
            victim.send(PodEvent::Evicted(eviction));
            return Some(victim);
        }
    }
    None
}

/// Returns the pods whose containers may be running, and that were not evicted yet.
fn active_pods(manager: &PodManager) -> Vec<PodHandle> {
    let mut handles: Vec<_> = manager.workers().values().cloned().collect();
    handles.retain(|handle| {
        let machine = handle.state_machine();
        matches!(
            machine.state(),
            PodWorkerState::Syncing | PodWorkerState::Terminating
        ) && !machine.is_evicted()
    });
    handles
}

fn record_threshold_met(node: &KubeletContext, threshold: &MetThreshold) {
    let Some(own_node) = node.own_node() else {
        return;
    };
    let message = format!("Attempting to reclaim {}", threshold.signal.resource());
    node.recorder.record(EventInfo::new_for(
        &*own_node,
        EventType::Warning,
        "EvictionThresholdMet",
        message,
    ));
}
