//! Measures the resources that pods use.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Instant;

use api_typed::object::Object as _;
use nodeagent_core::eviction::{ContainerUsage, DiskUsage, PodUsage};
use nodeagent_core::pod;

use crate::context::KubeletContext;
use crate::executor::MANAGED_FILES;
use crate::pod_worker::PodHandle;
use crate::volumes::{self, disk_usage};

/// Returns the memory and the processes of each pod.
pub(super) async fn cgroups(node: &KubeletContext, pods: &[PodHandle]) -> Vec<PodUsage> {
    // Error ignored: without metrics, pods are ranked by their requests and priorities.
    let metrics = node.runtime.metrics().await.unwrap_or_default();
    let metrics: BTreeMap<_, _> = metrics.iter().map(|it| (it.id.as_str(), it)).collect();
    let measure = |handle: &PodHandle| {
        let machine = handle.state_machine();
        let mut usage = PodUsage::default();
        for status in machine.all_instances() {
            if let Some(sandbox) = metrics.get(status.sandbox.0.as_str()) {
                (usage.memory, usage.processes) = (sandbox.memory_working_set, sandbox.threads);
            }
            if let Some(container) = metrics.get(status.id.0.as_str()) {
                usage
                    .containers
                    .entry(status.name.clone())
                    .or_default()
                    .memory = container.memory_working_set;
            }
        }
        usage
    };
    pods.iter().map(measure).collect()
}

/// Returns the ephemeral storage of a pod: writable layers, logs, volumes on the node's disk and managed files. What
/// is not measured by the `deadline` counts as the largest possible usage.
pub(super) async fn disk(
    node: &KubeletContext,
    handle: &PodHandle,
    deadline: Option<Instant>,
) -> PodUsage {
    let pod = handle.pod();
    let instances: Vec<_> = handle.state_machine().all_instances().cloned().collect();
    let mut containers: BTreeMap<String, Vec<PathBuf>> = BTreeMap::new();
    for status in instances {
        // All instances of a container have their logs in one directory.
        let logs = || {
            status
                .log_path
                .parent()
                .map(Path::to_owned)
                .into_iter()
                .collect()
        };
        containers
            .entry(status.name.clone())
            .or_insert_with(logs)
            .extend(node.runtime.container_dir(&status.id));
    }
    let pod_dir = node.pod_dir(pod.uid());
    let measure = move || {
        let on_disk = pod::spec(&pod).volumes.iter().flatten().filter(|volume| {
            volumes::source(volume).is_some_and(|source| source.is_ephemeral_storage())
        });
        let container = |(name, dirs)| {
            (
                name,
                ContainerUsage {
                    memory: 0,
                    disk: total(dirs, deadline),
                },
            )
        };
        PodUsage {
            containers: containers.into_iter().map(container).collect(),
            volumes: on_disk
                .map(|it| {
                    (
                        it.name.clone(),
                        total([volumes::volume_dir(&pod_dir, &it.name)], deadline),
                    )
                })
                .collect(),
            managed_files: total(MANAGED_FILES.map(|name| pod_dir.join(name)), deadline),
            ..PodUsage::default()
        }
    };
    tokio::task::spawn_blocking(measure)
        .await
        .unwrap_or_default()
}

/// Returns the usage of files and directories. Those that do not exist yet, or not any more, use nothing.
fn total(paths: impl IntoIterator<Item = PathBuf>, deadline: Option<Instant>) -> DiskUsage {
    paths
        .into_iter()
        .filter_map(|path| disk_usage(&path, deadline).ok())
        .sum()
}
