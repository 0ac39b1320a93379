//! Attacks on devices: what a container can open although its image or its capabilities give it a device node.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use cri::*;
use futures::FutureExt;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use preconditions::{CGROUP_V1, harness};
use runtime::EmbeddedRuntime;

use super::fixture::{
    Outcome, RuntimeFixture, check_contains, check_equal, exec_workload, start, test,
};

const CGROUPS: &str = "/sys/fs/cgroup";

/// Returns all tests. Those in [`on_cgroup_v2`] also run on cgroup v2 if this host uses v1.
pub fn all() -> [harness::Test; 4] {
    [
        test("device_filter_allows_only_default_devices", &[], |w| {
            device_nodes(w).boxed_local()
        }),
        test("device_filter_allows_cdi_devices", &[], |w| {
            cdi_device(w).boxed_local()
        }),
        test("same_rules_on_cgroup_v2", &[CGROUP_V1], |w| {
            on_cgroup_v2(w).boxed_local()
        }),
        test("device_filter_host_refuses_limits", &[], |w| {
            refused_limit(w).boxed_local()
        })
        .ignored("a part of same_rules_on_cgroup_v2, which runs it without the memory controller"),
    ]
}

/// Puts a device node into a container's `/dev`, reads it there, and returns the output.
async fn read_device(
    node: &EmbeddedRuntime,
    id: &ContainerId,
    init: &str,
    kind: SFlag,
    (major, minor): (u64, u64),
) -> Result<String, String> {
    let name = format!("dev/{}-{major}-{minor}", kind.bits());
    let path = Path::new("/proc").join(init).join("root").join(&name);
    let everyone = Mode::from_bits_truncate(0o666);
    mknod(&path, kind, everyone, makedev(major, minor))
        .map_err(|error| format!("mknod: {error}"))?;
    exec_workload(node, id, &["show", &format!("/{name}")]).await
}

async fn device_nodes(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    for privileged in [false, true] {
        let mut config = fixture.container(&["sleep"]);
        config.security.privileged = privileged;
        let (_, id) = start(node, fixture.pod(), config).await?;
        let started = fixture
            .state_dir(0)
            .join("containers")
            .join(&id.0)
            .join("started.json");
        let started = std::fs::read(started).map_err(|error| error.to_string())?;
        let started: serde_json::Value =
            serde_json::from_slice(&started).map_err(|it| it.to_string())?;
        let init = started["pid"].to_string();
        // Numbers without a driver: whoever may open them learns that there is no such device.
        let expected = if privileged {
            "No such device"
        } else {
            "not permitted"
        };
        for (kind, numbers) in [(SFlag::S_IFBLK, (240, 0)), (SFlag::S_IFCHR, (240, 0))] {
            check_contains(
                "device",
                &read_device(node, &id, &init, kind, numbers).await?,
                expected,
            )?;
        }
        let null = read_device(node, &id, &init, SFlag::S_IFCHR, (1, 3)).await?;
        check_equal("null device", null.as_str(), "")?;
        let tun = read_device(node, &id, &init, SFlag::S_IFCHR, (10, 200)).await?;
        check_equal(
            "tun device is forbidden",
            tun.contains("not permitted"),
            false,
        )?;
    }
    Ok(())
}

/// A CDI device brings its node, its environment, its mount and its hook.
async fn cdi_device(fixture: &mut RuntimeFixture) -> Outcome {
    let dir = tempfile::tempdir().map_err(|error| error.to_string())?;
    let file = dir.path().join("file");
    let script = format!("printf hook > {}", file.display());
    let edits = serde_json::json!({
        "env": ["COLOUR=green"],
        "deviceNodes": [{"path": "/dev/gpu", "type": "c", "major": 240, "minor": 1}],
        "mounts": [{"hostPath": file, "containerPath": "/driver", "options": ["ro", "bind"]}],
        "hooks": [{"hookName": "createContainer", "path": "/bin/sh", "args": ["sh", "-c", script]}],
    });
    let spec = serde_json::json!({"kind": "example.com/gpu", "devices": [{"name": "a", "containerEdits": edits}]});
    std::fs::write(&file, "").map_err(|error| error.to_string())?;
    std::fs::write(dir.path().join("gpu.json"), spec.to_string())
        .map_err(|error| error.to_string())?;
    let mut config = fixture.container(&["sleep"]);
    config.cdi_devices = CdiDevices {
        names: vec!["example.com/gpu=a".to_owned()],
        node_dirs: vec![("/var/run/cdi".into(), dir.path().to_owned())],
    };
    let node = &fixture.nodes[0];
    let (_, id) = start(node, fixture.pod(), config).await?;
    // The number has no driver: whoever may open it learns that there is no such device.
    check_contains(
        "device",
        &exec_workload(node, &id, &["show", "/dev/gpu"]).await?,
        "No such device",
    )?;
    check_contains(
        "mount",
        &exec_workload(node, &id, &["show", "/driver"]).await?,
        "hook",
    )?;
    check_contains(
        "environment",
        &exec_workload(node, &id, &["env"]).await?,
        "COLOUR=green",
    )
}

/// Runs the other tests again in a mount namespace that has cgroup v2. Its controllers are in use by v1.
async fn on_cgroup_v2(_: &mut RuntimeFixture) -> Outcome {
    let executable = std::env::current_exe().map_err(|error| error.to_string())?;
    let mut command = Command::new(executable);
    command.args(["--include-ignored", "device_filter"]);
    // SAFETY: only system calls, and no memory that another thread could have locked.
    unsafe {
        command.pre_exec(|| {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS)?;
            mount(
                None::<&str>,
                "/",
                None::<&str>,
                MsFlags::MS_REC | MsFlags::MS_PRIVATE,
                None::<&str>,
            )?;
            umount2(CGROUPS, MntFlags::MNT_DETACH)?;
            Ok(mount(
                Some("cgroup2"),
                CGROUPS,
                Some("cgroup2"),
                MsFlags::empty(),
                None::<&str>,
            )?)
        });
    }
    let output = tokio::task::spawn_blocking(move || command.output())
        .await
        .map_err(|it| it.to_string())?;
    let output = output.map_err(|error| format!("cannot mount cgroup v2: {error}"))?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    check_contains("tests on cgroup v2", &text, "3 passed; 0 failed")
}

/// A container never runs without a limit that it asks for.
async fn refused_limit(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let mut config = fixture.container(&["sleep"]);
    config.resources.memory_limit_bytes = Some(64 << 20);
    match start(node, fixture.pod(), config).await {
        Ok(_) => Err("the container runs without its memory limit".to_owned()),
        Err(error) => check_contains("reason", &error, "cannot set the memory limit"),
    }
}
