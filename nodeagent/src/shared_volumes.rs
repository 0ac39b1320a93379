//! Runs the NFS servers of the local volumes that pods on other nodes use, and keeps the servers of other nodes from
//! hanging the pods of this one: `docs/adr/077-shared-volumes.md`.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api_typed::object::Object as _;
use api_typed::shared_volume::{CLIENT_LABEL, Export, SERVER_LABEL, is_server};
use api_typed::storage;
use client::core::event_correlator::EventType;
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use nodeagent_core::lifecycle::PodWorkerState;
use serde_json::{Map, Value, json};
use tokio_util::task::AbortOnDropHandle;
use volume_store::nfs::{self, Host, Role};

use crate::context::KubeletContext;
use crate::local_provisioner::patch_node;
use crate::pod_manager::PodManager;
use crate::pod_worker::PodHandle;
use crate::volume_manager::driver::blocking;
use crate::volume_manager::shared::server_dir;

/// Interval at which servers follow their exports. A node may not watch PersistentVolumes.
const INTERVAL: Duration = Duration::from_secs(3);

/// Cause why a volume is not served.
#[derive(Debug, thiserror::Error)]
enum ServeError {
    #[error(transparent)]
    Api(#[from] client::ClientError),
    #[error(transparent)]
    Runtime(#[from] cri::RuntimeError),
    #[error(transparent)]
    Kernel(#[from] crate::volume_manager::driver::DriverError),
}

/// Runs until the task is dropped. Does nothing periodically without NFS, or until a pod has used a claim.
pub(crate) async fn run(pods: Arc<PodManager>) {
    let supported = hostfs::blocking::run(|| {
        [(CLIENT_LABEL, Role::Client), (SERVER_LABEL, Role::Server)].map(|(label, role)| {
            let log =
                |error: &io::Error| tracing::warn!(%error, "cannot find out whether the kernel has NFS");
            (label, nfs::is_supported(role).inspect_err(log).is_ok_and(|it| it))
        })
    });

    let follow_pods = async {
        if !supported.iter().any(|(_, is_supported)| *is_supported) {
            return;
        }
        pods.node.kubelet_dir.prepared().await;
        let mut tasks = BTreeMap::new();
        loop {
            start_tasks(&pods, &mut tasks);
            tokio::time::sleep(INTERVAL).await;
        }
    };
    tokio::join!(keep_labels(&pods.node, supported), follow_pods);
}

/// Keeps the Node labeled with what its kernel supports.
async fn keep_labels(node: &KubeletContext, supported: [(&'static str, bool); 2]) {
    let mut changes = node.own_node_informer().subscribe();
    loop {
        if !label_node(node, supported).await {
            // Changes end the wait early.
            let _ = tokio::time::timeout(INTERVAL, changes.next()).await;
        } else if changes.next().await.is_none() {
            return;
        }
    }
}

/// Corrects the labels of the Node. Returns whether they were right.
async fn label_node(node: &KubeletContext, supported: [(&'static str, bool); 2]) -> bool {
    let Some(own) = node.own_node() else {
        return false;
    };
    let wanted = supported
        .into_iter()
        .map(|(label, is_supported)| (label, is_supported.then_some("true")));
    let wrong = wanted.filter(|(label, value)| own.label(label) != *value);
    let labels: Map<String, Value> = wrong
        .map(|(label, value)| (label.to_owned(), json!(value)))
        .collect();

    if !labels.is_empty() {
        patch_node(node, json!({"metadata": {"labels": labels}})).await;
    }
    labels.is_empty()
}

/// Starts a task for each server, and for each mount of a stopping pod, unless its previous one still runs. So one that
/// waits delays no other.
fn start_tasks(pods: &PodManager, tasks: &mut BTreeMap<PathBuf, AbortOnDropHandle<()>>) {
    tasks.retain(|_, task| !task.is_finished());
    let workers: Vec<_> = pods.workers().values().cloned().collect();
    let is_running = |handle: &&PodHandle| {
        matches!(
            handle.state_machine().state(),
            PodWorkerState::Restoring | PodWorkerState::Syncing
        )
    };

    for (uid, target) in pods.node.volumes.shared_mounts() {
        let node = pods.node.clone();
        // Without a server, a pod that the agent does not know may still be wanted.
        let worker = workers.iter().find(|handle| handle.pod().uid() == uid);
        if worker.map_or(node.own_node().is_none(), |handle| is_running(&handle)) {
            tasks.remove(&target);
            continue;
        }
        tasks.entry(target.clone()).or_insert_with(|| {
            AbortOnDropHandle::new(tokio::spawn(async move {
                node.volumes.abort_if_unanswered(target).await
            }))
        });
    }

    for pod in workers
        .iter()
        .filter(is_running)
        .map(PodHandle::pod)
        .filter(|pod| is_server(pod))
    {
        let node = pods.node.clone();
        tasks.entry(node.pod_dir(pod.uid())).or_insert_with(|| {
            AbortOnDropHandle::new(tokio::spawn(async move {
                if let Err(error) = serve(&node, &pod).await {
                    let message =
                        format!("Cannot serve the volume to other nodes with NFS: {error}");
                    node.recorder
                        .event(pod.as_ref(), EventType::Warning, "FailedExport", message);
                }
            }))
        });
    }
}

/// Serves the volume of a server pod as its export says, once the pod has the volume and a sandbox.
async fn serve(node: &KubeletContext, pod: &Pod) -> Result<(), ServeError> {
    let Some(claim) = storage::pod_claims(pod).next() else {
        return Ok(());
    };
    let Some(published) = node.volumes.published(pod.uid(), &claim.volume.name) else {
        return Ok(());
    };
    let name = published.request.volume.name.clone();
    let volume: PersistentVolume = node.objects.saved.get(pod, None, &name).await?;
    // Any pod can have the label.
    let export = Export::of(&volume)
        .filter(|it| it.server_pod == pod.name() && it.node == node.config.node_name);
    let Some(export) = export else { return Ok(()) };

    let sandboxes = node.runtime.list_sandboxes().await?;
    let Some(sandbox) = sandboxes
        .iter()
        .find(|it| it.pod_uid == pod.uid() && it.ready && !it.ips.is_empty())
    else {
        return Ok(());
    };
    let Some(netns) = node.runtime.network_namespace(&sandbox.id).await? else {
        return Ok(());
    };

    // The key is the target, so that the volume is not unpublished meanwhile.
    let target = published.request.target.clone();
    let served = blocking(&published.request.target, move || {
        let host = Host {
            netns: Some(&netns),
            name: &name,
        };
        // Unpublished since it was looked up. The directory is on the disk of the host.
        if hostfs::mounts::is_mount_point(&target)? {
            nfs::serve(
                host,
                &server_dir(&target),
                &target,
                u128::from_be_bytes(export.key),
                &export.clients,
            )?;
        }
        Ok(())
    });
    Ok(served.await?)
}
