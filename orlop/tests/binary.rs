//! Output and exit status of the `orlop` binary.

#![allow(clippy::unwrap_used, reason = "test helpers")]

#[cfg(runs_clusters)]
#[path = "binary/without_root.rs"]
mod without_root;

use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Output};

fn orlop(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_orlop"))
        .args(arguments)
        .output()
        .unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[test]
fn version_flag_prints_the_version() {
    let output = orlop(&["--version"]);
    assert!(output.status.success());
    assert_eq!(
        text(&output.stdout),
        format!("orlop {}\n", env!("CARGO_PKG_VERSION"))
    );
}

#[test]
fn version_names_profile_commit_and_platform() {
    let output = text(&orlop(&["version", "--client"]).stdout);
    let directory = Path::new(env!("CARGO_BIN_EXE_orlop"))
        .parent()
        .unwrap()
        .file_name()
        .unwrap()
        .to_str()
        .unwrap();
    let profile = if directory == "debug" {
        "dev (not optimised)"
    } else {
        directory
    };
    let architecture = if cfg!(target_arch = "aarch64") {
        "arm64"
    } else {
        "amd64"
    };
    let commit = env!("ORLOP_COMMIT");
    assert!(commit == "unknown" || commit.len() >= 40, "{commit}");
    assert!(
        output.contains(&format!(
            "profile {profile}, commit {commit}, linux/{architecture}\n"
        )),
        "{output}"
    );
}

#[test]
fn version_of_the_client_is_printed_without_a_cluster() {
    let output = orlop(&["version", "--kubeconfig", "/nonexistent"]);
    assert_eq!(output.status.code(), Some(1));
    assert!(text(&output.stdout).starts_with("Client Version: "));
}

#[test]
fn unknown_command_is_reported_on_stderr() {
    let output = orlop(&["nonsense"]);
    assert_eq!(output.status.code(), Some(2));
    assert!(output.stdout.is_empty());
    assert!(text(&output.stderr).contains("nonsense"));
}

#[test]
fn port_in_use_is_reported_before_the_data_directory_is_created() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port().to_string();
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let data_dir = data.to_string_lossy();
    let output = orlop(&[
        "up",
        "--runtime",
        "hollow",
        "--nodes",
        "0",
        "--port",
        &port,
        "--data-dir",
        &data_dir,
    ]);
    assert_eq!(output.status.code(), Some(1));
    let error = text(&output.stderr);
    assert_eq!(error.lines().count(), 1, "{error}");
    assert!(
        error.starts_with("error: ") && error.contains(&port) && error.contains("--port"),
        "{error}"
    );
    assert!(!data.exists());
}
