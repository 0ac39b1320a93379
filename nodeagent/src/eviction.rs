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
/// Interval at which the usage of pods is measured, while none is evicted.
const MEASUREMENT_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum time to wait for the disk usage of one pod before the next pod is measured. Under disk
/// pressure, a pod whose measurement times out counts as having the largest usage.
const MEASUREMENT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time to wait until an evicted pod has released its resources.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Updates the pressure conditions of the node, and evicts one pod at a time while a threshold is
/// met.
pub(crate) async fn relieve_pressure(pods: Arc<PodManager>) {
    let node = &pods.node;
    let mut tracker = PressureTracker::new(node.config.eviction.clone());
    let started_at = Instant::now();

    loop {
        let mut met = observe(&pods, &mut tracker, started_at);
        for threshold in &met {
            record_threshold_met(node, threshold);
        }

        // Try to free disk space without an eviction first.
        if met
            .iter()
            .any(|threshold| threshold.signal.pressure() == NodePressure::Disk)
        {
            housekeeping::prune_logs(&pods, true).await;
            hostfs::blocking::may_block(housekeeping::collect_images(&pods)).await;
            met = observe(&pods, &mut tracker, started_at);
        }

        if met.is_empty() {
            tokio::time::sleep(OBSERVATION_INTERVAL).await;
        } else if let Some(evicted) = evict_one(&pods, &met).await {
            // Wait for the effect of this eviction before another pod is evicted.
            let deadline = Instant::now() + CLEANUP_TIMEOUT;
            while !evicted.state_machine().has_released_resources() && Instant::now() < deadline {
                tokio::time::sleep(OBSERVATION_INTERVAL).await;
            }
        } else {
            tokio::time::sleep(MEASUREMENT_INTERVAL).await;
        }
    }
}

/// Measures the node's resources, publishes its pressure conditions, and returns the thresholds
/// that are met.
fn observe(
    pods: &PodManager,
    tracker: &mut PressureTracker,
    started_at: Instant,
) -> Vec<MetThreshold> {
    let node = &pods.node;
    let observed = machine::observe(&node.config, node.runtime.available_memory());
    let has_builds = || {
        active_pods(pods)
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
pub(crate) async fn enforce_limits(pods: Arc<PodManager>) {
    // Measurements that take long continue in the background, at most one for each pod.
    let mut unfinished: BTreeMap<Option<String>, JoinHandle<()>> = BTreeMap::new();
    loop {
        tokio::time::sleep(MEASUREMENT_INTERVAL).await;
        unfinished.retain(|_, task| !task.is_finished());
        for handle in active_pods(&pods) {
            let pod = handle.pod();
            if eviction::has_limits(&pod) && !unfinished.contains_key(&pod.metadata.uid) {
                let mut task = tokio::spawn(enforce_pod_limits(pods.node.clone(), handle));
                if tokio::time::timeout(MEASUREMENT_TIMEOUT, &mut task)
                    .await
                    .is_err()
                {
                    unfinished.insert(pod.metadata.uid.clone(), task);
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
async fn evict_one(pods: &PodManager, met: &[MetThreshold]) -> Option<PodHandle> {
    let node = &pods.node;
    let mut handles = active_pods(pods);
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
            eviction::select_victim(&candidates, *threshold, node.is_local_node())
        {
            let victim = handles.swap_remove(index);
            victim.send(PodEvent::Evicted(eviction));
            return Some(victim);
        }
    }
    None
}

/// Returns the pods whose containers may be running, and that were not evicted yet.
fn active_pods(pods: &PodManager) -> Vec<PodHandle> {
    let mut handles: Vec<_> = pods.workers().values().cloned().collect();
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
