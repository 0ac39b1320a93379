//! Mounts of persistent volumes on a node: directories, block devices, and propagation from the pods of drivers.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use e2e::wait::eventually;

use super::{Test, TestContext};

pub const TESTS: &[Test] = &[
    ("data_of_static_volumes_outlives_their_pods", directories),
    ("block_volume_is_a_device", block_device),
    ("mounts_of_a_driver_reach_only_its_own_node", propagation),
];

/// Creates a PersistentVolume on `node-1` with these further fields, and the claim `name` for it.
fn create_claim(ctx: &TestContext, name: &str, mode: &str, fields: &str) -> Result<()> {
    let volume = format!("{}-{name}", ctx.kubectl.namespace());
    let common = format!("accessModes: [ReadWriteOnce], volumeMode: {mode}, storageClassName: ''");
    let term =
        "{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [node-1]}]}";
    ctx.kubectl.apply(&format!(
        "{{apiVersion: v1, kind: PersistentVolume, metadata: {{name: {volume}}}, spec: {{{common}, {fields},
          capacity: {{storage: 1Mi}}, nodeAffinity: {{required: {{nodeSelectorTerms: [{term}]}}}}}}}}"
    ))?;
    ctx.kubectl.apply(&format!(
        "{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: {name}}},
          spec: {{{common}, volumeName: {volume}, resources: {{requests: {{storage: 1Mi}}}}}}}}"
    ))?;
    ctx.kubectl
        .until(&format!("pvc/{name}"), "{.status.phase}", "Bound")
}

/// Runs a pod on `node-1` until it has ended in `phase`, and returns its log.
fn run(ctx: &TestContext, name: &str, phase: &str, container: &str, spec: &str) -> Result<String> {
    ctx.kubectl.apply(&format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{nodeName: node-1, restartPolicy: Never, {spec},
          containers: [{{name: main, image: 'orlop.dev/e2e-tool:v1', {container}}}]}}}}"
    ))?;
    ctx.kubectl
        .until(&format!("pod/{name}"), "{.status.phase}", phase)?;
    ctx.kubectl.ok(&["logs", name])
}

fn mounts_with(text: &str) -> Result<Vec<String>> {
    let table = fs::read_to_string("/proc/self/mountinfo")?;
    Ok(table
        .lines()
        .filter(|line| line.contains(text))
        .map(str::to_owned)
        .collect())
}

fn directories(ctx: &TestContext) -> Result<()> {
    let folder = tempfile::tempdir()?;
    let local = folder.path().join("local");
    let host = folder.path().join("host");
    fs::create_dir(&local)?;
    create_claim(
        ctx,
        "local",
        "Filesystem",
        &format!("local: {{path: {local:?}}}, mountOptions: [noexec]"),
    )?;
    create_claim(
        ctx,
        "host",
        "Filesystem",
        &format!("hostPath: {{path: {host:?}}}"),
    )?;
    let claim = |name: &str, read_only: bool| {
        format!(
            "{{name: {name}, persistentVolumeClaim: {{claimName: {name}, readOnly: {read_only}}}}}"
        )
    };
    let spec = format!(
        "securityContext: {{fsGroup: 77}}, volumes: [{}, {}]",
        claim("local", false),
        claim("host", false)
    );
    let container =
        "args: [write, /a/file, one, ',', write, /b/file, two, ',', cat, /proc/self/mounts],
        volumeMounts: [{name: local, mountPath: /a, subPath: db}, {name: host, mountPath: /b}]";
    let mounts = run(ctx, "writer", "Succeeded", container, &spec)?;
    ensure!(
        mounts
            .lines()
            .any(|line| line.contains(" /a ") && line.contains("noexec")),
        "{mounts}"
    );
    eventually("the completed pod to release its volumes", || {
        let left = mounts_with(
            &folder
                .path()
                .file_name()
                .unwrap_or_default()
                .to_string_lossy(),
        )?;
        ensure!(left.is_empty(), "{left:?}");
        Ok(())
    })?;
    let container = "args: [cat, /a/db/file, ',', write, /a/other, x], volumeMounts: [{name: local, mountPath: /a}]";
    let log = run(
        ctx,
        "reader",
        "Failed",
        container,
        &format!("volumes: [{}]", claim("local", true)),
    )?;
    ensure!(
        log.contains("one") && log.contains("Read-only file system"),
        "{log}"
    );
    ctx.kubectl.ok(&["delete", "pods", "writer", "reader"])?;
    let group = |path: &Path| fs::metadata(path).map(|file| file.gid());
    ensure!(
        (group(&local.join("db/file"))?, group(&host.join("file"))?) == (77, 0),
        "fsGroup is for local only"
    );
    Ok(())
}

/// Loop device that is detached when it is dropped.
struct LoopDevice(String);

impl Drop for LoopDevice {
    fn drop(&mut self) {
        // A test cannot do more.
        let _ = Command::new("losetup").args(["--detach", &self.0]).status();
    }
}

fn block_device(ctx: &TestContext) -> Result<()> {
    let file = tempfile::NamedTempFile::new()?;
    file.as_file().set_len(4096)?;
    let output = Command::new("losetup")
        .args(["--find", "--show"])
        .arg(file.path())
        .output()?;
    ensure!(
        output.status.success(),
        "losetup: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    let device = LoopDevice(String::from_utf8(output.stdout)?.trim().to_owned());
    create_claim(
        ctx,
        "disk",
        "Block",
        &format!("local: {{path: {}}}", device.0),
    )?;
    let volumes = |read_only: bool| {
        format!(
            "volumes: [{{name: disk, persistentVolumeClaim: {{claimName: disk, readOnly: {read_only}}}}}]"
        )
    };
    let container =
        "args: [write, /mnt/disk, raw], volumeDevices: [{name: disk, devicePath: /mnt/disk}]";
    run(ctx, "writer", "Succeeded", container, &volumes(false))?;
    let container = "args: [cat, /dev/xvda, ',', write, /dev/xvda, x], volumeDevices: [{name: disk, devicePath: /dev/xvda}]";
    let log = run(ctx, "reader", "Failed", container, &volumes(true))?;
    ensure!(
        log.contains("raw") && log.contains("not permitted"),
        "{log}"
    );
    ctx.kubectl.ok(&["delete", "pods", "writer", "reader"])?;
    ensure!(fs::metadata(&device.0).is_ok() && fs::read(file.path())?.starts_with(b"raw"));
    Ok(())
}

/// The mount stays, so that the leak check of the cluster covers it.
fn propagation(ctx: &TestContext) -> Result<()> {
    let container = "args: [cat, /proc/self/mounts, ',', bind, /etc, /var/lib/kubelet/plugins/propagated,
        ',', bind, /etc, /pods/private], securityContext: {privileged: true}, terminationMessagePath: /tmp/log,
        volumeMounts: [{name: dev, mountPath: /dev}, {name: pods, mountPath: /pods},
            {name: plugins, mountPath: /var/lib/kubelet/plugins, mountPropagation: Bidirectional}]";
    let volumes = "volumes: [{name: plugins, hostPath: {path: /var/lib/kubelet/plugins, type: Directory}},
        {name: pods, hostPath: {path: /var/lib/kubelet/pods}}, {name: dev, hostPath: {path: /dev}}]";
    let mounts = run(ctx, "driver", "Succeeded", container, volumes)?;
    ensure!(
        mounts
            .lines()
            .filter(|line| line.contains(" /dev "))
            .count()
            == 2,
        "{mounts}"
    );
    let node = ctx.cluster.kubeconfig().with_file_name("nodes/node-1");
    ensure!(
        node.join("kubelet/plugins/propagated/passwd").exists(),
        "{:?}",
        mounts_with("kubelet")?
    );
    ensure!(
        !node.join("kubelet/pods/private/passwd").exists(),
        "a mount without propagation has reached the node"
    );
    Ok(())
}
