//! Node agent (kubelet): runs the pods of one node with a container runtime.

pub mod agent;
mod build_pod;
mod certificate_manager;
mod config;
mod confirmations;
mod container_file;
mod container_log;
mod context;
mod device_manager;
mod directory;
mod disk_check;
mod dra_manager;
mod endpoint_drain;
mod eviction;
mod executor;
mod external_kubelet;
mod heartbeat;
mod history;
pub mod hollow;
mod host_path;
mod housekeeping;
mod image_manager;
mod kubelet_client;
mod kubelet_dir;
mod lazy_informer;
mod local_disk;
mod local_provisioner;
mod log_archive;
mod log_search;
mod machine;
mod metrics;
mod netns_tcp;
mod network_attachments;
mod next_images;
mod node_lease;
mod node_resources;
mod node_shutdown;
mod node_status;
mod object_cache;
mod plugin_registry;
mod pod_logs;
mod pod_manager;
mod pod_worker;
mod prober;
mod replication;
mod saved_objects;
mod server;
mod server_connector;
mod shared_volumes;
mod token_manager;
mod tunnel;
mod unix_grpc;
mod userns_manager;
mod volume_manager;
mod volume_updates;
mod volumes;
mod watchdog;

pub use self::agent::{KubeletError, run};
pub use self::config::{
    DEFAULT_MAX_PODS, ImageServices, KubeletConfig, NetworkObserver, PodAccess, PodFence,
    TunnelConfig,
};
pub use self::external_kubelet::cni::run_cni_plugin;
pub use self::node_resources::measure_usage;
pub use self::pod_logs::remove_pod_logs;
pub use self::volume_manager::unmount_volumes;
