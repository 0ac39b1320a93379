//! Limits of ephemeral storage. The kernel does not enforce them, so a pod that exceeds one is evicted.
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
    limits(pod).next().is_some()
}

/// Returns the eviction of a pod that exceeds a limit. Critical pods are never evicted.
pub fn exceeded_limit(pod: &Pod, usage: &PodUsage) -> Option<Eviction> {
    let used = |scope: &Scope<'_>| match *scope {
        Scope::EmptyDir(name) => usage.volumes.get(name).map_or(0, |it| it.bytes),
        Scope::Pod => usage.of(Signal::NodeFsAvailable),
        Scope::Container(name) => usage.containers.get(name).map_or(0, |it| it.disk.bytes),
    };
    let (scope, limit) =
        limits(pod).find(|(scope, limit)| used(scope) > limit.value().unsigned_abs())?;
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
    (!node_shutdown::is_critical(pod)).then_some(Eviction {
        message,
        is_disruption: false,
    })
}

/// Returns the limits of a pod, in the order in which the kubelet checks them.
fn limits(pod: &Pod) -> impl Iterator<Item = (Scope<'_>, Quantity)> {
    let volumes = pod::spec(pod)
        .volumes
        .iter()
        .flatten()
        .filter_map(|volume| {
            // The kernel limits the size of a tmpfs.
            let source = volume
                .empty_dir
                .as_ref()
                .filter(|it| it.medium.as_deref() != Some("Memory"))?;
            Some((
                Scope::EmptyDir(&volume.name),
                source.size_limit.as_ref()?.0.parse().ok()?,
            ))
        });
    let total = component::pod_resources(pod, ResourceKind::Limits)
        .desired()
        .get(RESOURCE)
        .copied();
    let sidecars = pod::init_containers(pod)
        .iter()
        .filter(|it| pod::is_sidecar(it));
    let containers = sidecars
        .chain(&pod::spec(pod).containers)
        .filter_map(|container| {
            let limit = qos::resource_quantity(&container.resources.as_ref()?.limits, RESOURCE)?;
            Some((Scope::Container(&container.name), limit))
        });
    let all = volumes
        .chain(total.map(|limit| (Scope::Pod, limit)))
        .chain(containers);
    all.filter(|(_, limit)| limit.value() > 0)
}
