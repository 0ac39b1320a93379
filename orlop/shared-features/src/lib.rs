//! Enables, for the binary, the features of its dependencies that the tests of the workspace enable.
//!
//! Cargo compiles a dependency once for each set of features, and with it all crates that use it. Without this crate,
//! `cargo xtask test` would compile most of the workspace again after `cargo build`. `cargo xtask shared-features` names
//! what is missing here.

use axum as _;
use hashbrown as _;
use kube as _;
use serde_json as _;
