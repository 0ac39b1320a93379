//! Dependencies that only enable features which the tests enable too.
//!
//! Cargo compiles a library once for each set of features, and with it all crates that use it. With equal features,
//! `cargo build` and the tests share all compiled code. `cargo xtask shared-features` names what is missing.

// For kube-runtime and kube-derive, in the test of kube-rs as a client.
use {hashbrown as _, kube_client as _, kube_core as _};
// For cargo_metadata, in xtask.
use serde_json as _;
