//! Tests of the store with simulated disks and networks.
#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a failure here is a failed test"
)]

mod cluster;
mod crash;
mod model;
#[allow(dead_code, reason = "only the simulator uses some methods")]
mod sim_disk;
