//! Evicts pods whose volumes exceed their size limit.

use std::path::Path;

use api::quantity::Quantity;
use k8s_openapi::api::core::v1::Pod;
use nodeagent_core::lifecycle::{PodEvent, PodWorkerState};
use nodeagent_core::pod;

use crate::pod_manager::PodManager;
use crate::volumes;

/// Checks the volumes of all running pods.
pub(crate) async fn evict_pods_over_limit(pods: &PodManager) {
    let handles: Vec<_> = pods.workers().values().cloned().collect();
    for handle in handles {
        let (pod, state) = {
            let machine = handle.state_machine();
            (machine.pod().clone(), machine.state())
        };
        if state != PodWorkerState::Syncing {
            continue;
        }
        let dir = pods.node.pod_dir(pod::uid(&pod));
        let exceeded = tokio::task::spawn_blocking(move || exceeded_limit(&pod, &dir)).await;
        if let Ok(Some(message)) = exceeded {
            handle.send(PodEvent::Evicted { message });
        }
    }
}

/// Returns why a pod must be evicted. Only `emptyDir` volumes on disk have limits that the kernel does not enforce.
fn exceeded_limit(pod: &Pod, pod_dir: &Path) -> Option<String> {
    pod::spec(pod).volumes.iter().flatten().find_map(|volume| {
        let source = volumes::source(volume)?;
        let limit = source.size_limit()?;
        let max_bytes = limit.parse::<Quantity>().map_or(0, |it| u64::try_from(it.value()).unwrap_or(0));
        // Files can disappear while they are counted: the next check counts them again.
        let usage = source.usage(&volumes::volume_dir(pod_dir, &volume.name)).ok()?;
        (max_bytes > 0 && usage > max_bytes)
            .then(|| format!("Usage of EmptyDir volume {:?} exceeds the limit {limit:?}. ", volume.name))
    })
}
