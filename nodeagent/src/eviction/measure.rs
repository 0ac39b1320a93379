//! Measures the resources that pods use.

use std::collections::BTreeMap;
use std::path::PathBuf;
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
    let metrics = node
        .runtime
        .metrics()
        .await
        .inspect_err(|error| {
            tracing::warn!(%error, "cannot measure pods; evicting only builds");
        })
        .unwrap_or_default();
    let metrics: BTreeMap<_, _> = metrics
        .iter()
        .map(|cgroup| (cgroup.id.as_str(), cgroup))
        .collect();

    let mut usages = Vec::new();
    for handle in pods {
        let machine = handle.state_machine();
        let mut usage = PodUsage::default();
        for status in machine.all_instances() {
            if let Some(sandbox) = metrics.get(status.sandbox.0.as_str()) {
                usage.memory = sandbox.memory_working_set + sandbox.memory_swap;
                usage.processes = sandbox.threads;
            }
            if let Some(container) = metrics.get(status.id.0.as_str()) {
                usage
                    .containers
                    .entry(status.name.clone())
                    .or_default()
                    .memory = container.memory_working_set + container.memory_swap;
            }
        }
        usages.push(usage);
    }
    usages
}

/// Returns the ephemeral storage of a pod: writable layers, logs, volumes on the node's disk and
/// managed files. What is not measured by the `deadline` counts as the largest possible usage.
pub(super) async fn disk(
    node: &KubeletContext,
    handle: &PodHandle,
    deadline: Option<Instant>,
) -> PodUsage {
    let pod = handle.pod();
    let instances: Vec<_> = handle.state_machine().all_instances().cloned().collect();
    let mut containers: BTreeMap<String, Vec<PathBuf>> = BTreeMap::new();
    for status in instances {
        let dirs = containers.entry(status.name).or_insert_with(|| {
            // All instances of a container share one log directory, so it is added only once.
            match status.log_path.parent() {
                Some(log_dir) => vec![log_dir.to_owned()],
                None => Vec::new(),
            }
        });
        dirs.extend(node.runtime.container_dir(&status.id));
    }

    let pod_dir = node.pod_dir(pod.uid());
    let measurement = tokio::task::spawn_blocking(move || {
        let mut usage = PodUsage::default();
        for (name, dirs) in containers {
            let disk = total(dirs, deadline);
            usage
                .containers
                .insert(name, ContainerUsage { memory: 0, disk });
        }
        for volume in pod::spec(&pod).volumes.iter().flatten() {
            if volumes::source(volume).is_some_and(|source| source.is_ephemeral_storage()) {
                let dir = volumes::volume_dir(&pod_dir, &volume.name);
                usage
                    .volumes
                    .insert(volume.name.clone(), total([dir], deadline));
            }
        }
        usage.managed_files = total(MANAGED_FILES.map(|name| pod_dir.join(name)), deadline);
        usage
    });
    measurement
        .await
        .inspect_err(|error| tracing::debug!(%error, "cannot measure a pod; assuming no usage"))
        .unwrap_or_default()
}

/// Returns the usage of files and directories. A path that does not exist uses nothing.
fn total(paths: impl IntoIterator<Item = PathBuf>, deadline: Option<Instant>) -> DiskUsage {
    let mut usages = Vec::new();
    for path in paths {
        match disk_usage(&path, deadline) {
            Ok(usage) => usages.push(usage),
            Err(error) => tracing::debug!(?path, %error, "cannot measure a path; not counting it"),
        }
    }
    usages.into_iter().sum()
}
