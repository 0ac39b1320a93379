//! Runs the NFS servers of this node's shared volumes, and keeps an absent server from hanging the
//! pods that stop on this node: `docs/adr/077-shared-volumes.md`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api_typed::object::Object as _;
use api_typed::shared_volume::{CLIENT_LABEL, Export, NFS_ONLY, SERVER_LABEL, is_server};
use api_typed::storage;
use client::core::event_correlator::EventType;
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use nodeagent_core::lifecycle::{PodEvent, PodWorkerState};
use serde_json::{Map, Value, json};
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;
use volume_store::nfs::{self, Host, Role};

use crate::context::KubeletContext;
use crate::local_provisioner::patch_node;
use crate::pod_manager::PodManager;
use crate::pod_worker::PodHandle;
use crate::volume_manager::driver::blocking;
use crate::volume_manager::shared::server_dir;

/// Interval at which servers read their exports again. They poll, because a node may not watch
/// PersistentVolumes.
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

/// Runs until the task is dropped. Does nothing periodically without NFS, or until a pod has used a
/// claim.
pub(crate) async fn run(pods: Arc<PodManager>) {
    let support_by_label = hostfs::blocking::run(|| {
        [
            (CLIENT_LABEL, kernel_supports(Role::Client)),
            (SERVER_LABEL, kernel_supports(Role::Server)),
        ]
    });

    // Only an attempt shows whether an installed module loads, and only a server justifies that.
    // Without the labels, the pods on this node get bind mounts.
    let server_wanted = Notify::new();
    let follow_kernel = async {
        tokio::select! {
            () = keep_labels(&pods.node, support_by_label) => return,
            () = server_wanted.notified() => {}
        }
        let loaded_by_label = hostfs::blocking::run(|| {
            [
                (CLIENT_LABEL, kernel_loads(Role::Client)),
                (SERVER_LABEL, kernel_loads(Role::Server)),
            ]
        });
        keep_labels(&pods.node, loaded_by_label).await;
    };

    let follow_pods = async {
        if !support_by_label
            .iter()
            .any(|(_, is_supported)| *is_supported)
        {
            return;
        }
        pods.node.kubelet_dir.prepared().await;
        let mut tasks = BTreeMap::new();
        loop {
            start_tasks(&pods, &mut tasks, &server_wanted);
            tokio::time::sleep(INTERVAL).await;
        }
    };
    tokio::join!(follow_kernel, follow_pods);
}

fn kernel_supports(role: Role) -> bool {
    nfs::is_supported(role).unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot find out whether the kernel has NFS");
        false
    })
}

/// Like [`kernel_supports`], but also loads the module.
fn kernel_loads(role: Role) -> bool {
    if !kernel_supports(role) {
        return false;
    }
    match nfs::load(role) {
        Ok(true) => true,
        Ok(false) => {
            tracing::warn!(
                ?role,
                "the kernel cannot load its NFS module; not using it until Orlop restarts"
            );
            false
        }
        Err(error) => {
            tracing::warn!(%error, ?role, "cannot test an NFS module; assuming that it loads");
            true
        }
    }
}

/// Keeps the Node labeled with what its kernel supports.
async fn keep_labels(node: &KubeletContext, support_by_label: [(&'static str, bool); 2]) {
    let mut changes = node.own_node_informer().subscribe();
    loop {
        if !label_node(node, support_by_label).await {
            // Check again after the next change, or after the interval if the patch was lost.
            let _ = tokio::time::timeout(INTERVAL, changes.next()).await;
        } else if changes.next().await.is_none() {
            return;
        }
    }
}

/// Corrects the labels of the Node. Returns whether they were right.
async fn label_node(node: &KubeletContext, support_by_label: [(&'static str, bool); 2]) -> bool {
    let Some(own_node) = node.own_node() else {
        return false;
    };

    let mut labels: Map<String, Value> = Map::new();
    for (label, is_supported) in support_by_label {
        // In a merge patch, `null` removes the label.
        let value = if is_supported { Some("true") } else { None };
        if own_node.label(label) != value {
            labels.insert(label.to_owned(), json!(value));
        }
    }

    if !labels.is_empty() {
        patch_node(node, json!({"metadata": {"labels": labels}})).await;
    }
    labels.is_empty()
}

/// Starts a task for each NFS server, and for each mount of a stopping pod, unless the previous
/// task for it still runs. With separate tasks, a server or mount that hangs does not delay the
/// others.
fn start_tasks(
    pods: &PodManager,
    tasks: &mut BTreeMap<PathBuf, AbortOnDropHandle<()>>,
    server_wanted: &Notify,
) {
    tasks.retain(|_, task| !task.is_finished());
    let workers: Vec<_> = pods.workers().values().cloned().collect();
    let is_running = |handle: &&PodHandle| {
        matches!(
            handle.state_machine().state(),
            PodWorkerState::Restoring | PodWorkerState::Syncing
        )
    };

    let mut wanted = Vec::new();
    let mut stopping = Vec::new();
    for (uid, target) in pods.node.volumes.shared_mounts() {
        let is_wanted = match workers.iter().find(|handle| handle.pod().uid() == uid) {
            Some(handle) => is_running(&handle),
            // Until an API server has answered, an unknown pod may still be wanted.
            None => pods.node.own_node().is_none(),
        };
        if is_wanted {
            tasks.remove(&target);
            wanted.push(target);
        } else {
            stopping.push(target);
        }
    }

    for target in stopping {
        let node = pods.node.clone();
        let wanted = wanted.clone();
        tasks.entry(target.clone()).or_insert_with(|| {
            AbortOnDropHandle::new(tokio::spawn(async move {
                node.volumes.abort_if_unanswered(target, wanted).await
            }))
        });
    }

    // After a move, the backoff of a client would add up to a minute to its downtime.
    for handle in workers.iter().filter(is_running) {
        if pods.node.volumes.awaits_export(handle.pod().uid()) {
            handle.send(PodEvent::VolumesOutdated);
        }
    }

    for pod in workers
        .iter()
        .filter(is_running)
        .map(PodHandle::pod)
        .filter(|pod| is_server(pod))
    {
        server_wanted.notify_one();
        let node = pods.node.clone();
        tasks.entry(node.pod_dir(pod.uid())).or_insert_with(|| {
            AbortOnDropHandle::new(tokio::spawn(async move {
                if let Err(error) = serve(&node, &pod).await {
                    let message = format!("Cannot serve the shared volume with NFS: {error}");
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
    let Some(mut export) = Export::of(&volume) else {
        return Ok(());
    };
    // Any pod can carry the label of a server, so check that the export names this pod.
    if export.server_pod != pod.name() || export.node != node.config.node_name {
        return Ok(());
    }

    let sandboxes = node.runtime.list_sandboxes().await?;
    let Some(sandbox) = sandboxes
        .iter()
        .find(|sandbox| sandbox.pod_uid == pod.uid() && sandbox.ready && !sandbox.ips.is_empty())
    else {
        return Ok(());
    };
    let Some(netns) = node.runtime.network_namespace(&sandbox.id).await? else {
        return Ok(());
    };

    let has_local_clients = volume.annotation(NFS_ONLY).is_some();
    let node_netns = node.config.netns.clone();

    // Unpublishing works on the same path, so `blocking` keeps it from running meanwhile.
    let target = published.request.target.clone();
    let served = blocking(&published.request.target, move || {
        // A connection to a pod of the same node is not masqueraded. On a host with several
        // networks, it can have another source than the node's address.
        if has_local_clients {
            let own_node = Host {
                netns: node_netns.as_deref(),
                name: &export.node,
            };
            match nfs::source_address(own_node, export.address) {
                Ok(address) => export.clients.extend([address]),
                Err(error) => tracing::warn!(
                    volume = %name,
                    %error,
                    "no route to the Service of a shared volume; admitting only node addresses"
                ),
            }
        }

        let host = Host {
            netns: Some(&netns),
            name: &name,
        };
        // If the volume was unpublished since the lookup, this would export the disk of the host.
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
