//! Limits of ephemeral storage. The kernel does not enforce them, so a pod that exceeds one is
//! evicted.
//! <https://kubernetes.io/docs/concepts/storage/ephemeral-storage/>

use api::component::resources::ResourceKind;
use api::quantity::Quantity;
use api_typed::component;
use k8s_openapi::api::core::v1::Pod;

use super::Eviction;
use super::thresholds::Signal;
use super::usage::PodUsage;
use crate::{node_shutdown, pod, qos};

const RESOURCE: &str = "ephemeral-storage";

/// Part of a pod that has a limit.
enum Scope<'a> {
    EmptyDir(&'a str),
    Pod,
    Container(&'a str),
}

/// Returns whether a pod has a limit, so that its disk usage must be measured.
pub fn has_limits(pod: &Pod) -> bool {
    !limits(pod).is_empty()
}

/// Returns the eviction of a pod that exceeds a limit. Critical pods are never evicted.
pub fn exceeded_limit(pod: &Pod, usage: &PodUsage) -> Option<Eviction> {
    if node_shutdown::is_critical(pod) {
        return None;
    }

    let used = |scope: &Scope<'_>| match *scope {
        Scope::EmptyDir(name) => usage.volumes.get(name).map_or(0, |volume| volume.bytes),
        Scope::Pod => usage.amount(Signal::NodeFsAvailable),
        Scope::Container(name) => usage
            .containers
            .get(name)
            .map_or(0, |container| container.disk.bytes),
    };
    let (scope, limit) = limits(pod)
        .into_iter()
        .find(|(scope, limit)| used(scope) > limit.value().unsigned_abs())?;

    let message = match scope {
        Scope::EmptyDir(name) => {
            format!("Usage of EmptyDir volume {name:?} exceeds the limit \"{limit}\". ")
        }
        Scope::Pod => {
            format!(
                "Pod ephemeral local storage usage exceeds the total limit of containers {limit}. "
            )
        }
        Scope::Container(name) => {
            format!("Container {name} exceeded its local ephemeral storage limit \"{limit}\". ")
        }
    };
    Some(Eviction {
        message,
        is_disruption: false,
    })
}

/// Returns the limits of a pod, in the order in which the kubelet checks them.
fn limits(pod: &Pod) -> Vec<(Scope<'_>, Quantity)> {
    let mut limits = Vec::new();
    for volume in pod::spec(pod).volumes.iter().flatten() {
        // A volume in memory needs no check, because the kernel limits the size of a tmpfs.
        if let Some(source) = &volume.empty_dir
            && source.medium.as_deref() != Some("Memory")
            && let Some(size_limit) = &source.size_limit
            && let Ok(limit) = size_limit.0.parse::<Quantity>()
        {
            limits.push((Scope::EmptyDir(&volume.name), limit));
        }
    }

    let pod_limits = component::pod_resources(pod, ResourceKind::Limits).desired();
    if let Some(limit) = pod_limits.get(RESOURCE) {
        limits.push((Scope::Pod, *limit));
    }

    let sidecars = pod::init_containers(pod)
        .iter()
        .filter(|container| pod::is_sidecar(container));
    for container in sidecars.chain(&pod::spec(pod).containers) {
        if let Some(resources) = &container.resources
            && let Some(limit) = qos::resource_quantity(&resources.limits, RESOURCE)
        {
            limits.push((Scope::Container(&container.name), limit));
        }
    }

    limits.retain(|(_, limit)| limit.value() > 0);
    limits
}
