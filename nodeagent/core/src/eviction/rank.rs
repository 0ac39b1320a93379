//! Selects the pod that a node under pressure evicts.

use std::cmp::Reverse;

use api::component::resources::ResourceKind;
use api_typed::component;
use k8s_openapi::api::core::v1::Pod;

use super::thresholds::Signal;
use super::usage::PodUsage;
use super::{Eviction, MetThreshold};
use crate::pod::is_build;
use crate::{node_shutdown, pod, qos};

/// Memory or disk space, in bytes, below which the eviction of a pod frees nothing of use.
const NEGLIGIBLE_BYTES: u64 = 10 << 20;
/// Number of inodes below which the eviction of a pod frees nothing of use.
const NEGLIGIBLE_INODES: u64 = 100;
/// Number of processes below which the eviction of a pod frees nothing of use.
const NEGLIGIBLE_PROCESSES: u64 = 5;
/// Memory, in bytes, that is worth evictions however much is still available.
const SUBSTANTIAL_MEMORY: u64 = 100 << 20;

/// Returns the index of the pod to evict, and the reason. Critical pods are never evicted.
///
/// Builds come first, whatever they request and use. Then the order is the kubelet's: pods that use
/// more than they request, then the lowest priority, then the largest usage above the request.
///
/// Pods are spared if their eviction would not help: each pod that uses almost nothing, and all
/// pods while they together use little memory, and less than is still available.
///
/// On a `shared_host`, the cause may be another node or another program. Only builds, and pods that
/// use at least the amount of the threshold, are then considered; otherwise every node of the host
/// would evict all its pods.
pub fn select_victim(
    pods: &[(&Pod, PodUsage)],
    met: MetThreshold,
    shared_host: bool,
) -> Option<(usize, Eviction)> {
    let minimum = if shared_host {
        met.threshold
    } else {
        minimum_usage(met)
    };
    let candidates = pods.iter().enumerate().filter(|(_, (pod, usage))| {
        !node_shutdown::is_critical(pod) && (is_build(pod) || usage.amount(met.signal) >= minimum)
    });
    let (index, (pod, usage)) = candidates
        .clone()
        .min_by_key(|(_, (pod, usage))| rank(pod, usage, met.signal))?;

    if met.signal == Signal::MemoryAvailable && !is_build(pod) {
        let reclaimable: u64 = candidates.map(|(_, (_, usage))| usage.memory).sum();
        if reclaimable < met.available.min(SUBSTANTIAL_MEMORY) {
            return None;
        }
    }

    let eviction = Eviction {
        message: message(pod, usage, met),
        is_disruption: true,
    };
    Some((index, eviction))
}

/// Returns the usage from which the eviction of a pod helps.
fn minimum_usage(met: MetThreshold) -> u64 {
    // A pod can fill the disk with files that are not measured, such as deleted files that it keeps
    // open. Unlike for memory, the kernel would never stop that pod.
    let is_nearly_exhausted = met.available < met.threshold / 10;
    match met.signal {
        Signal::NodeFsAvailable | Signal::NodeFsInodesFree if is_nearly_exhausted => 0,
        Signal::MemoryAvailable | Signal::NodeFsAvailable => NEGLIGIBLE_BYTES,
        Signal::NodeFsInodesFree => NEGLIGIBLE_INODES,
        Signal::PidAvailable => NEGLIGIBLE_PROCESSES,
    }
}

/// Position of a pod in the order of eviction. The lowest rank is evicted first, and the fields are
/// compared from top to bottom.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// `false` for a build, which therefore sorts first.
    is_workload: bool,
    is_within_request: bool,
    priority: i32,
    usage_above_request: Reverse<i128>,
}

fn rank(pod: &Pod, usage: &PodUsage, signal: Signal) -> Rank {
    let requests = component::pod_resources(pod, ResourceKind::Requests).desired();
    let request = requests
        .get(signal.resource())
        .map_or(0, |quantity| quantity.value());
    let excess = i128::from(usage.amount(signal)) - i128::from(request);
    Rank {
        is_workload: !is_build(pod),
        // Pods cannot request process IDs.
        is_within_request: signal != Signal::PidAvailable && excess <= 0,
        priority: node_shutdown::priority(pod),
        usage_above_request: Reverse(excess),
    }
}

/// Returns the kubelet's message, which names the containers that use more than they request.
fn message(pod: &Pod, usage: &PodUsage, met: MetThreshold) -> String {
    let MetThreshold {
        signal,
        threshold,
        available,
    } = met;
    let resource = signal.resource();
    let threshold = signal.quantity(threshold);
    let available = signal.quantity(available);
    let mut message = format!(
        "The node was low on resource: {resource}. Threshold quantity: {threshold}, available: \
         {available}. "
    );

    for container in pod::all_containers(pod) {
        let name = &container.name;
        let Some(container_usage) = usage.containers.get(name) else {
            continue;
        };
        let used = match signal {
            Signal::MemoryAvailable => signal.quantity(container_usage.memory),
            Signal::NodeFsAvailable => signal.quantity(container_usage.disk.bytes),
            Signal::NodeFsInodesFree | Signal::PidAvailable => continue,
        };

        let request = container
            .resources
            .as_ref()
            .and_then(|resources| qos::resource_quantity(&resources.requests, resource))
            .unwrap_or_default();
        if used > request {
            message.push_str(&format!(
                "Container {name} was using {used}, request is {request}, has larger consumption \
                 of {resource}. "
            ));
        }
    }
    message
}
