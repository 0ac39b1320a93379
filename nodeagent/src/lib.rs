//! Node agent (kubelet): runs the pods of one node with a container runtime.

pub mod agent;
mod certificate_manager;
mod config;
mod container_log;
mod context;
mod device_manager;
mod endpoint_drain;
mod eviction;
mod executor;
pub mod hollow;
mod host_path;
mod housekeeping;
mod image_manager;
mod kubelet_dir;
mod lazy_informer;
mod machine;
mod netns_tcp;
mod node_shutdown;
mod node_status;
mod object_cache;
mod pod_logs;
mod pod_manager;
mod pod_worker;
mod prober;
mod server;
mod token_manager;
mod tunnel;
mod unix_grpc;
mod userns_manager;
mod volume_manager;
mod volume_updates;
mod volumes;

pub use self::agent::{KubeletError, run};
pub use self::config::{KubeletConfig, TunnelConfig};
pub use self::pod_logs::remove_pod_logs;
pub use self::volume_manager::unmount_volumes;
