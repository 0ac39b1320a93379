//! Volumes of the default StorageClass, from their creation through crashes to their deletion.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use e2e::binary;
use e2e::cluster::{Cluster, ClusterDir};
use e2e::kubectl::Kubectl;
use e2e::manifests::schemaless_crd;
use e2e::wait::eventually;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use super::{child_of, snapshot};

/// StatefulSet whose pod `db-0` has the claim `data-db-0` at `/data`.
pub const DATABASE: &str = r#"
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      securityContext: {runAsUser: 1000}
      containers:
        - {name: db, image: "orlop.dev/e2e-tool:v1", args: [await-sigterm], volumeMounts: [{name: data, mountPath: /data}]}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 32Mi}}}
"#;

pub fn start(dir: &ClusterDir) -> Result<(Cluster, Kubectl)> {
    let cluster = dir.start()?;
    cluster.load_tool(Path::new(env!("CARGO_BIN_EXE_e2e-tool")))?;
    let kubectl = cluster.kubectl()?;
    Ok((cluster, kubectl))
}

/// Creates a claim, and a pod with the same name that has its volume at `/data`. `spec` has further fields of the claim.
fn create_pod_with_claim(kubectl: &Kubectl, name: &str, size: &str, mut spec: Value) -> Result<()> {
    let mut container =
        json!({"name": "main", "image": "orlop.dev/e2e-tool:v1", "args": ["await-sigterm"]});
    if spec["volumeMode"] == "Block" {
        container["volumeDevices"] = json!([{"name": "data", "devicePath": "/data"}])
    } else {
        container["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}])
    }
    spec["accessModes"] = json!(["ReadWriteOnce"]);
    spec["resources"] = json!({"requests": {"storage": size}});
    let volume = json!({"name": "data", "persistentVolumeClaim": {"claimName": name}});
    let pod =
        json!({"containers": [container], "volumes": [volume], "terminationGracePeriodSeconds": 1});
    for (kind, spec) in [("PersistentVolumeClaim", spec), ("Pod", pod)] {
        kubectl.apply(
            &json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec})
                .to_string(),
        )?;
    }
    Ok(())
}

/// Runs a command in a pod, as soon as it is running.
pub fn exec(kubectl: &Kubectl, pod: &str, command: &[&str]) -> Result<String> {
    eventually(&format!("{command:?} succeeds in {pod}"), || {
        kubectl.ok(&[&["exec", pod, "--", "/tool"], command].concat())
    })
}

/// Writes to a file until there is no space left, and returns its size in MiB.
fn fill(kubectl: &Kubectl, pod: &str, path: &str) -> Result<u64> {
    Ok(exec(kubectl, pod, &["exhaust", path])?.trim().parse()?)
}

/// Returns the files of the volumes and snapshots on all nodes.
pub fn files(dir: &ClusterDir) -> Result<Vec<PathBuf>> {
    let nodes = std::fs::read_dir(dir.data_dir().join("nodes"))?.flatten();
    let dirs = nodes
        .flat_map(|node| ["local-volumes", "local-snapshots"].map(|dir| node.path().join(dir)));
    let entries = dirs.filter_map(|dir| std::fs::read_dir(dir).ok()).flatten();
    Ok(entries.flatten().map(|entry| entry.path()).collect())
}

pub fn data_survives_kills() -> Result<()> {
    let dir = ClusterDir::new(1)?;
    let before = snapshot(&dir, "")?;
    let (cluster, kubectl) = start(&dir)?;
    let name = cluster.name()?;
    kubectl.apply(DATABASE)?;
    let check_then_write = |kubectl: &Kubectl, expected: &str, next: &str| -> Result<()> {
        let found = exec(kubectl, "db-0", &["cat", "/data/row"])?;
        ensure!(
            found == expected,
            "the volume has {found:?} instead of {expected:?}"
        );
        exec(kubectl, "db-0", &["write", "/data/row", next]).map(drop)
    };
    exec(&kubectl, "db-0", &["write", "/data/row", "before the pod"])?;
    kubectl.ok(&["delete", "pod", "db-0", "--force", "--grace-period=0"])?;
    check_then_write(&kubectl, "before the pod", "before the agent")?;

    kill(
        Pid::from_raw(child_of(cluster.pid(), "agent")?),
        Signal::SIGKILL,
    )?;
    kubectl.ok(&["delete", "pod", "db-0"])?;
    check_then_write(&kubectl, "before the agent", "before the cluster")?;
    create_pod_with_claim(&kubectl, "device", "16Mi", json!({"volumeMode": "Block"}))?;
    exec(&kubectl, "device", &["write", "/data", "sector"])?;

    cluster.kill()?;
    let cluster = dir.start()?;
    check_then_write(&cluster.kubectl()?, "before the cluster", "")?;
    ensure!(fill(&cluster.kubectl()?, "device", "/data")? == 16);
    cluster.stop(Signal::SIGTERM)?;
    eventually("the kernel detaches the devices", || {
        snapshot(&dir, &name)?.since(&before).assert_no_leaks()
    })?;
    ensure!(files(&dir)?.len() == 2);
    Ok(())
}

pub fn limited_expanded_copied_and_deleted() -> Result<()> {
    let dir = ClusterDir::new(2)?;
    let (cluster, kubectl) = start(&dir)?;
    kubectl.apply(DATABASE)?;
    create_pod_with_claim(&kubectl, "other", "1Mi", json!({}))?;
    create_pod_with_claim(&kubectl, "device", "16Mi", json!({"volumeMode": "Block"}))?;
    create_pod_with_claim(&kubectl, "huge", "1Pi", json!({"volumeMode": "Block"}))?;

    exec(&kubectl, "db-0", &["write", "/data/row", "kept"])?;
    let size = fill(&kubectl, "db-0", "/data/large")?;
    ensure!((20..32).contains(&size), "{size} MiB fit into 32Mi");
    exec(&kubectl, "other", &["write", "/data/row", "not affected"])?;

    ensure!(fill(&kubectl, "device", "/data")? == 16);

    kubectl.ok(&[
        "patch",
        "pvc",
        "data-db-0",
        "-p",
        r#"{"spec": {"resources": {"requests": {"storage": "64Mi"}}}}"#,
    ])?;
    eventually("the file is expanded", || {
        let status = kubectl.path(
            "pvc/data-db-0",
            "{.status.allocatedResourceStatuses} {.status.capacity}",
        )?;
        ensure!(
            status.contains("NodeResize") || status.contains("64Mi"),
            "{status}"
        );
        Ok(())
    })?;
    // Not every host lets a mounted file system grow.
    kubectl.ok(&["delete", "pod", "db-0"])?;
    kubectl.until("pvc/data-db-0", "{.status.capacity.storage}", "64Mi")?;
    let size = fill(&kubectl, "db-0", "/data/large")?;
    ensure!((48..64).contains(&size), "{size} MiB fit into 64Mi");

    kubectl.ok(&["delete", "statefulset", "db", "--cascade=foreground"])?;
    let source = json!({"dataSource": {"kind": "PersistentVolumeClaim", "name": "data-db-0"}});
    create_pod_with_claim(&kubectl, "copy", "80Mi", source)?;
    ensure!(exec(&kubectl, "copy", &["cat", "/data/row"])? == "kept");

    eventually("the claim that is too large is refused", || {
        let events = kubectl.ok(&["get", "events", "--field-selector=involvedObject.name=huge"])?;
        // The second message is that of a node which had not reported its space yet.
        let messages = [
            "node(s) did not have enough free storage",
            "cannot create the volume on node",
        ];
        ensure!(
            messages.iter().any(|message| events.contains(message)),
            "{events}"
        );
        Ok(())
    })?;
    ensure!(kubectl.path("pvc/huge", "{.status.phase}")? == "Pending");
    ensure!(files(&dir)?.len() == 4);
    for file in files(&dir)? {
        eventually("the file is fully allocated", || {
            let metadata = file.metadata().context("reading a volume")?;
            ensure!(
                metadata.blocks() * 512 >= metadata.len(),
                "{} has holes",
                file.display()
            );
            Ok(())
        })?;
    }

    // The agent must give a thin volume more than the 32 MiB with which it is created.
    create_pod_with_claim(&kubectl, "thin", "80Mi", json!({}))?;
    eventually("the thin volume takes its whole size", || {
        let size = fill(&kubectl, "thin", "/data/large")?;
        ensure!((60..80).contains(&size), "{size} MiB fit into 80Mi");
        Ok(())
    })?;

    kubectl.ok(&["delete", "pods,pvc", "--all"])?;
    eventually("all volumes are deleted", || {
        let volumes = kubectl.ok(&["get", "pv", "-o=name"])?;
        let files = files(&dir)?;
        ensure!(
            volumes.is_empty() && files.is_empty(),
            "{volumes} {files:?}"
        );
        Ok(())
    })?;
    cluster.stop(Signal::SIGTERM)
}

/// Checks that `orlop why` notices when the file of the only volume is gone, although its pod keeps running.
fn missing_file_is_explained(dir: &ClusterDir, kubectl: &Kubectl) -> Result<()> {
    let orlop = kubectl.with_program(binary::path()?);
    let says = |expected: &str| {
        eventually(expected, || {
            let text = orlop.run(&["why", "pvc/data-db-0"])?.stdout;
            ensure!(text.contains(expected), "{text}");
            Ok(())
        })
    };

    let file = files(dir)?.pop().context("the volume has no file")?;
    let hidden = file.with_extension("hidden");
    std::fs::rename(&file, &hidden)?;
    says("orlop backup restore-volumes")?;

    std::fs::rename(&hidden, &file)?;
    says("has no backup")
}

pub fn restored_from_a_snapshot() -> Result<()> {
    const GROUP: &str = "snapshot.storage.k8s.io";
    let dir = ClusterDir::new(2)?;
    let (cluster, kubectl) = start(&dir)?;
    kubectl.apply(&schemaless_crd(
        GROUP,
        "VolumeSnapshotClass",
        "volumesnapshotclasses",
        "Cluster",
    ))?;
    kubectl.apply(&schemaless_crd(
        GROUP,
        "VolumeSnapshotContent",
        "volumesnapshotcontents",
        "Cluster",
    ))?;
    kubectl.apply(&schemaless_crd(
        GROUP,
        "VolumeSnapshot",
        "volumesnapshots",
        "Namespaced",
    ))?;
    kubectl.apply(DATABASE)?;
    exec(&kubectl, "db-0", &["write", "/data/row", "before"])?;
    missing_file_is_explained(&dir, &kubectl)?;
    let snapshot = json!({
        "apiVersion": format!("{GROUP}/v1"), "kind": "VolumeSnapshot", "metadata": {"name": "first"},
        "spec": {"source": {"persistentVolumeClaimName": "data-db-0"}},
    });
    kubectl.apply(&snapshot.to_string())?;
    kubectl.until(
        "volumesnapshot/first",
        "{.status.readyToUse} {.status.restoreSize}",
        "true 32Mi",
    )?;
    exec(&kubectl, "db-0", &["write", "/data/row", "after"])?;

    let source =
        json!({"dataSource": {"apiGroup": GROUP, "kind": "VolumeSnapshot", "name": "first"}});
    create_pod_with_claim(&kubectl, "restored", "48Mi", source)?;
    ensure!(exec(&kubectl, "restored", &["cat", "/data/row"])? == "before");
    ensure!(files(&dir)?.len() == 3);
    kubectl.ok(&["delete", "volumesnapshot", "first"])?;
    ensure!(files(&dir)?.len() == 2);
    cluster.stop(Signal::SIGTERM)
}
