//! Volumes that a driver provides: attachment, staging, publishing, expansion and usage
//! (docs/adr/023).
//!
//! The terms come from CSI. A volume is *attached* to the node by a controller, *staged* once for
//! the node, and *published* for each pod at a *target* path. The [`MountTable`] records each step
//! before it is made, so that a restarted agent can undo it.
//!
//! Their mounts are in the node's `/var/lib/kubelet`, never in the directory of a pod, and nothing
//! there is deleted recursively. So removing a pod cannot delete the data of a volume.

mod attachment;
mod csi;
pub(crate) mod driver;
mod host_path;
mod local_path;
mod loop_volume;
mod monitor;
pub(crate) mod mount;
mod nfs;
mod ownership;
mod publish;
mod refresh;
mod release_snapshot;
pub(crate) mod replicated;
pub(crate) mod shared;
mod unpublish;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use api_typed::local_volume;
use api_typed::object::ObjectKey;
use atomic_file::{Access, Durability};
use nodeagent_core::replication::assignments::Assignments;
use nodeagent_core::volume::auto_expand::FullnessWatch;
use nodeagent_core::volume::mount_table::MountTable;
use nodeagent_core::volume::policy::{DriverPolicy, UnsupportedMode};
use nodeagent_core::volume::spec::{ClaimError, HOST_PATH_DRIVER, LOCAL_DRIVER, NFS_DRIVER};
use nodeagent_core::volume::usage::VolumeUsage;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, OwnedMutexGuard};
use tokio_util::task::TaskTracker;
use volume_store::loop_volume::Freezer;

use self::driver::{DriverError, NodeDriver, Request};
use self::loop_volume::Sources;
use self::monitor::Monitor;
pub(crate) use self::publish::PodVolume;
pub use self::unpublish::unmount_volumes;
use crate::config::KubeletConfig;
use crate::kubelet_dir::KubeletDir;
use crate::local_disk::LocalDisk;

/// File in the node's state directory with the [`MountTable`].
const TABLE_FILE: &str = "volume-mounts.json";
/// Maximum duration of a call to a driver, as in the kubelet.
const DRIVER_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum time to wait for a driver that may be registering.
const REGISTRATION_WAIT: Duration = Duration::from_secs(10);

/// Drivers and volumes of one node.
pub(crate) struct VolumeManager {
    /// Disk of the volumes of the built-in provisioner.
    pub(crate) local_disk: Arc<LocalDisk>,
    /// Volumes that the node sends to their replicas.
    pub(crate) sources: Sources,
    /// Evidence that local volumes cannot be used.
    pub(crate) monitor: Arc<Monitor>,
    /// Freezes the file systems of local volumes.
    pub(crate) freezer: Arc<Freezer>,
    /// Origin of the times of replicated volumes.
    pub(crate) started: Instant,
    config: KubeletConfig,
    client: client::Client,
    informers: client::InformerFactory,
    recorder: client::event_recorder::EventRecorder,
    dir: Arc<KubeletDir>,
    state: Mutex<State>,
    /// Locked while the table is saved. `state` is unlocked meanwhile, so that a stalled disk does
    /// not block the readers of `state`.
    table_file: Mutex<()>,
    /// Serializes the calls to the fence, so that the last one has the latest leases.
    fence_update: Mutex<()>,
    /// Serializes the updates of the Node and the CSINode.
    node_update: tokio::sync::Mutex<()>,
    /// Notified when a driver has registered, or a volume was attached, restored or released.
    pub(crate) became_available: Notify,
    /// Notified when a volume was released, or the copy of a replicated one has a result.
    pub(crate) replication_changed: Notify,
    /// Notified when `volumesInUse` of the node may be outdated.
    released: Notify,
    /// Notified when a claim asks to be expanded when it fills.
    auto_expand_requested: Notify,
    /// First attempts of plugins to register. It is closed when the plugin registry has been read.
    pub(crate) registering: TaskTracker,
}

#[derive(Default)]
struct State {
    table: MountTable,
    assignments: Assignments,
    built_in: BTreeMap<&'static str, Arc<dyn NodeDriver>>,
    /// CSI drivers in the order of their registration. During an upgrade, a driver can have two
    /// sockets.
    plugins: Vec<csi::Plugin>,
    /// Staging paths that this process has staged.
    staged: BTreeSet<PathBuf>,
    /// Volumes that this process has published, by pod uid and volume name. Volumes of an earlier
    /// process are published again, because the host may have restarted.
    published: BTreeMap<(String, String), Arc<Published>>,
    /// Time that snapshots have delayed each pod, by its uid.
    snapshot_delays: BTreeMap<String, Duration>,
    /// Locks by unique volume name.
    locks: BTreeMap<String, Weak<tokio::sync::Mutex<()>>>,
}

/// Volume that containers can mount.
pub(crate) struct Published {
    /// Arguments with which it was published, without secrets and without the attributes of the
    /// pod.
    pub(crate) request: Request,
    policy: DriverPolicy,
    /// `None` for an inline volume, which has no claim.
    claim_state: Option<Mutex<ClaimState>>,
}

/// What this node remembers about the volume of a claim between two refreshes.
struct ClaimState {
    key: ObjectKey,
    /// Size to which this node has expanded the volume.
    bytes: i64,
    /// Whether an App had requested a snapshot when the pod asked for the volume.
    has_snapshot_request: bool,
    /// Last measurement. `None` if it has failed, or the driver reports no usage.
    usage: Option<VolumeUsage>,
    /// `None` unless the claim asks to be expanded when it fills.
    fullness: Option<FullnessWatch>,
}

/// Cause why a volume cannot be published or unpublished.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MountError {
    #[error(transparent)]
    Api(#[from] client::ClientError),
    #[error(transparent)]
    Claim(#[from] ClaimError),
    #[error(transparent)]
    Disk(#[from] io::Error),
    #[error(transparent)]
    Driver(#[from] DriverError),
    #[error(
        "driver name {0} not found in the list of registered CSI drivers; \
         check its pod on this node"
    )]
    NoDriver(String),
    #[error(transparent)]
    Mode(#[from] UnsupportedMode),
    #[error("{0}")]
    Refused(String),
}

/// Returns the drivers that are part of the agent.
fn built_in_drivers(
    config: &KubeletConfig,
    disk: Arc<LocalDisk>,
    sources: Sources,
    monitor: Arc<Monitor>,
) -> BTreeMap<&'static str, Arc<dyn NodeDriver>> {
    let mut drivers = BTreeMap::<_, Arc<dyn NodeDriver>>::new();
    drivers.insert(
        HOST_PATH_DRIVER,
        Arc::new(host_path::HostPathDriver(config.clone())),
    );
    drivers.insert(
        shared::DRIVER,
        Arc::new(shared::SharedVolumeDriver(config.clone())),
    );
    drivers.insert(LOCAL_DRIVER, Arc::new(local_path::LocalPathDriver));
    drivers.insert(
        NFS_DRIVER,
        Arc::new(nfs::NfsDriver {
            netns: config.netns.clone(),
            denies_egress: config.denies_egress,
        }),
    );
    drivers.insert(
        local_volume::DRIVER,
        Arc::new(loop_volume::LoopVolumeDriver {
            node_dir: config.data_dir.clone(),
            disk,
            sources,
            monitor,
        }),
    );
    drivers
}

// === impl Published ===

impl Published {
    /// Whether the files of the volume belong to the `fsGroup` of its pod.
    pub(crate) fn belongs_to_fs_group(&self) -> bool {
        self.request.fs_group.is_some() || self.policy.changes_ownership(&self.request.volume)
    }
}

// === impl ClaimState ===

impl ClaimState {
    /// Includes the volume in the frequent measurements for automatic expansion.
    fn start_watching_fullness(&mut self) {
        self.fullness.get_or_insert_default();
    }

    fn stop_watching_fullness(&mut self) {
        self.fullness = None;
    }

    fn is_watching_fullness(&self) -> bool {
        self.fullness.is_some()
    }
}

// === impl VolumeManager ===

impl VolumeManager {
    pub(crate) fn new(
        config: &KubeletConfig,
        informers: &client::InformerFactory,
        recorder: client::event_recorder::EventRecorder,
        dir: Arc<KubeletDir>,
    ) -> Self {
        let table = load_table(&config.data_dir);
        let assignments = replicated::load(config);
        let local_disk = Arc::new(LocalDisk::new(&config.data_dir));
        let sources = Sources::default();
        let monitor = Arc::<Monitor>::default();
        let built_in =
            built_in_drivers(config, local_disk.clone(), sources.clone(), monitor.clone());

        Self {
            local_disk,
            sources,
            monitor,
            freezer: Arc::default(),
            started: Instant::now(),
            config: config.clone(),
            client: informers.client().clone(),
            informers: informers.clone(),
            recorder,
            dir,
            state: Mutex::new(State {
                table,
                assignments,
                built_in,
                ..State::default()
            }),
            table_file: Mutex::default(),
            fence_update: Mutex::default(),
            node_update: tokio::sync::Mutex::default(),
            became_available: Notify::new(),
            replication_changed: Notify::new(),
            released: Notify::new(),
            auto_expand_requested: Notify::new(),
            registering: TaskTracker::new(),
        }
    }

    /// Follows the attachments of the node, once a pod has used its `/var/lib/kubelet`.
    pub(crate) async fn run(&self) {
        self.dir.prepared().await;
        self.follow_attachments().await;
    }

    /// Returns a volume of a pod, if it is published.
    pub(crate) fn published(&self, pod_uid: &str, volume: &str) -> Option<Arc<Published>> {
        self.state()
            .published
            .get(&(pod_uid.to_owned(), volume.to_owned()))
            .cloned()
    }

    /// Returns the claim of a local volume, or `None` if the volume is not published for any pod.
    pub(crate) fn claim_of_local_volume(&self, handle: &str) -> Option<ObjectKey> {
        let state = self.state();
        let published = state.published.values().find(|published| {
            let volume = &published.request.volume;
            volume.driver == local_volume::DRIVER && volume.handle == handle
        })?;
        let claim = published.claim_state.as_ref()?.lock();
        Some(claim.key.clone())
    }

    /// Returns the uids of the pods that have volumes to unpublish.
    pub(crate) fn pod_uids(&self) -> BTreeSet<String> {
        self.state()
            .table
            .records()
            .map(|record| record.pod_uid.clone())
            .collect()
    }

    /// Returns the usage of the claims in the Prometheus text format.
    pub(crate) fn metrics(&self) -> String {
        crate::metrics::volumes::render(&self.claim_usage())
    }

    /// Returns the last measured usage of the claims.
    pub(crate) fn claim_usage(&self) -> BTreeMap<ObjectKey, VolumeUsage> {
        let state = self.state();
        let claims = state.published.values().filter_map(|volume| {
            let claim = volume.claim_state.as_ref()?.lock();
            Some((claim.key.clone(), claim.usage?))
        });
        claims.collect()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Returns a driver. If it is unknown, first waits for the plugins that are registering.
    async fn driver(&self, name: &str) -> Result<Arc<dyn NodeDriver>, MountError> {
        if self.find_driver(name).is_none() {
            // A restarted agent may know its pods before their drivers. A timeout needs no
            // handling, because the next lookup then reports the missing driver.
            let _ = tokio::time::timeout(REGISTRATION_WAIT, self.registering.wait()).await;
        }
        self.find_driver(name)
            .ok_or_else(|| MountError::NoDriver(name.to_owned()))
    }

    /// Returns the built-in driver with this name, or else the plugin that registered last.
    fn find_driver(&self, name: &str) -> Option<Arc<dyn NodeDriver>> {
        let state = self.state();
        if let Some(driver) = state.built_in.get(name) {
            return Some(driver.clone());
        }
        let plugin = state.plugins.iter().rfind(|plugin| plugin.name == name)?;
        Some(plugin.driver.clone())
    }

    /// Changes the table and saves it. The change stays in memory even if it cannot be saved.
    fn update_table(&self, change: impl FnOnce(&mut MountTable)) -> io::Result<()> {
        let _file = self.table_file.lock();
        let mut state = self.state();
        change(&mut state.table);
        let content = serde_json::to_vec(&state.table)?;
        drop(state);

        // No sync is needed: no mount outlasts a power failure.
        let path = self.config.data_dir.join(TABLE_FILE);
        atomic_file::write(&path, &content, Access::Umask, Durability::Unsynced)
    }

    /// Waits until no other operation works on a volume.
    async fn lock_volume(&self, unique_name: String) -> Result<OwnedMutexGuard<()>, DriverError> {
        let mutex = {
            let locks = &mut self.state().locks;
            locks.retain(|_, lock| lock.strong_count() > 0);
            let mutex = locks
                .get(&unique_name)
                .and_then(Weak::upgrade)
                .unwrap_or_default();
            locks.insert(unique_name, Arc::downgrade(&mutex));
            mutex
        };

        let busy =
            |_| DriverError::Uncertain("another operation on the volume is in progress".to_owned());
        tokio::time::timeout(DRIVER_TIMEOUT, mutex.lock_owned())
            .await
            .map_err(busy)
    }
}

/// Limits the duration of a call to a driver.
async fn with_timeout<T>(call: driver::DriverFuture<'_, T>) -> Result<T, DriverError> {
    let timed_out = |_| {
        DriverError::Uncertain(format!(
            "the driver did not respond within {DRIVER_TIMEOUT:?}"
        ))
    };
    tokio::time::timeout(DRIVER_TIMEOUT, call)
        .await
        .map_err(timed_out)?
}

fn load_table(state_dir: &Path) -> MountTable {
    let path = state_dir.join(TABLE_FILE);
    match fs::read(&path).and_then(|content| Ok(serde_json::from_slice(&content)?)) {
        Ok(table) => table,
        Err(error) => {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(
                    ?path,
                    %error,
                    "cannot read the list of mounted volumes; it is rebuilt from the pods"
                );
            }
            MountTable::default()
        }
    }
}

#[cfg(test)]
mod tests;
