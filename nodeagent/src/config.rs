//! Configuration of a node agent.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api_typed::heartbeat::{GatewayProgress, NodeUsage};
use api_typed::observation::{FailedLookup, PolicyDrop};
use cri::build::BuildPod;
pub use cri::fence::{PodAccess, PodFence};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Taint;
use nodeagent_core::eviction::EvictionConfig;
use nodeagent_core::lifecycle::NodeStopReason;
use nodeagent_core::network_files::DnsConfig;
use nodeagent_core::node_shutdown::ShutdownGracePeriods;
use nodeagent_core::reservation::Reserved;
use tokio::io::DuplexStream;
use tokio::sync::watch;

/// Default of [`KubeletConfig::max_pods`], as in Kubernetes.
pub const DEFAULT_MAX_PODS: i64 = 110;
/// Directory of a node with the logs of its pods.
pub(crate) const VAR_LOG: &str = "/var/log";
/// Directory of a node with the sockets of its plugins and the mounts of its drivers.
pub(crate) const KUBELET_DIR: &str = "/var/lib/kubelet";
/// [`KUBELET_DIR`] of a node that shares its host, in its state directory.
pub(crate) const OWN_KUBELET_DIR: &str = "kubelet";

/// Configuration of a node agent.
#[derive(Clone, Debug)]
pub struct KubeletConfig {
    /// Name of the node.
    pub node_name: String,
    /// Whether the kubelet of Kubernetes runs the pods, and the agent only provides their network
    /// and the tunnel.
    pub has_external_kubelet: bool,
    /// Directory of the node's state.
    pub data_dir: PathBuf,
    /// Existing file in `data_dir` whose content does not matter, to detect a failed or hung disk.
    /// `None`: no check.
    pub disk_check_file: Option<PathBuf>,
    /// IP addresses of the node. The first one is the primary address.
    pub addresses: Vec<IpAddr>,
    /// Further addresses of type `InternalIP`, which pods do not get as their host IPs.
    pub further_addresses: Vec<IpAddr>,
    /// Addresses that the node reports as `ExternalIP`.
    pub external_addresses: Vec<IpAddr>,
    /// Kubelet port on the primary address, for monitoring. `None`: the agent opens no port.
    pub port: Option<u16>,
    /// Network namespace of the node. `None` means the agent's own namespace.
    pub netns: Option<PathBuf>,
    /// Whether pods must not reach anything outside the cluster, such as an NFS server.
    pub denies_egress: bool,
    /// IP addresses of the cluster DNS.
    pub cluster_dns: Vec<IpAddr>,
    /// Cluster domain, such as `cluster.local`.
    pub cluster_domain: String,
    /// Content of `/etc/resolv.conf` for pods with `dnsPolicy: Default`. New containers get the
    /// current one.
    pub resolv_conf: watch::Receiver<String>,
    /// Maximum number of pods on the node.
    pub max_pods: i64,
    /// Resources that are reserved for the system, and are therefore not allocatable to pods.
    pub reserved: Reserved,
    /// Maximum number of processes and threads of each pod. `None`: no limit.
    pub pod_pids_limit: Option<i64>,
    /// Thresholds of node pressure.
    pub eviction: EvictionConfig,
    /// CPU capacity in millicores. `None`: all that the node may use.
    pub cpu_milli: Option<i64>,
    /// Memory capacity in bytes. `None`: all that the node may use.
    pub memory_bytes: Option<i64>,
    /// Additional labels of the node.
    pub labels: BTreeMap<String, String>,
    /// Taints with which the node is registered.
    pub taints: Vec<Taint>,
    /// Progress of the node's gateway, which each heartbeat carries.
    pub gateway_progress: watch::Receiver<GatewayProgress>,
    /// Highest resource version of EndpointSlices that the service proxy has in effect. `None` if
    /// this process runs no proxy.
    pub proxy_revision: Option<watch::Receiver<u64>>,
    /// Set when the node stops: the agent then stops all pods.
    pub stop: watch::Receiver<Option<NodeStopReason>>,
    /// Time that the pods have when the node stops.
    pub shutdown_grace_periods: ShutdownGracePeriods,
    /// Servers to which the agent keeps a tunnel. Without one, exec, attach and logs do not work.
    pub tunnels: watch::Receiver<Vec<TunnelConfig>>,
    /// Measured usage of the node, which each heartbeat carries.
    pub usage: watch::Receiver<Option<NodeUsage>>,
    /// Nodes that have stopped answering the probes of this node, which each heartbeat carries.
    pub unreachable_nodes: watch::Receiver<BTreeSet<String>>,
    /// Notified when the clock of a server was set. The tokens of pods are then requested again.
    pub server_clock_steps: watch::Receiver<()>,
    /// Source of `/metrics/gateway`.
    pub gateway_metrics: MetricsSource,
    /// Source of the observations of the network, for `orlop why`.
    pub network_observer: Option<Arc<dyn NetworkObserver>>,
    /// Packet filter for the pods of replicated volumes. Without it, the node cannot isolate them.
    pub pod_fence: Option<Arc<dyn PodFence>>,
    /// Blob store and builder. Without them, the node neither keeps nor builds images for the
    /// cluster.
    pub image_services: Option<Arc<dyn ImageServices>>,
}

/// Services for the images of the cluster, to which the servers connect through the tunnel.
pub trait ImageServices: std::fmt::Debug + Send + Sync {
    /// Serves one connection to the HTTP API for blobs.
    fn serve_blobs(&self, connection: DuplexStream) -> BoxFuture<'static, ()>;
    /// Runs one build, until it has ended or its connection is closed.
    fn serve_build(
        &self,
        pod: Arc<dyn BuildPod>,
        connection: DuplexStream,
    ) -> BoxFuture<'static, ()>;
    /// Returns whether new containers may use a stored image. They may not if the image belongs to
    /// a namespace that was deleted.
    fn is_image_usable<'a>(&'a self, id: &'a str) -> BoxFuture<'a, bool>;
    /// Returns whether `name` is a tag in the cluster's registry that now points to another image
    /// than the stored image.
    fn has_tag_moved<'a>(&'a self, name: &'a str) -> BoxFuture<'a, bool>;
}

/// What the DNS server, the packet filter and the gateway of a node have observed recently.
pub trait NetworkObserver: std::fmt::Debug + Send + Sync {
    /// Returns the names that a pod with the domains `search` could not resolve. `None` if another
    /// process serves DNS.
    fn failed_lookups(&self, pod: &[IpAddr], search: &[String]) -> Option<Vec<FailedLookup>>;
    /// Returns the packets from and to a pod that NetworkPolicies have dropped. Blocks.
    ///
    /// # Errors
    /// If the records of the packet filter cannot be read.
    fn policy_drops(&self, pod: &[IpAddr]) -> io::Result<Vec<PolicyDrop>>;
    /// Returns the gateway's counts of errors for a query. Both are JSON, which the agent only
    /// relays.
    fn route_errors(&self, query: String) -> BoxFuture<'static, io::Result<String>>;
}

/// Returns metrics in the text format of Prometheus, given the directory of the node's state.
pub type MetricsSource = fn(PathBuf) -> BoxFuture<'static, String>;

/// Tunnel to one server. The files are read again for each connection, because certificates are
/// renewed while the agent runs.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TunnelConfig {
    /// Address of the server, as `host:port`.
    pub address: String,
    /// Name that the server certificate must have.
    pub server_name: String,
    /// CA bundle in PEM format.
    pub ca_file: PathBuf,
    /// Client certificate of the node in PEM format.
    pub certificate: PathBuf,
    /// Private key of the client certificate in PEM format.
    pub key: PathBuf,
}

impl KubeletConfig {
    /// Creates the configuration of a node with default settings.
    pub fn new(
        node_name: impl Into<String>,
        data_dir: impl Into<PathBuf>,
        addresses: Vec<IpAddr>,
    ) -> Self {
        Self {
            node_name: node_name.into(),
            has_external_kubelet: false,
            data_dir: data_dir.into(),
            disk_check_file: None,
            addresses,
            further_addresses: Vec::new(),
            external_addresses: Vec::new(),
            port: None,
            netns: None,
            denies_egress: false,
            cluster_dns: vec![IpAddr::from([10, 96, 0, 10])],
            cluster_domain: "cluster.local".into(),
            resolv_conf: watch::Sender::default().subscribe(),
            max_pods: DEFAULT_MAX_PODS,
            reserved: Reserved::default(),
            pod_pids_limit: None,
            eviction: EvictionConfig::default(),
            cpu_milli: None,
            memory_bytes: None,
            labels: BTreeMap::new(),
            taints: Vec::new(),
            gateway_progress: watch::Sender::default().subscribe(),
            proxy_revision: None,
            stop: watch::Sender::default().subscribe(),
            shutdown_grace_periods: ShutdownGracePeriods::default(),
            tunnels: watch::Sender::default().subscribe(),
            usage: watch::Sender::default().subscribe(),
            unreachable_nodes: watch::Sender::default().subscribe(),
            server_clock_steps: watch::Sender::default().subscribe(),
            gateway_metrics: |_| Box::pin(async { String::new() }),
            network_observer: None,
            pod_fence: None,
            image_services: None,
        }
    }

    /// Returns the current DNS settings for pods.
    pub(crate) fn dns(&self) -> DnsConfig {
        DnsConfig {
            cluster_dns: self.cluster_dns.clone(),
            cluster_domain: self.cluster_domain.clone(),
            node_resolv_conf: self.resolv_conf.borrow().clone(),
        }
    }

    /// Returns where a path of the node is on the host.
    pub(crate) fn host_path(&self, path: &Path) -> PathBuf {
        if path.starts_with(&self.data_dir) {
            return path.to_owned();
        }
        cri::host_path(&self.node_dirs(), path)
    }

    /// Returns the directories of the node that have another path on the host. Nodes that share a
    /// host each have their own logs, `/var/lib/kubelet` and CDI specs, so that the log collector
    /// and the plugins of a node find only that node.
    pub(crate) fn node_dirs(&self) -> Vec<(PathBuf, PathBuf)> {
        if self.netns.is_none() {
            return Vec::new();
        }
        let dirs = [
            (VAR_LOG, "logs"),
            (KUBELET_DIR, OWN_KUBELET_DIR),
            ("/var/run/cdi", "cdi"),
            ("/run/cdi", "cdi"),
        ];
        dirs.into_iter()
            .map(|(dir, subdir)| (PathBuf::from(dir), self.data_dir.join(subdir)))
            .collect()
    }
}
