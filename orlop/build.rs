//! Sets `cfg(runs_clusters)`: whether this build has servers and agents, or only the commands of clients.

use std::env;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-check-cfg=cfg(runs_clusters)");
    let is_linux = env::var("CARGO_CFG_TARGET_OS").is_ok_and(|os| os == "linux");
    if is_linux && env::var_os("CARGO_FEATURE_CLUSTER").is_some() {
        println!("cargo::rustc-cfg=runs_clusters");
    }
}
