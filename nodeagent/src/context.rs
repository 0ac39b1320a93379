//! Configuration, clients and caches that all parts of the agent share.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use api_typed::object::{Object as _, ObjectKey};
use client::event_recorder::EventRecorder;
use client::{Client, InformerFactory, ListScope, SharedInformer};
use cri::ContainerRuntime;
use futures::future::BoxFuture;
use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::{Node, Pod};
use nodeagent_core::eviction::NodePressure;
use nodeagent_core::fieldpath::FieldContext;
use nodeagent_core::heartbeat::Acks;
use nodeagent_core::lifecycle::{NodeSettings, NodeStopReason};
use nodeagent_core::node_status::NodeHealth;
use nodeagent_core::stats::StatsCollector;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::task::TaskTracker;
use volume_store::loop_volume::Freezer;

use crate::certificate_manager::CertificateManager;
use crate::config::KubeletConfig;
use crate::confirmations::Confirmations;
use crate::device_manager::DeviceManager;
use crate::dra_manager::DraManager;
use crate::kubelet_dir::KubeletDir;
use crate::lazy_informer::LazyInformer;
use crate::machine;
use crate::metrics::pod_starts::PodStartMetrics;
use crate::metrics::probes::ProbeMetrics;
use crate::object_cache::ReferencedObjects;
use crate::pod_logs::PodLogs;
use crate::token_manager::TokenManager;
use crate::volume_manager::VolumeManager;
use crate::watchdog::{RELIST_THRESHOLD, Watchdog};

/// Configuration, clients and caches that all parts of the agent share.
pub(crate) struct KubeletContext {
    pub(crate) config: KubeletConfig,
    pub(crate) client: Client,
    pub(crate) informers: InformerFactory,
    pub(crate) runtime: Arc<dyn ContainerRuntime>,
    pub(crate) recorder: EventRecorder,
    pub(crate) objects: ReferencedObjects,
    pub(crate) tokens: TokenManager,
    pub(crate) certificates: CertificateManager,
    pub(crate) trust_bundles: LazyInformer<ClusterTrustBundle>,
    pub(crate) devices: Arc<DeviceManager>,
    pub(crate) dra: DraManager,
    pub(crate) logs: PodLogs,
    pub(crate) kubelet_dir: Arc<KubeletDir>,
    pub(crate) volumes: VolumeManager,
    pub(crate) freezer: Arc<Freezer>,
    /// Connections of backups, restores and moves.
    pub(crate) transfers: TaskTracker,
    pub(crate) settings: Arc<NodeSettings>,
    pub(crate) machine: nodeagent_core::node_status::MachineInfo,
    /// Pod IPs by pod uid, so that they need not be requested from the runtime.
    pub(crate) pod_ips: Mutex<BTreeMap<String, Vec<IpAddr>>>,
    /// Pressure conditions of the node, set by the eviction manager.
    pub(crate) pressure: watch::Sender<BTreeSet<NodePressure>>,
    /// Description of the failure of the node's disk. `None` while it works.
    pub(crate) disk_failure: watch::Sender<Option<String>>,
    /// Start of the check of the disk, while that check runs.
    pub(crate) disk_check_started: watch::Sender<Option<Instant>>,
    pub(crate) confirmations: Confirmations,
    /// Servers that acknowledge the heartbeats.
    pub(crate) acks: watch::Sender<Acks>,
    pub(crate) watchdog: Watchdog,
    pub(crate) pod_starts: Mutex<PodStartMetrics>,
    /// Resource usage of the node and its containers.
    pub(crate) stats: Mutex<StatsCollector>,
    pub(crate) probe_metrics: Mutex<ProbeMetrics>,
}

/// Asks the runtime for its sandboxes, containers or images until it answers.
pub(crate) async fn retry_until_listed<'a, T>(
    list: impl Fn() -> BoxFuture<'a, Result<Vec<T>, cri::RuntimeError>>,
) -> Vec<T> {
    loop {
        match list().await {
            Ok(items) => return items,
            Err(error) => {
                tracing::warn!(%error, "cannot get a list from the container runtime, will retry")
            }
        }
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    }
}

// === impl KubeletContext ===

impl KubeletContext {
    pub(crate) fn new(
        config: KubeletConfig,
        client: Client,
        informers: InformerFactory,
        runtime: Arc<dyn ContainerRuntime>,
        recorder: EventRecorder,
    ) -> Arc<Self> {
        let settings = Arc::new(NodeSettings {
            host_ips: config.addresses.clone(),
        });
        let kubelet_dir = Arc::new(KubeletDir::new(&config));
        let objects = ReferencedObjects::new(&client, informers.disk_cache().cloned());
        let volumes =
            VolumeManager::new(&config, &informers, recorder.clone(), kubelet_dir.clone());
        Arc::new(Self {
            machine: machine::machine_info(&config, &runtime.version()),
            tokens: TokenManager::new(client.clone(), objects.saved.clone()),
            objects,
            certificates: CertificateManager::new(&informers, recorder.clone(), &config.node_name),
            trust_bundles: LazyInformer::new(&informers, ListScope::all()),
            devices: DeviceManager::new(&config.data_dir),
            dra: DraManager::new(&config, client.clone()),
            logs: PodLogs::new(&config),
            freezer: volumes.freezer.clone(),
            volumes,
            kubelet_dir,
            config,
            client,
            informers,
            runtime,
            recorder,
            settings,
            transfers: TaskTracker::new(),
            pod_ips: Mutex::default(),
            pressure: watch::Sender::default(),
            disk_failure: watch::Sender::default(),
            disk_check_started: watch::Sender::default(),
            confirmations: Confirmations::default(),
            acks: watch::Sender::default(),
            watchdog: Watchdog::new(RELIST_THRESHOLD),
            pod_starts: Mutex::default(),
            stats: Mutex::default(),
            probe_metrics: Mutex::default(),
        })
    }

    pub(crate) fn pod_ips(&self, pod: &Pod) -> Vec<IpAddr> {
        self.pod_ips
            .lock()
            .get(pod.uid())
            .cloned()
            .unwrap_or_default()
    }

    /// Returns the values that the downward API can show to a pod.
    pub(crate) fn fields<'a>(&'a self, pod: &'a Pod, pod_ips: &'a [IpAddr]) -> FieldContext<'a> {
        let (cpu_milli, memory, disk) = self.machine.allocatable();
        FieldContext {
            pod,
            pod_ips,
            host_ips: &self.config.addresses,
            node_name: &self.config.node_name,
            node_cpu_milli: cpu_milli,
            // Round down to whole KiB, to match the amounts in the status of the Node.
            node_memory: memory / 1024 * 1024,
            node_disk: disk / 1024 * 1024,
        }
    }

    /// Returns the directory with the volumes and other files of a pod, except its logs.
    pub(crate) fn pod_dir(&self, uid: &str) -> PathBuf {
        self.pods_dir().join(uid)
    }

    /// Returns the parent of all pod directories.
    pub(crate) fn pods_dir(&self) -> PathBuf {
        self.config.data_dir.join("pods")
    }

    /// Returns the host file that is mounted at the container's `terminationMessagePath`.
    pub(crate) fn termination_message_path(
        &self,
        pod: &Pod,
        container: &str,
        attempt: u32,
    ) -> PathBuf {
        self.pod_dir(pod.uid())
            .join("containers")
            .join(container)
            .join(attempt.to_string())
    }

    /// Returns why the node stops. `None` while it runs.
    pub(crate) fn stop_reason(&self) -> Option<NodeStopReason> {
        *self.config.stop.borrow()
    }

    /// Returns the informer of this node's Node object.
    pub(crate) fn own_node_informer(&self) -> SharedInformer<Node> {
        self.informers.get(ListScope::name(&self.config.node_name))
    }

    /// Returns the Node object from the cache, unless that was restored from the disk.
    pub(crate) fn own_node(&self) -> Option<Arc<Node>> {
        let nodes = self.own_node_informer().listed_store()?;
        nodes.get_shared(&ObjectKey::cluster(self.config.node_name.as_str()))
    }

    /// Returns what the conditions of the node report.
    pub(crate) async fn health(&self) -> NodeHealth {
        let not_ready = self.not_ready().await;
        NodeHealth {
            pressure: self.pressure.borrow().clone(),
            not_ready,
        }
    }

    /// Returns why the node is not ready. `None` if it is ready.
    pub(crate) async fn not_ready(&self) -> Option<String> {
        let disk_failure = self.disk_failure.borrow().clone();
        if self.stop_reason() == Some(NodeStopReason::HostShutdown) {
            return Some("node is shutting down".to_owned());
        }
        if disk_failure.is_some() {
            return disk_failure;
        }
        self.runtime.network_not_ready().await
    }
}
