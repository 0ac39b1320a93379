//! Tests of all kinds, with fixtures and random documents.
#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a failure here is a failed test"
)]

mod fuzz_documents;
mod kinds;
