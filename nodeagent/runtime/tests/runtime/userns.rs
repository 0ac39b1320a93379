//! Test cases of pods with `hostUsers: false`.

use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;

use cri::*;
use futures::FutureExt;

use super::cases::{field, restart_agent};
use super::fixture::{
    Outcome, RuntimeFixture, Test, check_contains, check_equal, exec_workload, start,
};

/// Returns the tests with their names.
pub fn all() -> Vec<(&'static str, Test)> {
    vec![
        ("user_namespace_maps_ids", |w| ids(w).boxed_local()),
        ("volumes_have_right_owner_in_user_namespace", |w| {
            volumes(w).boxed_local()
        }),
        ("capabilities_in_user_namespace_do_not_reach_host", |w| {
            capabilities(w).boxed_local()
        }),
        ("pod_settings_work_in_user_namespace", |w| {
            settings(w).boxed_local()
        }),
        ("restarted_agent_keeps_user_namespace", |w| {
            restart(w).boxed_local()
        }),
    ]
}

/// Returns a pod whose root user has this id on the host.
fn pod(fixture: &RuntimeFixture, host_id: u32) -> SandboxConfig {
    SandboxConfig {
        user_namespace: Some(IdMapping { host_id }),
        ..fixture.pod()
    }
}

const FIRST: u32 = 0x7000_0000;
const SECOND: u32 = FIRST + IdMapping::LENGTH;

fn uid_map(host_id: u32) -> String {
    format!("0 {host_id} 65536")
}

fn words(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Returns the uid on the host of a container's first process.
fn host_uid(fixture: &RuntimeFixture, id: &ContainerId) -> Result<String, String> {
    let file = fixture
        .state_dir(0)
        .join("containers")
        .join(&id.0)
        .join("started.json");
    let text = std::fs::read(file).map_err(|error| error.to_string())?;
    let started: runtime::shim::bundle::StartRecord =
        serde_json::from_slice(&text).map_err(|error| error.to_string())?;
    let status = std::fs::read_to_string(format!("/proc/{}/status", started.pid))
        .map_err(|error| error.to_string())?;
    Ok(field(&status, "Uid")
        .split('\t')
        .next()
        .unwrap_or_default()
        .to_owned())
}

async fn ids(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    for (host_id, user) in [(FIRST, 0), (SECOND, 1000)] {
        let mut config = fixture.container(&["sleep"]);
        config.security.run_as_user = Some(user);
        config.security.supplemental_groups = vec![2000];
        let (_, id) = start(node, pod(fixture, host_id), config).await?;
        for process in ["1", "self"] {
            let map =
                exec_workload(node, &id, &["show", &format!("/proc/{process}/uid_map")]).await?;
            check_equal("uid_map", words(&map), uid_map(host_id))?;
            let status =
                exec_workload(node, &id, &["show", &format!("/proc/{process}/status")]).await?;
            check_equal(
                "uid",
                words(field(&status, "Uid")),
                format!("{user} {user} {user} {user}"),
            )?;
            check_contains("groups", field(&status, "Groups"), "2000")?;
            check_equal("filters", field(&status, "Seccomp"), "2")?;
        }
        check_equal(
            "uid on the host",
            host_uid(fixture, &id)?,
            (i64::from(host_id) + user).to_string(),
        )?;
    }
    let mut config = fixture.container(&["sleep"]);
    config.security.run_as_user = Some(65536);
    let error = start(node, pod(fixture, FIRST), config)
        .await
        .err()
        .unwrap_or_default();
    check_contains(
        "error",
        &error,
        "only the users and groups 0 to 65535, not 65536",
    )
}

fn mount(host_path: &Path, container_path: &str) -> Mount {
    Mount {
        host_path: host_path.to_owned(),
        image: None,
        container_path: container_path.into(),
        read_only: false,
        options: Vec::new(),
        propagation: MountPropagation::None,
    }
}

async fn volumes(fixture: &mut RuntimeFixture) -> Outcome {
    let text = |error: std::io::Error| error.to_string();
    let node = &fixture.nodes[0];
    // A directory on disk, whose owners are mapped, and one that belongs to the pod already.
    let disk = fixture.dir.path().join("disk");
    let own = fixture.dir.path().join("own");
    for (dir, root) in [(&disk, 0), (&own, FIRST)] {
        std::fs::create_dir(dir).map_err(text)?;
        std::fs::write(dir.join("file"), "").map_err(text)?;
        chown(dir, Some(root), Some(root)).map_err(text)?;
        chown(dir.join("file"), Some(root + 1000), Some(root + 2000)).map_err(text)?;
    }
    let mut config = fixture.container(&["sleep"]);
    config.mounts = vec![
        mount(&disk, "/disk"),
        mount(&own, "/own"),
        mount(&disk.join("file"), "/dev/termination-log"),
    ];
    let (_, id) = start(node, pod(fixture, FIRST), config).await?;
    for (path, owner) in [
        ("/", "0:0"),
        ("/orlop", "0:0"),
        ("/dev/shm", "0:0"),
        ("/disk", "0:0"),
        ("/disk/file", "1000:2000"),
        ("/dev/termination-log", "1000:2000"),
        ("/own", "0:0"),
        ("/own/file", "1000:2000"),
    ] {
        check_equal(
            path,
            exec_workload(node, &id, &["owner", path]).await?.trim(),
            owner,
        )?;
    }
    for path in ["/new", "/disk/new", "/own/new", "/dev/shm/new"] {
        check_equal(
            path,
            exec_workload(node, &id, &["write", path, "x"])
                .await?
                .as_str(),
            "",
        )?;
        check_equal(
            path,
            exec_workload(node, &id, &["owner", path]).await?.trim(),
            "0:0",
        )?;
    }
    check_equal(
        "owner on disk",
        std::fs::metadata(disk.join("new")).map_err(text)?.uid(),
        0,
    )?;
    let mut config = fixture.container(&["sleep"]);
    config.mounts = vec![mount(Path::new("/proc/sys"), "/host")];
    let error = start(node, pod(fixture, SECOND), config)
        .await
        .err()
        .unwrap_or_default();
    check_contains(
        "error",
        &error,
        "/proc/sys cannot be used with hostUsers: false",
    )
}

async fn capabilities(fixture: &mut RuntimeFixture) -> Outcome {
    let text = |error: std::io::Error| error.to_string();
    let node = &fixture.nodes[0];
    let volume = fixture.dir.path().join("volume");
    std::fs::create_dir(&volume).map_err(text)?;
    std::fs::write(volume.join("file"), "").map_err(text)?;
    chown(volume.join("file"), Some(70_000), None).map_err(text)?;
    let mut config = fixture.container(&["sleep"]);
    config.security.privileged = true;
    config.mounts = vec![mount(&volume, "/volume")];
    let hostname = nix::unistd::gethostname().map_err(|error| error.to_string())?;
    let (_, id) = start(node, pod(fixture, FIRST), config).await?;
    for (call, errno) in [
        ("mount", 0),
        ("sethostname", 0),
        ("settime", libc::EPERM),
        ("mknod", libc::EPERM),
    ] {
        check_equal(
            call,
            exec_workload(node, &id, &["call", call]).await?.trim(),
            &errno.to_string(),
        )?;
    }
    check_equal(
        "host name",
        nix::unistd::gethostname().map_err(|error| error.to_string())?,
        hostname,
    )?;
    let denied = "Operation not permitted";
    check_contains(
        "chown",
        &exec_workload(node, &id, &["chown", "/volume/file", "0"]).await?,
        denied,
    )?;
    check_equal(
        "owner",
        std::fs::metadata(volume.join("file")).map_err(text)?.uid(),
        70_000,
    )?;
    let written = exec_workload(node, &id, &["write", "/proc/sys/kernel/panic", "1"]).await?;
    check_contains("kernel setting", &written, "Permission denied")
}

async fn settings(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let (server, _) = start(node, fixture.pod(), fixture.container(&["serve", "8080"])).await?;
    let mut pod = pod(fixture, FIRST);
    pod.share_process_namespace = true;
    pod.sysctls.insert(
        "net.ipv4.ip_unprivileged_port_start".to_owned(),
        "77".to_owned(),
    );
    pod.sysctls
        .insert("kernel.shm_rmid_forced".to_owned(), "1".to_owned());
    let mut config = fixture.container(&["sleep"]);
    config.security.read_only_root = true;
    config.tty = true;
    config.stdin = true;
    let (sandbox, id) = start(node, pod, config).await?;
    for (file, expected) in [
        ("net/ipv4/ip_unprivileged_port_start", "77"),
        ("kernel/shm_rmid_forced", "1"),
    ] {
        let value = exec_workload(node, &id, &["show", &format!("/proc/sys/{file}")]).await?;
        check_equal(file, value.trim(), expected)?;
    }
    check_contains(
        "read-only root",
        &exec_workload(node, &id, &["write", "/x", "y"]).await?,
        "Read-only",
    )?;
    let map = exec_workload(node, &id, &["show", "/proc/1/uid_map"]).await?;
    check_equal("uid_map of the pause process", words(&map), uid_map(FIRST))?;
    let address = format!("{}:8080", server.ips.first().ok_or("no address")?);
    let response = exec_workload(node, &id, &["fetch", &address]).await?;
    check_equal("response", response.trim(), "hello from the pod")?;
    node.stop_sandbox(&sandbox.id)
        .await
        .map_err(|error| error.to_string())
}

async fn restart(fixture: &mut RuntimeFixture) -> Outcome {
    let (sandbox, _) = start(
        &fixture.nodes[0],
        pod(fixture, FIRST),
        fixture.container(&["sleep"]),
    )
    .await?;
    restart_agent(fixture).await?;
    let node = &fixture.nodes[0];
    let config = ContainerConfig {
        name: "second".to_owned(),
        ..fixture.container(&["sleep"])
    };
    let id = node
        .create_container(&sandbox.id, config)
        .await
        .map_err(|error| error.to_string())?;
    node.start_container(&id)
        .await
        .map_err(|error| error.to_string())?;
    let map = exec_workload(node, &id, &["show", "/proc/self/uid_map"]).await?;
    check_equal("uid_map", words(&map), uid_map(FIRST))
}
