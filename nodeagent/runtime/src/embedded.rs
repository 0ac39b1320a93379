//! Embedded container runtime: runs the sandboxes and containers of one node without containerd or
//! runc.
//!
//! A *sandbox* is what the containers of a pod share: namespaces, a cgroup and a network. A *shim*
//! is the parent process of one container; see [`crate::shim`]. A *record* is the JSON file that
//! describes a sandbox or a container.
//!
//! The state on disk is authoritative; memory holds a copy. Each container belongs to its shim, so
//! it keeps running while the agent restarts. See `docs/adr/002-embedded-runtime.md`.

mod allocatable;
mod build_step;
mod cdi;
mod cleanup;
mod container;
mod container_files;
mod metadata;
mod metrics;
mod network_hook;
mod oci_spec;
mod root_fs;
mod sandbox;
mod seccomp;
mod seed;
mod shim_client;
mod signals;
mod stop;
mod streaming;
mod user_namespace;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cri::build::{PAUSE_IMAGE, StepConfig, StepExit};
use cri::{
    AuthConfig, CgroupResources, ContainerConfig, ContainerId, ContainerRuntime, ContainerStats,
    ContainerStatus, ExecRequest, ExecSyncResponse, Image, NodeLimits, NodeStats, RuntimeError,
    RuntimeEvent, RuntimeFuture, SandboxConfig, SandboxId, SandboxStatus, StreamSession,
    VolumeSeed,
};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::{RwLock, broadcast, watch};

use crate::cgroup::{CgroupManager, NodeResources};
pub use cleanup::{PurgeError, has_state, kill_processes, purge};
use image_store::{ImageError, ImageStore};
use metadata::{ContainerPhase, ContainerRecord, RuntimePaths, SandboxRecord};
pub use network_hook::{NetworkHook, NetworkHookError};
use pod_network::{ExistingPod, NetworkError, PodNetwork};

/// Configuration of a node's runtime.
#[derive(Clone)]
pub struct EmbeddedRuntimeConfig {
    /// Directory of the runtime's state.
    pub state_dir: PathBuf,
    /// Image store of the node.
    pub images: Arc<ImageStore>,
    /// Network namespace of the node. `None` for the host's.
    pub netns: Option<PathBuf>,
    /// The node's cgroup path, such as `/orlop/node-1`.
    pub cgroup_root: String,
}

/// Settings that [`purge`] needs, stored in the state directory.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct RuntimeStateFile {
    netns: Option<PathBuf>,
    cgroup_root: String,
}

const STATE_FILE: &str = "runtime.json";
/// Maximum time for which the removal of an image waits for containers that are being created.
/// Further containers wait behind the removal, so it gives up, and keeps the image.
const IMAGE_REMOVAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Error of opening the runtime.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The state directory or the cgroups are unusable.
    #[error("cannot open the container runtime's state: {0}")]
    State(#[from] io::Error),
    /// The node's network namespace is unusable.
    #[error(transparent)]
    Network(#[from] NetworkError),
}

/// Container record with its current phase.
#[derive(Clone)]
struct ContainerEntry {
    record: ContainerRecord,
    phase: ContainerPhase,
}

impl ContainerEntry {
    fn is_running(&self) -> bool {
        matches!(self.phase, ContainerPhase::Running { .. })
    }
}

#[derive(Default)]
struct RuntimeState {
    sandboxes: BTreeMap<String, SandboxRecord>,
    containers: BTreeMap<String, ContainerEntry>,
}

/// Container runtime of one node.
pub struct EmbeddedRuntime {
    /// Lets background tasks access the runtime without keeping it alive.
    weak_self: std::sync::Weak<EmbeddedRuntime>,
    config: EmbeddedRuntimeConfig,
    paths: RuntimePaths,
    boot_id: String,
    cgroups: CgroupManager,
    resources: Arc<NodeResources>,
    /// Memory limit of all pods together, in bytes. The kernel rejects it while they use more.
    pods_memory_limit: Mutex<Option<u64>>,
    default_pids_limit: Option<i64>,
    zygote: shim_client::ZygoteClient,
    network: PodNetwork,
    network_hook: OnceLock<Box<dyn NetworkHook>>,
    state: Mutex<RuntimeState>,
    /// Shared from the lookup of an image until its container is in `state`. The removal of an
    /// image takes the lock exclusively, so that it sees every container that needs the image.
    image_use: Arc<RwLock<()>>,
    events: broadcast::Sender<RuntimeEvent>,
    /// Whether containers that cannot react to their stop signal are killed without waiting for the
    /// grace period.
    kills_unresponsive: AtomicBool,
    /// Number of container and sandbox changes so far. Wakes tasks that wait for an exit.
    changes: watch::Sender<u64>,
}

/// Wraps an error; `context` says what failed.
fn internal<E: std::fmt::Display>(context: &str) -> impl FnOnce(E) -> RuntimeError + use<'_, E> {
    move |error| RuntimeError::Internal(format!("{context}: {error}"))
}

/// Converts an error of the pod network.
fn network_error(error: NetworkError) -> RuntimeError {
    RuntimeError::Internal(error.to_string())
}

/// Runs blocking work on a thread of tokio's blocking pool, in the caller's span.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, RuntimeError> + Send + 'static,
) -> Result<T, RuntimeError> {
    let span = tracing::Span::current();
    tokio::task::spawn_blocking(move || span.in_scope(work))
        .await
        .map_err(|error| RuntimeError::Internal(error.to_string()))?
}

// === impl EmbeddedRuntime ===

impl EmbeddedRuntime {
    /// Opens the node's state. Takes over running containers, marks containers without a shim as
    /// exited, and deletes incomplete records.
    ///
    /// # Errors
    /// If the state directory, the cgroups or the node's network namespace are unusable.
    pub fn open(
        config: EmbeddedRuntimeConfig,
    ) -> BoxFuture<'static, Result<Arc<EmbeddedRuntime>, OpenError>> {
        Box::pin(Self::load(config))
    }

    async fn load(config: EmbeddedRuntimeConfig) -> Result<Arc<EmbeddedRuntime>, OpenError> {
        // The path must be absolute, because shims have a different working directory.
        std::fs::create_dir_all(&config.state_dir)?;
        let config = EmbeddedRuntimeConfig {
            state_dir: config.state_dir.canonicalize()?,
            ..config
        };
        let paths = RuntimePaths::new(&config.state_dir);
        let boot_id = metadata::boot_id()?;

        for dir in [paths.containers(), paths.sandboxes()] {
            std::fs::create_dir_all(&dir)?;
            // Container files include setuid programs and secrets: keep other users of the host
            // out.
            std::fs::set_permissions(&dir, std::os::unix::fs::PermissionsExt::from_mode(0o700))?;
        }

        // Load the records, and delete the directories that have no valid record.
        let (sandboxes, broken_sandboxes) = paths.load_sandboxes()?;
        let (containers, broken_containers) = paths.load_containers()?;
        for dir in broken_sandboxes.iter().chain(&broken_containers) {
            hostfs::mounts::unmount_below(dir)?;
            // The deletion of a container may have been interrupted after its record was deleted.
            hostfs::remove_tree(dir)?;
        }

        let state_file = RuntimeStateFile {
            netns: config.netns.clone(),
            cgroup_root: config.cgroup_root.clone(),
        };
        metadata::write_if_changed(&config.state_dir.join(STATE_FILE), &state_file)?;

        let cgroups = CgroupManager::detect()?;
        let shims_cgroup = format!("{}/shims", config.cgroup_root);
        cgroups
            .create(&shims_cgroup, &CgroupResources::default())
            .map_err(io::Error::other)?;
        let default_pids_limit = cgroups.limit_processes(&config.cgroup_root);

        // The pod network takes over the addresses of the sandboxes that still exist.
        let alive = sandboxes
            .iter()
            .filter(|sandbox| paths.is_alive(sandbox, &boot_id));
        let pods = alive.map(ExistingPod::from);
        let network = PodNetwork::open(config.netns.as_deref(), pods.collect()).await?;

        let runtime = Arc::new_cyclic(|weak_self| EmbeddedRuntime {
            weak_self: weak_self.clone(),
            zygote: shim_client::ZygoteClient::new(cgroups.dirs(&shims_cgroup)),
            resources: Arc::new(NodeResources::detect(
                &cgroups,
                &config.cgroup_root,
                config.netns.is_some(),
            )),
            pods_memory_limit: Mutex::default(),
            paths,
            boot_id,
            cgroups,
            default_pids_limit,
            network,
            network_hook: OnceLock::new(),
            config,
            state: Mutex::default(),
            image_use: Arc::default(),
            events: broadcast::channel(1024).0,
            kills_unresponsive: AtomicBool::new(false),
            changes: watch::channel(0).0,
        });

        runtime.restore(sandboxes, containers).await;
        Ok(runtime)
    }

    async fn restore(&self, sandboxes: Vec<SandboxRecord>, containers: Vec<ContainerRecord>) {
        for mut sandbox in sandboxes {
            if sandbox.ready && !self.paths.is_alive(&sandbox, &self.boot_id) {
                sandbox.ready = false;
                if let Err(error) = self.paths.save_sandbox(&sandbox) {
                    tracing::warn!(sandbox = sandbox.id, %error, "cannot save that a sandbox is not ready");
                }
            }
            if sandbox.ready
                && let Err(error) = self.attach_to_lan(&sandbox).await
            {
                tracing::error!(sandbox = sandbox.id, %error, "cannot renew the DHCP leases of a pod; delete the pod");
            }
            self.lock().sandboxes.insert(sandbox.id.clone(), sandbox);
        }

        for record in containers {
            let id = record.id.clone();
            let phase = self
                .paths
                .phase(&id, &self.boot_id)
                .unwrap_or_else(|| self.handle_lost_shim(&record));
            self.remove_task_file(&id, &phase);
            let running = matches!(phase, ContainerPhase::Running { .. });
            self.lock()
                .containers
                .insert(id.clone(), ContainerEntry { record, phase });
            if running {
                self.watch_exit(id);
            }
        }

        self.remove_build_steps().await;
        self.update_class_weights().await;
    }

    /// Returns the pod network. Until it has a pod CIDR, only pods with `hostNetwork` can run.
    pub fn network(&self) -> &PodNetwork {
        &self.network
    }

    /// Returns the node's image store.
    pub fn images(&self) -> &Arc<ImageStore> {
        &self.config.images
    }

    /// Returns the default for [`CgroupResources::pids_limit`] of a pod: 15% of the processes and
    /// threads that this host can have. `None` if the host has no cgroup controller for them.
    pub fn default_pids_limit(&self) -> Option<i64> {
        self.default_pids_limit
    }

    /// From now on, kills containers that cannot react to their stop signal, instead of waiting for
    /// their grace period. For a local cluster that stops: no other pod or client needs them any
    /// more.
    pub fn kill_unresponsive_containers(&self) {
        self.kills_unresponsive.store(true, Ordering::Relaxed);
    }

    /// Shuts the runtime down. Unless `keep_containers` is set, kills all containers and removes
    /// their mounts, network devices and cgroups; only the records stay on disk.
    pub fn shutdown(&self, keep_containers: bool) -> BoxFuture<'_, ()> {
        Box::pin(self.release_sandboxes(keep_containers))
    }

    async fn release_sandboxes(&self, keep_containers: bool) {
        if keep_containers {
            return self.zygote.stop();
        }

        let ids: Vec<String> = self.lock().sandboxes.keys().cloned().collect();
        let stops = ids.iter().map(|id| self.stop_sandbox_inner(id));
        for outcome in futures::future::join_all(stops).await {
            if let Err(error) = outcome {
                tracing::warn!(%error, "cannot stop a sandbox");
            }
        }
        self.zygote.stop();

        if let Err(error) = self.network.remove().await {
            tracing::warn!(%error, "cannot remove the pod network");
        }

        let cgroups = self.cgroups.clone();
        let root = self.config.cgroup_root.clone();
        let removed = blocking(move || {
            cleanup::remove_cgroups(&cgroups, &root).map_err(internal("cannot remove the cgroups"))
        })
        .await;
        if let Err(error) = removed {
            tracing::warn!(%error, "cannot clean up after the node's containers");
        }
    }

    fn lock(&self) -> MutexGuard<'_, RuntimeState> {
        self.state.lock()
    }

    fn is_running(&self, id: &str) -> bool {
        self.lock()
            .containers
            .get(id)
            .is_some_and(ContainerEntry::is_running)
    }

    /// Returns the ids of the containers whose records match.
    fn container_ids(&self, matches: impl Fn(&ContainerRecord) -> bool) -> Vec<String> {
        self.lock()
            .containers
            .values()
            .filter(|container| matches(&container.record))
            .map(|container| container.record.id.clone())
            .collect()
    }

    /// Returns the id and the cgroup of each running container.
    fn running_cgroups(&self) -> Vec<(String, String)> {
        let state = self.lock();
        let running = state
            .containers
            .values()
            .filter(|container| container.is_running());
        running
            .map(|container| {
                (
                    container.record.id.clone(),
                    container.record.cgroup_path.clone(),
                )
            })
            .collect()
    }

    /// Wakes tasks that wait for a container and reports the change to the agent.
    fn notify_changed(&self, pod_uid: &str) {
        self.changes.send_modify(|count| *count += 1);
        // Fails only if there are no subscribers.
        let _ = self.events.send(RuntimeEvent {
            pod_uid: pod_uid.to_owned(),
        });
    }
}

impl ContainerRuntime for EmbeddedRuntime {
    fn version(&self) -> String {
        format!("orlop://{}", env!("CARGO_PKG_VERSION"))
    }

    fn network_not_ready(&self) -> BoxFuture<'_, Option<String>> {
        async {
            if self.network.is_ready().await {
                return None;
            }
            Some(format!(
                "container runtime network not ready: NetworkReady=false \
                 reason:NetworkPluginNotReady message:{}",
                NetworkError::NoPodCidr
            ))
        }
        .boxed()
    }

    fn run_sandbox(&self, config: SandboxConfig) -> RuntimeFuture<'_, SandboxStatus> {
        self.run_sandbox_inner(config).boxed()
    }

    fn stop_sandbox<'a>(&'a self, id: &'a SandboxId) -> RuntimeFuture<'a, ()> {
        self.stop_sandbox_inner(&id.0).boxed()
    }

    fn remove_sandbox<'a>(&'a self, id: &'a SandboxId) -> RuntimeFuture<'a, ()> {
        self.remove_sandbox_inner(&id.0).boxed()
    }

    fn list_sandboxes(&self) -> RuntimeFuture<'_, Vec<SandboxStatus>> {
        let list = self
            .lock()
            .sandboxes
            .values()
            .map(SandboxStatus::from)
            .collect();
        futures::future::ready(Ok(list)).boxed()
    }

    fn network_namespace<'a>(&'a self, id: &'a SandboxId) -> RuntimeFuture<'a, Option<PathBuf>> {
        let netns = match self.lock().sandboxes.get(&id.0) {
            Some(sandbox) if sandbox.host_network => Ok(sandbox.netns.clone()),
            Some(sandbox) => Ok(Some(self.paths.sandbox(&sandbox.id).join("ns/net"))),
            None => Err(RuntimeError::NotFound {
                what: format!("sandbox {}", id.0),
            }),
        };
        futures::future::ready(netns).boxed()
    }

    fn parent_interfaces(&self) -> RuntimeFuture<'_, Vec<String>> {
        async {
            self.network
                .lan
                .parents()
                .await
                .map_err(|error| network_error(error.into()))
        }
        .boxed()
    }

    fn network_status(&self, pod_uid: &str) -> Vec<cri::NetworkStatus> {
        self.interfaces_of(pod_uid).unwrap_or_default()
    }

    fn create_container<'a>(
        &'a self,
        sandbox: &'a SandboxId,
        config: ContainerConfig,
    ) -> RuntimeFuture<'a, ContainerId> {
        self.create_container_inner(&sandbox.0, config).boxed()
    }

    fn seed_volume(&self, seed: VolumeSeed) -> RuntimeFuture<'_, bool> {
        self.seed_volume_inner(seed).boxed()
    }

    fn app_armor_obstacle(&self) -> Option<String> {
        let obstacle = crate::app_armor::find_parser().err()?;
        Some(obstacle.to_string())
    }

    fn hard_rlimit(&self, name: &str) -> Option<u64> {
        // Shims inherit the limits of this process.
        crate::shim::rlimits::hard_limit(name).ok()
    }

    fn start_container<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, ()> {
        self.start_container_inner(&id.0).boxed()
    }

    fn stop_container<'a>(&'a self, id: &'a ContainerId, grace: Duration) -> RuntimeFuture<'a, ()> {
        self.stop_container_inner(&id.0, grace).boxed()
    }

    fn resize_container<'a>(
        &'a self,
        id: &'a ContainerId,
        container: CgroupResources,
        pod: CgroupResources,
    ) -> RuntimeFuture<'a, ()> {
        self.resize_container_inner(&id.0, container, pod).boxed()
    }

    fn remove_container<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, ()> {
        self.remove_container_inner(&id.0).boxed()
    }

    fn list_containers(&self) -> RuntimeFuture<'_, Vec<ContainerStatus>> {
        let state = self.lock();
        let containers = state
            .containers
            .values()
            .filter(|container| !container.record.is_build_step);
        let list = containers.map(container::status).collect();
        futures::future::ready(Ok(list)).boxed()
    }

    fn reopen_log<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, ()> {
        self.reopen_log_inner(&id.0).boxed()
    }

    fn exec_sync<'a>(
        &'a self,
        id: &'a ContainerId,
        command: Vec<String>,
        timeout: Duration,
    ) -> RuntimeFuture<'a, ExecSyncResponse> {
        async move { streaming::exec_sync(&self.running_dir(&id.0)?, command, timeout).await }
            .boxed()
    }

    fn exec<'a>(
        &'a self,
        id: &'a ContainerId,
        config: ExecRequest,
    ) -> RuntimeFuture<'a, StreamSession> {
        async move { streaming::exec(&self.running_dir(&id.0)?, config).await }.boxed()
    }

    fn attach<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, StreamSession> {
        async move { streaming::attach(&self.running_dir(&id.0)?).await }.boxed()
    }

    fn run_build_step<'a>(
        &'a self,
        sandbox: &'a SandboxId,
        step: StepConfig,
        files: Vec<cri::Mount>,
        output: futures::channel::mpsc::Sender<bytes::Bytes>,
    ) -> RuntimeFuture<'a, StepExit> {
        self.run_build_step_inner(&sandbox.0, step, files, output)
            .boxed()
    }

    fn id_mapping(&self, sandbox: &SandboxId) -> Option<cri::IdMapping> {
        self.lock().sandboxes.get(&sandbox.0)?.user_namespace
    }

    fn stats(&self) -> RuntimeFuture<'_, Vec<ContainerStats>> {
        let running = self.running_cgroups();
        let cgroups = self.cgroups.clone();
        let usage = move |(id, path): (String, String)| cgroups.usage(ContainerId(id), &path);
        blocking(move || Ok(running.into_iter().map(usage).collect())).boxed()
    }

    fn metrics(&self) -> RuntimeFuture<'_, Vec<cri::metrics::CgroupMetrics>> {
        self.read_metrics().boxed()
    }

    fn container_metrics(&self, id: &ContainerId) -> Option<cri::metrics::CgroupMetrics> {
        let cgroup = {
            let state = self.lock();
            let container = state.containers.get(&id.0)?;
            if !container.is_running() {
                return None;
            }
            container.record.cgroup_path.clone()
        };
        Some(cri::metrics::CgroupMetrics {
            id: id.0.clone(),
            ..self.cgroups.metrics(&cgroup)
        })
    }

    fn container_user(&self, id: &ContainerId) -> Option<cri::ContainerUser> {
        let path = self
            .paths
            .container(&id.0)
            .join(crate::shim::bundle::STARTED_FILE);
        metadata::read::<crate::shim::bundle::StartRecord>(&path)?.user
    }

    fn container_dir(&self, id: &ContainerId) -> Option<PathBuf> {
        if !self.lock().containers.contains_key(&id.0) {
            return None;
        }
        Some(self.paths.container(&id.0))
    }

    fn node_stats(&self) -> RuntimeFuture<'_, NodeStats> {
        let resources = Arc::clone(&self.resources);
        blocking(move || Ok(resources.usage())).boxed()
    }

    fn node_limits(&self) -> NodeLimits {
        NodeLimits {
            cpu_milli: self.resources.cpu_millis().try_into().ok(),
            memory_bytes: self
                .resources
                .memory_limit()
                .and_then(|bytes| bytes.try_into().ok()),
            pids: self.cgroups.max_processes(),
        }
    }

    fn limit_pods(&self, resources: CgroupResources) -> RuntimeFuture<'_, ()> {
        self.limit_pods_inner(resources).boxed()
    }

    fn limit_builds(&self, spare: u64) -> RuntimeFuture<'_, u64> {
        self.limit_builds_inner(spare).boxed()
    }

    fn available_memory(&self) -> Option<u64> {
        self.available_memory_inner()
    }

    fn events(&self) -> BoxStream<'static, RuntimeEvent> {
        futures::stream::unfold(self.events.subscribe(), |mut receiver| async move {
            loop {
                match receiver.recv().await {
                    Ok(event) => return Some((event, receiver)),
                    Err(broadcast::error::RecvError::Lagged(count)) => {
                        tracing::debug!(count, "a subscriber is too slow; skipping runtime events");
                    }
                    Err(broadcast::error::RecvError::Closed) => return None,
                }
            }
        })
        .boxed()
    }

    fn image_status<'a>(&'a self, reference: &'a str) -> RuntimeFuture<'a, Option<Image>> {
        async move {
            if reference == PAUSE_IMAGE {
                return Ok(Some(root_fs::pause_image()));
            }
            let lookup = self.config.images.find_or_pack(reference).await;
            let record = lookup.map_err(|error| error.into_runtime(reference))?;
            Ok(record.map(|record| record.status(reference)))
        }
        .boxed()
    }

    fn pull_image<'a>(
        &'a self,
        reference: &'a str,
        auth: Option<AuthConfig>,
    ) -> RuntimeFuture<'a, Image> {
        async move {
            if reference == PAUSE_IMAGE {
                return Ok(root_fs::pause_image());
            }
            let pulled = self.config.images.pull(reference, auth).await;
            pulled
                .map(|record| record.status(reference))
                .map_err(|error| error.into_runtime(reference))
        }
        .boxed()
    }

    fn list_images(&self) -> RuntimeFuture<'_, Vec<Image>> {
        // The index of the images can be locked by a thread that waits for the disk.
        let records = hostfs::blocking::run(|| self.config.images.list());
        let list = records
            .iter()
            .map(|record| Image::from(record.as_ref()))
            .collect();
        futures::future::ready(Ok(list)).boxed()
    }

    fn remove_image<'a>(&'a self, id: &'a str) -> RuntimeFuture<'a, ()> {
        async move {
            let lookup = self
                .config
                .images
                .find(id)
                .map_err(|error| error.into_runtime(id))?;
            let Some(record) = lookup else { return Ok(()) };

            let exclusive = Arc::clone(&self.image_use).write_owned();
            let Ok(exclusive) = tokio::time::timeout(IMAGE_REMOVAL_TIMEOUT, exclusive).await else {
                return Err(RuntimeError::Internal(format!(
                    "image {id} may be in use by a container that is being created"
                )));
            };
            if let Some(container) = self.container_with_image(&record.id) {
                return Err(RuntimeError::Internal(format!(
                    "image {id} is in use by container {container}"
                )));
            }

            let images = Arc::clone(&self.config.images);
            let id = id.to_owned();
            blocking(move || {
                let removed = images.remove_record(&record.id);
                // The deletion of the files can take minutes.
                drop(exclusive);
                match removed.and_then(|()| images.collect_garbage()) {
                    Err(ImageError::NotFound(_)) | Ok(()) => Ok(()),
                    Err(error) => Err(error.into_runtime(&id)),
                }
            })
            .await
        }
        .boxed()
    }
}
