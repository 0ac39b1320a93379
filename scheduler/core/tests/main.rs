//! Tests of the decisions of the scheduler.
#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a failure here is a failed test"
)]

mod decisions;
mod properties;
mod rebalancer;
mod runtimes;
mod speed;
mod usage;
mod volumes;
