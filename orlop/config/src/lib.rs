//! What servers, agents and local clusters have in common: the data directory, the cluster's networks, facts of the host,
//! and the setup of a process.

pub mod cluster_network;
pub mod component;
pub mod config_file;
pub mod data_dir;
pub mod host;
pub mod host_address;
pub mod lock_file;
pub mod logging;
pub mod oom_score;
pub mod resource_limits;
pub mod restart;
pub mod server_discovery;
pub mod threads;
