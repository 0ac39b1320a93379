//! Checks that the generated code matches the .proto files. If not, updates it, and fails.

#![allow(
    clippy::expect_used,
    clippy::panic,
    reason = "a failure here is a failed test"
)]

use std::fs;
use std::path::Path;

/// Generates the code of one package, and compares it with the file in the repository.
fn check(name: &str, package: &str, file: &str) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let files = protox::compile([name], [root.join("proto")]).expect("valid .proto files");
    let out = Path::new(env!("CARGO_TARGET_TMPDIR")).join(package);
    fs::create_dir_all(&out).expect("a directory");
    // Use `Bytes` for the data of snapshots and values, so that it is not copied.
    let builder = tonic_prost_build::configure().bytes(".orlop.peer.v1");
    // Orlop only calls these services.
    let builder = builder.build_server(!["csi.v1", "pluginregistration"].contains(&package));
    // The node agent's maps are ordered.
    let builder = builder
        .btree_map(".csi.v1")
        .btree_map(".v1beta1")
        .btree_map(".dra");
    builder
        .out_dir(&out)
        .compile_fds(files)
        .expect("generated code");
    let code = fs::read_to_string(out.join(format!("{package}.rs"))).expect("generated code");
    let expected =
        format!("//! Generated from `{name}`; `cargo test -p proto` updates it.\n\n{code}");
    let path = root.join(file);
    if fs::read_to_string(&path).ok().as_ref() != Some(&expected) {
        fs::write(&path, expected).expect("a writable file");
        panic!("{file} did not match {name}, and was updated: commit it");
    }
}

#[test]
fn tunnel_is_current() {
    check(
        "orlop/tunnel/v1/tunnel.proto",
        "orlop.tunnel.v1",
        "src/tunnel.rs",
    );
}

#[test]
fn peer_is_current() {
    check("orlop/peer/v1/peer.proto", "orlop.peer.v1", "src/peer.rs");
}

#[test]
fn csi_is_current() {
    check("csi/v1/csi.proto", "csi.v1", "src/csi.rs");
}

#[test]
fn device_plugin_is_current() {
    check(
        "kubelet/device_plugin.proto",
        "v1beta1",
        "src/device_plugin.rs",
    );
}

#[test]
fn dra_is_current() {
    check("kubelet/dra.proto", "dra", "src/dra.rs");
}

#[test]
fn plugin_registration_is_current() {
    check(
        "kubelet/plugin_registration.proto",
        "pluginregistration",
        "src/plugin_registration.rs",
    );
}

#[test]
fn health_is_current() {
    check(
        "grpc/health/v1/health.proto",
        "grpc.health.v1",
        "src/health.rs",
    );
}
