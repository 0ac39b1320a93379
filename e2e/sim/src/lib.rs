//! Deterministic simulator: runs the core crates as a whole cluster in one thread, with simulated time, network, disks
//! and faults.
//!
//! A run is reproducible: [`run::run`] with the same options produces the same trace.

pub mod agent;
pub mod api_client;
pub mod api_server;
pub mod checkers;
pub mod clock;
pub mod cluster;
pub mod controllers;
pub mod csi_driver;
pub mod event_loop;
pub mod faults;
pub mod informer;
pub mod manager;
pub mod network;
pub mod replication;
pub mod run;
pub mod runtime;
pub mod scheduler;
pub mod server;
#[path = "../../../apiserver/store/core/tests/sim_disk.rs"]
pub mod sim_disk;
pub mod watch_hub;
pub mod workload;
