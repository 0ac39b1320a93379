//! CPU and memory limits of containers and pods.

use std::path::{Path, PathBuf};

use cri::*;
use futures::FutureExt;
use runtime::cgroup::CgroupManager;

use super::fixture::{
    Outcome, RuntimeFixture, Test, check_contains, check_equal, start, status, wait_for_exit,
};

/// Returns all tests.
pub fn all() -> Vec<(&'static str, Test)> {
    vec![
        ("pod_above_memory_limit_is_oom_killed", |w| {
            pod_limit(w).boxed_local()
        }),
        ("pods_share_the_allocatable_memory", |w| {
            allocatable(w).boxed_local()
        }),
        ("too_low_memory_limit_is_named", |w| {
            too_low(w).boxed_local()
        }),
        ("memory_limit_below_usage_waits", |w| {
            shrink(w).boxed_local()
        }),
        ("pods_leave_processes_for_the_host", |w| {
            process_limits(w).boxed_local()
        }),
        ("qos_classes_have_the_weights_of_the_kubelet", |w| {
            class_weights(w).boxed_local()
        }),
    ]
}

async fn pod_limit(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let mut pod = fixture.pod();
    pod.resources.memory_limit_bytes = Some(32 << 20);
    let (_, id) = start(node, pod, fixture.container(&["eat"])).await?;
    match wait_for_exit(node, &id).await?.state {
        ContainerState::Exited {
            oom_killed: true, ..
        } => Ok(()),
        other => Err(format!("{other:?}")),
    }
}

async fn allocatable(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let limit = 32 << 20;
    let resources = CgroupResources {
        memory_limit_bytes: Some(limit),
        ..CgroupResources::default()
    };
    node.limit_pods(resources)
        .await
        .map_err(|error| error.to_string())?;
    let available = node.available_memory();
    let (_, id) = start(node, fixture.pod(), fixture.container(&["eat"])).await?;
    let state = wait_for_exit(node, &id).await?.state;
    node.limit_pods(CgroupResources::default())
        .await
        .map_err(|error| error.to_string())?;
    check_equal(
        "killed",
        matches!(state, ContainerState::Exited { exit_code: 137, .. }),
        true,
    )?;
    check_equal(
        "limited",
        available.is_some_and(|bytes| bytes <= limit.unsigned_abs()),
        true,
    )
}

async fn too_low(fixture: &mut RuntimeFixture) -> Outcome {
    for bytes in [64, 1 << 20] {
        let mut pod = fixture.pod();
        pod.resources.memory_limit_bytes = Some(bytes);
        let mut config = fixture.container(&["sleep"]);
        config.resources.memory_limit_bytes = Some(bytes);
        match start(&fixture.nodes[0], pod, config).await {
            Ok(_) => return Err(format!("the container runs with {bytes} bytes")),
            Err(error) => check_contains("reason", &error, "too low to start")?,
        }
    }
    Ok(())
}

async fn shrink(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let limit = |bytes| CgroupResources {
        memory_limit_bytes: Some(bytes),
        ..CgroupResources::default()
    };
    let mut pod = fixture.pod();
    pod.resources = limit(64 << 20);
    let mut config = fixture.container(&["sleep"]);
    config.resources = limit(64 << 20);
    let (_, id) = start(node, pod, config).await?;
    // A page is less than any process needs.
    match node.resize_container(&id, limit(4096), limit(4096)).await {
        Ok(()) => return Err("the limit is below the usage".to_owned()),
        Err(error) => check_contains(
            "reason",
            &error.to_string(),
            "memory limit (4096) below current usage",
        )?,
    }
    node.resize_container(&id, limit(32 << 20), limit(32 << 20))
        .await
        .map_err(|error| error.to_string())?;
    let state = status(node, &id).await?.state;
    check_equal(
        "runs",
        matches!(state, ContainerState::Running { .. }),
        true,
    )
}

async fn process_limits(fixture: &mut RuntimeFixture) -> Outcome {
    let read = |file: &Path| {
        std::fs::read_to_string(file)
            .ok()?
            .trim()
            .parse::<i64>()
            .ok()
    };
    let cgroups = CgroupManager::detect().map_err(|error| error.to_string())?;
    let all = cgroups
        .dirs("/orlop")
        .iter()
        .find_map(|dir| read(&dir.join("pids.max")));
    let all = all.ok_or("no limit")?;
    let of_pod = fixture.nodes[0].default_pids_limit().ok_or("no default")?;
    let max = read(Path::new("/proc/sys/kernel/pid_max")).ok_or("no pid_max")?;
    check_equal("limits", 0 < of_pod && of_pod * 5 < all && all < max, true)
}

async fn class_weights(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let cgroups = CgroupManager::detect().map_err(|error| error.to_string())?;
    let root = format!("/orlop/test-{}-node-1/kubepods", std::process::id());
    let weight = |class: &str| {
        let dirs = cgroups.dirs(&format!("{root}/{class}"));
        let mut files = dirs
            .iter()
            .flat_map(|dir| [dir.join("cpu.shares"), dir.join("cpu.weight")]);
        let read = |file: PathBuf| Some(std::fs::read_to_string(file).ok()?.trim().to_owned());
        files.find_map(read).unwrap_or_default()
    };
    let run = |parent: CgroupParent, shares: u64| {
        let mut pod = fixture.pod();
        pod.cgroup_parent = parent;
        pod.resources.cpu_shares = Some(shares);
        node.run_sandbox(pod)
    };
    let first = run(CgroupParent::Burstable, 512)
        .await
        .map_err(|error| error.to_string())?;
    run(CgroupParent::Burstable, 512)
        .await
        .map_err(|error| error.to_string())?;
    run(CgroupParent::BestEffort, 2)
        .await
        .map_err(|error| error.to_string())?;
    let is_v1 = cgroups.version() == "v1";
    check_equal(
        "burstable",
        weight("burstable").as_str(),
        if is_v1 { "1024" } else { "100" },
    )?;
    check_equal(
        "best effort",
        weight("besteffort").as_str(),
        if is_v1 { "2" } else { "1" },
    )?;
    node.remove_sandbox(&first.id)
        .await
        .map_err(|error| error.to_string())?;
    check_equal(
        "burstable",
        weight("burstable").as_str(),
        if is_v1 { "512" } else { "59" },
    )
}
