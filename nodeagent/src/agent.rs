//! Node agent (kubelet): registers the node, runs the pods that are bound to it, and serves
//! requests through the tunnel.

use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use client::event_recorder::EventRecorder;
use client::{Client, InformerFactory};
use cri::{ContainerRuntime, RuntimeError};
use futures::future::BoxFuture;
use hostfs::blocking::may_block;
use nodeagent_core::reservation::ReservationTooLarge;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::config::KubeletConfig;
use crate::context::KubeletContext;
use crate::{
    disk_check, eviction, external_kubelet, heartbeat, housekeeping, kubelet_dir,
    local_provisioner, machine, node_lease, node_resources, node_status, plugin_registry,
    pod_manager, server, tunnel, volume_updates,
};

/// Fatal error at the start of the agent.
#[derive(Debug, thiserror::Error)]
pub enum KubeletError {
    /// A directory cannot be created, or its disk is not mounted.
    #[error("cannot use the directory {path}")]
    State {
        /// Path of the directory.
        path: PathBuf,
        /// Cause.
        source: std::io::Error,
    },
    /// The first request to the container runtime failed.
    #[error("the container runtime is not available")]
    Runtime(#[source] RuntimeError),
    /// The reservations are larger than the node.
    #[error(transparent)]
    Reservation(#[from] ReservationTooLarge),
    /// The thread for heartbeats cannot be started.
    #[error("cannot start the thread for heartbeats")]
    Heartbeat(#[source] std::io::Error),
    /// The files or sockets for an external kubelet are unusable.
    #[error("cannot serve the external kubelet")]
    External(#[source] std::io::Error),
}

/// Runs the agent until `shutdown` is cancelled; containers then continue to run. If
/// [`KubeletConfig::stop`] is set, it stops all pods and returns.
///
/// # Errors
/// If the state directory or the container runtime is unusable. If the API server is not available,
/// the agent waits for it.
pub fn run(
    config: KubeletConfig,
    client: Client,
    informers: InformerFactory,
    runtime: Arc<dyn ContainerRuntime>,
    shutdown: CancellationToken,
) -> BoxFuture<'static, Result<(), KubeletError>> {
    Box::pin(run_kubelet(config, client, informers, runtime, shutdown))
}

async fn run_kubelet(
    mut config: KubeletConfig,
    client: Client,
    informers: InformerFactory,
    runtime: Arc<dyn ContainerRuntime>,
    shutdown: CancellationToken,
) -> Result<(), KubeletError> {
    hostfs::blocking::run(|| require_volumes_disk(&config.data_dir))?;
    hostfs::blocking::run(|| create_pods_dir(&config.data_dir))?;
    if let Err(error) = volume_store::loop_volume::snapshot::recover(&config.data_dir) {
        tracing::error!(
            %error,
            "cannot thaw the volumes of an interrupted snapshot; use fsfreeze --unfreeze"
        );
    }

    runtime
        .list_sandboxes()
        .await
        .map_err(KubeletError::Runtime)?;

    let recorder = EventRecorder::new(&client, "kubelet", Some(&config.node_name));
    let limits = runtime.node_limits();
    machine::apply_limits(&mut config, &limits);
    let node = KubeletContext::new(config, client, informers, runtime, recorder);
    if node.config.has_external_kubelet {
        return external_kubelet::run(node, shutdown)
            .await
            .map_err(KubeletError::External);
    }

    let pod_limits = node.config.reserved.pod_limits(&node.machine, &limits)?;
    let _heartbeats = heartbeat::start(&node)
        .await
        .map_err(KubeletError::Heartbeat)?;

    for path in node.logs.dirs() {
        // The kubelet's mode for `/var/log/pods`: logs are not for all users of the host.
        let created = std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o750)
            .create(&path);
        created.map_err(|source| KubeletError::State { path, source })?;
    }
    if let Err(error) = node.kubelet_dir.restore() {
        // Only pods that use the directory are affected, and they try again.
        tracing::warn!(%error, "cannot look for plugins");
    }

    // Start the background tasks. Replication is kept apart, because it must stop gracefully.
    let manager = pod_manager::PodManager::new(node.clone());
    let stop_replication = CancellationToken::new();
    let replication = AbortOnDropHandle::new(tokio::spawn(
        manager.replication.clone().run(stop_replication.clone()),
    ));
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(node_status::run_node_status_loop(node.clone()));
    tasks.spawn(disk_check::run(node.clone()));
    tasks.spawn(node_resources::limit_pods(node.runtime.clone(), pod_limits));
    tasks.spawn(may_block(manager.clone().run()));
    tasks.spawn(may_block(housekeeping::run(manager.clone())));
    tasks.spawn(eviction::relieve_pressure(manager.clone()));
    tasks.spawn(eviction::enforce_limits(manager.clone()));
    tasks.spawn(housekeeping::collect_stats(manager.clone()));
    tasks.spawn(volume_updates::follow_trust_bundles(manager.clone()));
    tasks.spawn(volume_updates::follow_certificate_requests(manager.clone()));
    tasks.spawn(volume_updates::follow_server_clocks(manager.clone()));
    tasks.spawn(may_block(volume_updates::follow_drivers(manager.clone())));
    tasks.spawn(may_block(serve_device_plugins(node.clone())));
    tasks.spawn(may_block(serve_drivers(node.clone())));
    tasks.spawn(local_provisioner::run(node.clone()));
    tasks.spawn(server::listener::run(manager.clone()));
    tasks.spawn(crate::next_images::run(manager.clone()));
    tasks.spawn(crate::shared_volumes::run(manager.clone()));
    tasks.spawn(crate::network_attachments::run(node.clone()));
    tasks.spawn(tunnel::maintain_tunnels(
        node.config.tunnels.clone(),
        manager.clone(),
    ));

    // Run until the agent is shut down, or until the node stops and its pods have stopped.
    let mut stop = node.config.stop.clone();
    let stop_pods = async {
        match stop.wait_for(Option::is_some).await.map(|reason| *reason) {
            Ok(Some(reason)) => manager.stop_all(reason).await,
            // The sender is gone, so the node can no longer be told to stop.
            _ => std::future::pending().await,
        }
    };
    shutdown.run_until_cancelled(stop_pods).await;

    // Stop replication before the other tasks, because its last round may have to freeze a volume.
    stop_replication.cancel();
    // An error is a panic, which has been logged.
    let _ = replication.await;

    tasks.shutdown().await;
    if node.stop_reason().is_none() {
        node_lease::renew_before_exit(&node).await;
    }
    Ok(())
}

/// Lets device plugins register, as soon as a pod uses the node's `/var/lib/kubelet`.
async fn serve_device_plugins(node: Arc<KubeletContext>) {
    node.kubelet_dir.prepared().await;
    node.devices
        .run(&node.kubelet_dir.path().join(kubelet_dir::DEVICE_PLUGINS))
        .await;
}

/// Lets CSI drivers and DRA drivers register, as soon as a pod uses the node's `/var/lib/kubelet`.
async fn serve_drivers(node: Arc<KubeletContext>) {
    let handlers: [&dyn plugin_registry::PluginHandler; 2] = [&node.volumes, &node.dra.plugins];
    tokio::join!(
        plugin_registry::follow(&node.kubelet_dir, &handlers, &node.volumes.registering),
        node.dra.plugins.wipe_slices_of_missing_drivers(),
    );
}

/// Fails if the local volumes have a disk of their own, and that disk is not mounted.
fn require_volumes_disk(data_dir: &Path) -> Result<(), KubeletError> {
    let path = volume_store::loop_volume::directory(data_dir);
    hostfs::data_disks::require_mounted(&path)
        .map_err(|source| KubeletError::State { path, source })
}

/// Creates the directory of pods. It contains Secrets, so other users of the host get no access;
/// containers access their volumes through mounts.
fn create_pods_dir(data_dir: &Path) -> Result<(), KubeletError> {
    let path = data_dir.join("pods");
    std::fs::create_dir_all(&path)
        .and_then(|()| std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o700)))
        .map_err(|source| KubeletError::State { path, source })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_dir_is_accessible_only_by_root() {
        let folder = tempfile::tempdir().unwrap();
        let pods = folder.path().join("pods");
        std::fs::create_dir(&pods).unwrap();
        std::fs::set_permissions(&pods, std::fs::Permissions::from_mode(0o755)).unwrap();
        create_pods_dir(folder.path()).unwrap();
        assert_eq!(
            std::fs::metadata(&pods).unwrap().permissions().mode() & 0o777,
            0o700
        );
    }
}
