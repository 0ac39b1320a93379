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

/// Returns the index of the pod to evict, and the reason. Critical pods are never evicted.
///
/// Builds come first, whatever they request and use. Then the order is the kubelet's: pods that use more than they
/// request, then the lowest priority, then the largest usage above the request.
///
/// On a `shared_host`, the cause may be another node or another program. Only builds, and pods that use at least the
/// amount of the threshold, are then considered; otherwise every node of the host would evict all its pods.
pub fn select_victim(
    pods: &[(&Pod, PodUsage)],
    met: MetThreshold,
    shared_host: bool,
) -> Option<(usize, Eviction)> {
    let candidates = pods.iter().enumerate().filter(|(_, (pod, usage))| {
        !node_shutdown::is_critical(pod)
            && (!shared_host || is_build(pod) || usage.of(met.signal) >= met.threshold)
    });
    let (index, (pod, usage)) = candidates.min_by_key(|(_, (pod, usage))| {
        let requests = component::pod_resources(pod, ResourceKind::Requests).desired();
        let request = requests
            .get(met.signal.resource())
            .map_or(0, |it| it.value());
        let excess = i128::from(usage.of(met.signal)) - i128::from(request);
        let is_within_request = met.signal != Signal::PidAvailable && excess <= 0;
        (
            !is_build(pod),
            is_within_request,
            node_shutdown::priority(pod),
            Reverse(excess),
        )
    })?;
    Some((
        index,
        Eviction {
            message: message(pod, usage, met),
            is_disruption: true,
        },
    ))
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
        "The node was low on resource: {resource}. Threshold quantity: {threshold}, available: {available}. "
    );
    message.extend(pod::all_containers(pod).filter_map(|container| {
        let name = &container.name;
        let used = usage.containers.get(&container.name)?;
        let used = signal.quantity(match signal {
            Signal::MemoryAvailable => used.memory,
            Signal::NodeFsAvailable => used.disk.bytes,
            Signal::NodeFsInodesFree | Signal::PidAvailable => return None,
        });
        let request = container.resources.as_ref().and_then(|it| qos::resource_quantity(&it.requests, resource));
        let request = request.unwrap_or_default();
        (used > request).then(|| {
            format!("Container {name} was using {used}, request is {request}, has larger consumption of {resource}. ")
        })
    }));
    message
}
