//! Tests of requests to the core of the API server.
#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a failure here is a failed test"
)]

mod delete_collection;
mod fuzz_requests;
mod requests;
mod status;
