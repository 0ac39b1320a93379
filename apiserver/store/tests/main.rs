//! Tests of the store with real disks, sockets and processes.
#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a failure here is a failed test"
)]

mod replication;
mod sigkill;
mod store_api;
