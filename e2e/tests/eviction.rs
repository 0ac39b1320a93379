//! Eviction of pods that exceed their limits of ephemeral storage, or that fill the disk of a cluster.

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Result, ensure};
use e2e::cluster::ClusterDir;
use e2e::harness;
use e2e::kubectl::Kubectl;
use e2e::wait::eventually;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::signal::Signal;
use preconditions::KUBECTL;

const DISK_PRESSURE: &str = r#"{.status.conditions[?(@.type=="DiskPressure")].status}"#;

pub fn main() -> ExitCode {
    harness::run_sequentially(&[("pods_that_write_too_much_are_evicted", &[KUBECTL], evicts)])
}

/// Returns a pod that writes a file. It has an `emptyDir` at `/scratch`.
fn writer(name: &str, path: &str, mebibytes: u32, limits: &str, empty_dir: &str) -> String {
    format!(
        r#"
apiVersion: v1
kind: Pod
metadata: {{name: {name}}}
spec:
  containers:
    - name: writer
      image: orlop.dev/e2e-tool:v1
      args: [fill, {path}, "{mebibytes}", ",", sleep, "1000"]
      resources: {{limits: {{{limits}}}}}
      volumeMounts: [{{name: scratch, mountPath: /scratch}}]
  volumes: [{{name: scratch, emptyDir: {{{empty_dir}}}}}]
"#
    )
}

fn expect_eviction(kubectl: &Kubectl, pod: &str, message: &str) -> Result<()> {
    kubectl.until(pod, "{.status.phase} {.status.reason}", "Failed Evicted")?;
    let found = kubectl.path(pod, "{.status.message}")?;
    ensure!(found.contains(message), "{found}");
    Ok(())
}

fn evicts() -> Result<()> {
    let dir = ClusterDir::new(1)?;
    mount(
        Some("orlop-test"),
        dir.folder(),
        Some("tmpfs"),
        MsFlags::empty(),
        Some("size=1500m"),
    )?;
    let outcome = evicts_on_small_disk(&dir);
    umount2(dir.folder(), MntFlags::MNT_DETACH)?;
    outcome
}

fn evicts_on_small_disk(dir: &ClusterDir) -> Result<()> {
    let mut up = dir.up()?;
    up.args([
        "--eviction-hard=nodefs.available<100Mi",
        "--eviction-pressure-transition-period=1s",
    ]);
    let cluster = dir.start_command(up)?;
    cluster.load_tool(Path::new(env!("CARGO_BIN_EXE_e2e-tool")))?;
    let kubectl = cluster.kubectl()?;
    kubectl.apply(&writer(
        "modest",
        "/file",
        1,
        "ephemeral-storage: 5Mi",
        "sizeLimit: 5Mi",
    ))?;
    kubectl.apply(&writer("layer", "/file", 10, "ephemeral-storage: 5Mi", ""))?;
    kubectl.apply(&writer(
        "hosts",
        "/etc/hosts",
        10,
        "ephemeral-storage: 5Mi",
        "",
    ))?;
    kubectl.apply(&writer("volume", "/scratch/file", 10, "", "sizeLimit: 5Mi"))?;
    expect_eviction(
        &kubectl,
        "pod/layer",
        "exceeds the total limit of containers 5Mi",
    )?;
    expect_eviction(
        &kubectl,
        "pod/hosts",
        "exceeds the total limit of containers 5Mi",
    )?;
    expect_eviction(
        &kubectl,
        "pod/volume",
        r#"EmptyDir volume "scratch" exceeds the limit "5Mi""#,
    )?;

    // The store is on the same disk.
    kubectl.apply(&writer("endless", "/file", 2000, "", ""))?;
    expect_eviction(
        &kubectl,
        "pod/endless",
        "The node was low on resource: ephemeral-storage",
    )?;
    eventually("the space is free again", || {
        let disk = nix::sys::statvfs::statvfs(dir.folder())?;
        ensure!(disk.blocks_available() * disk.fragment_size() > 500 << 20);
        Ok(())
    })?;
    kubectl.until("node/node-1", DISK_PRESSURE, "False")?;
    kubectl.ok(&["create", "configmap", "after-the-full-disk"])?;
    kubectl.until(
        "pod/modest",
        "{.status.phase} {.status.containerStatuses[0].restartCount}",
        "Running 0",
    )?;
    kubectl.ok(&["delete", "pod", "endless", "layer"])?;
    cluster.stop(Signal::SIGTERM)
}
