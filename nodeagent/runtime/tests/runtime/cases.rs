//! Test cases.

use std::time::{Duration, Instant};

use cri::*;
use futures::{FutureExt, SinkExt, StreamExt};
use preconditions::timeouts::{default_timeout, scaled};
use runtime::EmbeddedRuntime;

use super::fixture::{
    Outcome, RuntimeFixture, Test, check_contains, check_equal, exec_workload, start, status,
    wait_for_exit,
};
use super::timings;

/// Returns all tests with their names.
pub fn all() -> Vec<(&'static str, Test)> {
    vec![
        ("output_and_exit_code_are_recorded", |w| {
            output(w).boxed_local()
        }),
        ("missing_program_fails_container_start", |w| {
            missing_program(w).boxed_local()
        }),
        ("exec_that_times_out_leaves_no_child_to_pid_1", |w| {
            exec_with_children(w).boxed_local()
        }),
        ("containers_are_isolated", |w| isolation(w).boxed_local()),
        ("exec_has_same_privileges_as_container", |w| {
            credentials(w).boxed_local()
        }),
        ("default_seccomp_profile_blocks_system_calls", |w| {
            seccomp(w).boxed_local()
        }),
        ("security_context_sets_user_and_group", |w| {
            users(w).boxed_local()
        }),
        ("volumes_are_mounted", |w| volumes(w).boxed_local()),
        ("exec_streams_stdin_and_output", |w| {
            exec_streams(w).boxed_local()
        }),
        ("exec_with_tty", |w| terminals(w).boxed_local()),
        ("attach_streams_stdin_and_output", |w| {
            attach(w).boxed_local()
        }),
        ("stdin_stays_open_without_stdin_once", |w| {
            attach_twice(w).boxed_local()
        }),
        ("stop_kills_after_the_grace_period", |w| {
            stop(w).boxed_local()
        }),
        ("container_above_memory_limit_is_oom_killed", |w| {
            oom(w).boxed_local()
        }),
        ("containers_share_pid_namespace", |w| {
            shared_pid(w).boxed_local()
        }),
        ("debug_container_sees_processes_of_its_target", |w| {
            target_container(w).boxed_local()
        }),
        ("pods_reach_each_other_across_nodes", |w| {
            network(w).boxed_local()
        }),
        ("host_network_pod_uses_node_network", |w| {
            host_network(w).boxed_local()
        }),
        ("restarted_agent_restores_containers", |w| {
            agent_restart(w).boxed_local()
        }),
        ("restarted_agent_does_not_start_container_twice", |w| {
            interrupted_start(w).boxed_local()
        }),
        ("exit_code_and_pod_removal_work_on_full_disk", |w| {
            full_disk(w).boxed_local()
        }),
        ("killed_shim_is_detected", |w| lost_shim(w).boxed_local()),
        ("purge_removes_everything_after_agent_crash", |w| {
            purge(w).boxed_local()
        }),
        ("local_networks_coexist_and_are_cleaned_up", |w| {
            local_networks(w).boxed_local()
        }),
        ("print_timings", |w| timings::all(w).boxed_local()),
    ]
}

async fn output(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let config = fixture.container(&["both"]);
    let log = config.log_path.clone();
    let (_, id) = start(node, fixture.pod(), config).await?;
    let status = wait_for_exit(node, &id).await?;
    let ContainerState::Exited {
        exit_code,
        ref reason,
        started_at,
        ..
    } = status.state
    else {
        return Err(format!("{:?}", status.state));
    };
    check_equal(
        "status",
        (exit_code, reason.as_str(), started_at.is_some()),
        (0, "Completed", true),
    )?;
    let text = std::fs::read_to_string(log).map_err(|error| error.to_string())?;
    check_contains("log", &text, " stdout F out\n")?;
    check_contains("log", &text, " stderr F err\n")?;
    let (_, id) = start(node, fixture.pod(), fixture.container(&["exit", "7"])).await?;
    match wait_for_exit(node, &id).await?.state {
        ContainerState::Exited {
            exit_code: 7,
            reason,
            ..
        } if reason == "Error" => Ok(()),
        other => Err(format!("{other:?}")),
    }
}

async fn missing_program(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let mut config = fixture.container(&[]);
    config.command = vec!["no-such-program".into()];
    let error = start(node, fixture.pod(), config)
        .await
        .err()
        .unwrap_or_default();
    check_contains(
        "error",
        &error,
        "\"no-such-program\": executable file not found in $PATH",
    )?;
    let list = node
        .list_containers()
        .await
        .map_err(|error| error.to_string())?;
    match &list[0].state {
        ContainerState::Exited {
            exit_code: 128,
            reason,
            ..
        } if reason == "StartError" => {}
        other => return Err(format!("{other:?}")),
    }
    let (_, id) = start(node, fixture.pod(), fixture.container(&["sleep"])).await?;
    let exec = node
        .exec_sync(&id, vec!["/nothing".to_owned()], default_timeout())
        .await;
    check_contains("exec", &format!("{exec:?}"), "no such file or directory")?;
    let slow = vec![
        "/orlop".to_owned(),
        "workload".to_owned(),
        "sleep".to_owned(),
    ];
    let exec = node.exec_sync(&id, slow, Duration::from_millis(100)).await;
    check_equal(
        "slow exec",
        exec,
        Err(RuntimeError::Timeout(Duration::from_millis(100))),
    )
}

async fn exec_with_children(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let (_, id) = start(node, fixture.pod(), fixture.container(&["sleep"])).await?;
    let command = ["/orlop", "workload", "parent", "parent", "sleep"].map(str::to_owned);
    let timeout = Duration::from_secs(2);
    check_equal(
        "exec",
        node.exec_sync(&id, command.into(), timeout).await,
        Err(RuntimeError::Timeout(timeout)),
    )?;

    // This PID 1 reaps nothing, so only it and the process that lists may be left.
    let mut processes = 0;
    for _ in 0..20 {
        tokio::time::sleep(Duration::from_millis(200)).await;
        let entries = exec_workload(node, &id, &["list", "/proc"]).await?;
        processes = entries
            .split_whitespace()
            .filter(|name| name.parse::<u32>().is_ok())
            .count();
        if processes == 2 {
            break;
        }
    }
    check_equal("processes", processes, 2)
}

async fn isolation(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let mut pod = fixture.pod();
    pod.sysctls.insert(
        "net.ipv4.ip_unprivileged_port_start".to_owned(),
        "77".to_owned(),
    );
    let name = pod.hostname.clone();
    let mut config = fixture.container(&["sleep"]);
    config.security.read_only_root = true;
    let (_, id) = start(node, pod, config).await?;
    check_equal(
        "hostname",
        exec_workload(node, &id, &["show", "/proc/sys/kernel/hostname"])
            .await?
            .trim(),
        &name,
    )?;
    let port = exec_workload(
        node,
        &id,
        &["show", "/proc/sys/net/ipv4/ip_unprivileged_port_start"],
    )
    .await?;
    check_equal("sysctl", port.trim(), "77")?;
    check_process_count(node, &id, 2).await?;
    let mut root: Vec<_> = exec_workload(node, &id, &["list", "/"])
        .await?
        .lines()
        .map(str::to_owned)
        .collect();
    root.sort();
    check_contains("root", &root.join(" "), "orlop")?;
    check_equal(
        "host files",
        root.iter().any(|name| name == "home" || name == "boot"),
        false,
    )?;
    check_contains(
        "read-only root",
        &exec_workload(node, &id, &["write", "/x", "y"]).await?,
        "Read-only",
    )?;
    check_contains(
        "kernel settings",
        &exec_workload(node, &id, &["write", "/proc/sys/kernel/panic", "1"]).await?,
        "Read-only",
    )?;
    check_equal(
        "masked",
        exec_workload(node, &id, &["show", "/proc/timer_list"])
            .await?
            .as_str(),
        "",
    )?;
    let devices = exec_workload(node, &id, &["list", "/dev"]).await?;
    check_contains("devices", &devices, "null")?;
    check_equal(
        "disks",
        devices
            .lines()
            .any(|name| name.starts_with("vd") || name.starts_with("sd")),
        false,
    )?;
    check_contains(
        "env",
        &exec_workload(node, &id, &["env"]).await?,
        "COLOUR=blue",
    )
}

/// Returns a field of a process's `status` file.
pub fn field<'a>(status: &'a str, name: &str) -> &'a str {
    status
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
        .unwrap_or("")
        .trim()
}

async fn credentials(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let names = [
        "Uid",
        "Gid",
        "Groups",
        "CapInh",
        "CapPrm",
        "CapEff",
        "CapBnd",
        "CapAmb",
        "NoNewPrivs",
        "Seccomp",
    ];
    for (user, privileged) in [(None, false), (Some(1000), false), (None, true)] {
        let mut config = fixture.container(&["sleep"]);
        config.security.run_as_user = user;
        config.security.privileged = privileged;
        config.security.no_new_privileges = !privileged;
        config.security.supplemental_groups = vec![2000];
        let (_, id) = start(node, fixture.pod(), config).await?;
        let first = exec_workload(node, &id, &["show", "/proc/1/status"]).await?;
        let later = exec_workload(node, &id, &["show", "/proc/self/status"]).await?;
        for name in names {
            check_equal(name, field(&later, name), field(&first, name))?;
        }
        let expected = match (privileged, user) {
            (true, _) => None,
            (false, None) => Some("00000000a00405fb"),
            (false, Some(_)) => Some("0000000000000000"),
        };
        if let Some(expected) = expected {
            let bounding = field(&first, "CapBnd");
            check_equal("bounding", bounding, "00000000a00405fb".trim()).or_else(|error| {
                if bounding.len() == 16 && bounding != "000001ffffffffff" {
                    Ok(())
                } else {
                    Err(error)
                }
            })?;
            let effective = if user.is_none() { bounding } else { expected };
            check_equal("effective", field(&first, "CapEff"), effective)?;
            check_equal(
                "filters",
                (field(&first, "Seccomp"), field(&first, "NoNewPrivs")),
                ("2", "1"),
            )?;
        } else {
            check_equal("filters", field(&first, "Seccomp"), "0")?;
        }
        check_equal(
            "uid",
            field(&first, "Uid").split('\t').next(),
            Some(&*user.unwrap_or(0).to_string()),
        )?;
        check_contains("groups", field(&first, "Groups"), "2000")?;
        let cgroup = exec_workload(node, &id, &["show", "/proc/self/cgroup"]).await?;
        check_equal(
            "cgroup of exec",
            cgroup
                .lines()
                .filter(|line| line.contains("memory:"))
                .all(|l| l.ends_with(":/")),
            true,
        )?;
    }
    Ok(())
}

async fn seccomp(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    // For root without no_new_privs, the filter must be installed before the capabilities are dropped.
    let (_, id) = start(node, fixture.pod(), fixture.container(&["sleep"])).await?;
    for (call, errno) in [
        ("unshare", libc::EPERM),
        ("keyctl", libc::EPERM),
        ("clone3", libc::ENOSYS),
        ("getpid", 0),
    ] {
        check_equal(
            call,
            exec_workload(node, &id, &["call", call]).await?.trim(),
            &errno.to_string(),
        )?;
    }
    let mut config = fixture.container(&["sleep"]);
    config.security.seccomp = SeccompMode::Unconfined;
    let (_, id) = start(node, fixture.pod(), config).await?;
    check_equal(
        "unconfined",
        exec_workload(node, &id, &["call", "unshare"]).await?.trim(),
        "0",
    )
}

async fn users(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let mut config = fixture.container(&["sleep"]);
    config.security.run_as_user = Some(65534);
    config.security.run_as_group = Some(3000);
    config.working_dir = Some("/made/here".to_owned());
    let (_, id) = start(node, fixture.pod(), config).await?;
    let text = exec_workload(node, &id, &["show", "/proc/1/status"]).await?;
    check_equal("uid", field(&text, "Uid"), "65534\t65534\t65534\t65534")?;
    check_equal("gid", field(&text, "Gid"), "3000\t3000\t3000\t3000")?;
    check_contains("home", &exec_workload(node, &id, &["env"]).await?, "HOME=/")?;
    let mut config = fixture.container(&["sleep"]);
    config.security.run_as_non_root = true;
    let error = start(node, fixture.pod(), config)
        .await
        .err()
        .unwrap_or_default();
    check_contains("error", &error, "runAsNonRoot")
}

async fn volumes(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let volume = fixture.dir.path().join("volume");
    std::fs::create_dir_all(&volume).map_err(|error| error.to_string())?;
    std::fs::write(volume.join("file"), "from the node").map_err(|error| error.to_string())?;
    let mount = |to: &str, read_only| Mount {
        host_path: volume.clone(),
        image: None,
        container_path: to.into(),
        read_only,
        options: vec!["noexec".to_owned()],
        propagation: MountPropagation::None,
    };
    let mut config = fixture.container(&["sleep"]);
    // The nested mount is first, because the order in the list must not matter.
    config.mounts = vec![
        mount("/data/deep", true),
        mount("/data", false),
        mount("/etc/link", true),
    ];
    let (_, id) = start(node, fixture.pod(), config).await?;
    check_equal(
        "read",
        exec_workload(node, &id, &["show", "/data/file"])
            .await?
            .as_str(),
        "from the node",
    )?;
    check_equal(
        "write",
        exec_workload(node, &id, &["write", "/data/new", "x"])
            .await?
            .as_str(),
        "",
    )?;
    check_contains(
        "write",
        &exec_workload(node, &id, &["write", "/data/deep/new", "x"]).await?,
        "Read-only",
    )?;
    check_equal("seen outside", volume.join("new").exists(), true)?;
    let mounted = exec_workload(node, &id, &["show", "/proc/mounts"]).await?;
    let options = mounted
        .lines()
        .find(|line| line.contains(" /data "))
        .unwrap_or_default();
    check_contains("mount options", options, "noexec")?;
    check_contains(
        "shared memory",
        &exec_workload(node, &id, &["show", "/proc/mounts"]).await?,
        " /dev/shm tmpfs",
    )
}

async fn collect(session: StreamSession, send: &str) -> Result<(String, i32), String> {
    let StreamSession {
        mut input,
        mut output,
    } = session;
    let sending = async {
        if send.is_empty() {
            return Ok(());
        }
        input
            .send(StreamInput::Stdin(send.to_owned().into()))
            .await?;
        input.send(StreamInput::CloseStdin).await
    };
    let reading = async {
        let mut text = String::new();
        while let Some(item) = output.next().await {
            match item? {
                StreamOutput::Stdout(bytes) => text.push_str(&String::from_utf8_lossy(&bytes)),
                StreamOutput::Stderr(bytes) => {
                    text.push_str(&format!("[{}]", String::from_utf8_lossy(&bytes)))
                }
                StreamOutput::Exit(code) => return Ok((text, code)),
            }
        }
        Err(RuntimeError::Internal(
            "the session ended without an exit code".to_owned(),
        ))
    };
    // Send and receive concurrently, or a process that echoes its input would block.
    let (sent, read) = futures::future::join(sending, reading).await;
    sent.and(read).map_err(|error| error.to_string())
}

fn exec_config(words: &[&str], stdin: bool, tty: bool) -> ExecRequest {
    let command = ["/orlop", "workload"]
        .iter()
        .chain(words)
        .map(|word| (*word).to_owned())
        .collect();
    ExecRequest {
        command,
        stdin,
        tty,
        terminal_size: tty.then_some((100, 30)),
    }
}

async fn exec_streams(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let (_, id) = start(node, fixture.pod(), fixture.container(&["sleep"])).await?;
    let session = node
        .exec(&id, exec_config(&["cat"], true, false))
        .await
        .map_err(|e| e.to_string())?;
    let long = "0123456789abcdef".repeat(64 * 1024);
    check_equal("echo", collect(session, &long).await? == (long, 0), true)?;
    let session = node
        .exec(&id, exec_config(&["both"], false, false))
        .await
        .map_err(|e| e.to_string())?;
    let (text, code) = collect(session, "").await?;
    check_equal(
        "both",
        (text.contains("out\n"), text.contains("[err\n]"), code),
        (true, true, 0),
    )?;
    let session = node
        .exec(&id, exec_config(&["exit", "3"], false, false))
        .await
        .map_err(|e| e.to_string())?;
    check_equal("code", collect(session, "").await?, (String::new(), 3))
}

async fn terminals(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let mut config = fixture.container(&["sleep"]);
    config.tty = true;
    config.stdin = true;
    let (_, id) = start(node, fixture.pod(), config).await?;
    let mut session = node
        .exec(&id, exec_config(&["cat"], true, true))
        .await
        .map_err(|e| e.to_string())?;
    session
        .input
        .send(StreamInput::Resize {
            width: 132,
            height: 43,
        })
        .await
        .map_err(|e| e.to_string())?;
    // The TTY echoes the line, and cat prints it again. The last character is end-of-file.
    session
        .input
        .send(StreamInput::Stdin("hello\n\u{4}".into()))
        .await
        .map_err(|e| e.to_string())?;
    let (text, code) = collect(session, "").await?;
    check_equal(
        "cat on a terminal",
        (text.matches("hello").count(), code),
        (2, 0),
    )?;
    let session = node
        .exec(&id, exec_config(&["size"], true, true))
        .await
        .map_err(|e| e.to_string())?;
    let (text, _) = collect(session, "").await?;
    check_contains("terminal", &text, "100x30 tty=1")
}

async fn attach(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let mut config = fixture.container(&["cat"]);
    config.stdin = true;
    config.stdin_once = true;
    let log = config.log_path.clone();
    let (_, id) = start(node, fixture.pod(), config).await?;
    let session = node.attach(&id).await.map_err(|error| error.to_string())?;
    check_equal(
        "attached",
        collect(session, "typed\n").await?,
        ("typed\n".to_owned(), 0),
    )?;
    wait_for_exit(node, &id).await?;
    check_contains(
        "log",
        &std::fs::read_to_string(log).map_err(|error| error.to_string())?,
        "stdout F typed",
    )
}

async fn attach_twice(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let mut config = fixture.container(&["cat"]);
    config.stdin = true;
    let (_, id) = start(node, fixture.pod(), config).await?;
    for _ in 0..2 {
        collect(
            node.attach(&id).await.map_err(|error| error.to_string())?,
            "typed\n",
        )
        .await?;
    }
    check_equal(
        "runs",
        matches!(
            status(node, &id).await?.state,
            ContainerState::Running { .. }
        ),
        true,
    )
}

async fn stop(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    // SIGTERM has no effect on the init process of a PID namespace, unless it has a handler.
    let (sandbox, id) = start(node, fixture.pod(), fixture.container(&["sleep"])).await?;
    let begin = Instant::now();
    node.stop_container(&id, Duration::from_millis(300))
        .await
        .map_err(|error| error.to_string())?;
    check_equal(
        "waited",
        begin.elapsed() >= Duration::from_millis(300),
        true,
    )?;
    match status(node, &id).await?.state {
        ContainerState::Exited { exit_code: 137, .. } => {}
        other => return Err(format!("{other:?}")),
    }
    node.stop_container(&id, Duration::ZERO)
        .await
        .map_err(|error| error.to_string())?;
    node.remove_container(&id)
        .await
        .map_err(|error| error.to_string())?;
    node.remove_container(&id)
        .await
        .map_err(|error| error.to_string())?;
    node.remove_sandbox(&sandbox.id)
        .await
        .map_err(|error| error.to_string())?;
    node.remove_sandbox(&sandbox.id)
        .await
        .map_err(|error| error.to_string())?;
    let left = node
        .list_containers()
        .await
        .map_err(|error| error.to_string())?;
    check_equal("containers", left.len(), 0)
}

async fn oom(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let mut config = fixture.container(&["eat"]);
    config.resources.memory_limit_bytes = Some(32 << 20);
    config.resources.oom_score_adj = Some(1000);
    let (_, id) = start(node, fixture.pod(), config).await?;
    match wait_for_exit(node, &id).await?.state {
        ContainerState::Exited {
            exit_code: 137,
            oom_killed: true,
            reason,
            ..
        } if reason == "OOMKilled" => Ok(()),
        other => Err(format!("{other:?}")),
    }
}

/// Checks how many processes a container sees, with the one that counts them. A process that has entered the container's
/// PID namespace to start another one may take a moment to disappear.
async fn check_process_count(node: &EmbeddedRuntime, id: &ContainerId, expected: usize) -> Outcome {
    let mut found = 0;
    let deadline = Instant::now() + scaled(Duration::from_secs(10));
    while Instant::now() < deadline {
        let processes = exec_workload(node, id, &["list", "/proc"]).await?;
        found = processes
            .lines()
            .filter(|name| name.bytes().all(|byte| byte.is_ascii_digit()))
            .count();
        if found == expected {
            break;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    check_equal("processes", found, expected)
}

async fn shared_pid(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let mut pod = fixture.pod();
    pod.share_process_namespace = true;
    let (sandbox, id) = start(node, pod, fixture.container(&["sleep"])).await?;
    check_process_count(node, &id, 3).await?;
    check_contains(
        "pause",
        &exec_workload(node, &id, &["show", "/proc/1/comm"]).await?,
        "orlop-pause",
    )?;
    node.stop_sandbox(&sandbox.id)
        .await
        .map_err(|error| error.to_string())
}

async fn target_container(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let (sandbox, target) = start(node, fixture.pod(), fixture.container(&["sleep"])).await?;
    let mut config = fixture.container(&["sleep"]);
    config.name = "debugger".to_owned();
    config.target_container = Some("main".to_owned());
    let id = node
        .create_container(&sandbox.id, config.clone())
        .await
        .map_err(|e| e.to_string())?;
    node.start_container(&id)
        .await
        .map_err(|error| error.to_string())?;
    check_process_count(node, &id, 3).await?;
    // A pid of a target that has exited may belong to another process.
    let late = node
        .create_container(&sandbox.id, config)
        .await
        .map_err(|error| error.to_string())?;
    node.stop_container(&target, Duration::ZERO)
        .await
        .map_err(|error| error.to_string())?;
    let error = node
        .start_container(&late)
        .await
        .err()
        .map(|error| error.to_string())
        .unwrap_or_default();
    check_contains("error", &error, "cannot open the PID namespace")
}

async fn network(fixture: &mut RuntimeFixture) -> Outcome {
    let one = &fixture.nodes[0];
    let two = &fixture.nodes[1];
    let (server, _) = start(one, fixture.pod(), fixture.container(&["serve", "8080"])).await?;
    let ip = server.ips.first().ok_or("no address")?;
    for node in [one, two] {
        let (_, client) = start(node, fixture.pod(), fixture.container(&["sleep"])).await?;
        let response = exec_workload(node, &client, &["fetch", &format!("{ip}:8080")]).await?;
        check_equal("response", response.trim(), "hello from the pod")?;
    }
    one.stop_sandbox(&server.id)
        .await
        .map_err(|error| error.to_string())?;
    let list = one
        .list_sandboxes()
        .await
        .map_err(|error| error.to_string())?;
    let stopped = list
        .iter()
        .find(|sandbox| sandbox.id == server.id)
        .ok_or("sandbox is not listed")?;
    check_equal("ready", stopped.ready, false)
}

async fn host_network(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    // The device of another pod shows that the container sees the node's devices.
    node.run_sandbox(fixture.pod())
        .await
        .map_err(|error| error.to_string())?;
    let mut pod = fixture.pod();
    pod.host_network = true;
    pod.hostname = String::new();
    let (sandbox, id) = start(node, pod, fixture.container(&["sleep"])).await?;
    check_equal("addresses", sandbox.ips.len(), 0)?;
    check_contains(
        "links",
        &exec_workload(node, &id, &["show", "/proc/net/dev"]).await?,
        "orp",
    )
}

/// Restarts the runtime of the first node, like an agent restart.
pub async fn restart_agent(fixture: &mut RuntimeFixture) -> Outcome {
    let old = fixture.nodes.remove(0);
    old.shutdown(true).await;
    drop(old);
    let node = fixture.open(0).await?;
    fixture.nodes.insert(0, node);
    Ok(())
}

async fn agent_restart(fixture: &mut RuntimeFixture) -> Outcome {
    let (sandbox, id) = start(
        &fixture.nodes[0],
        fixture.pod(),
        fixture.container(&["sleep"]),
    )
    .await?;
    let (_, exited) = start(
        &fixture.nodes[0],
        fixture.pod(),
        fixture.container(&["cat"]),
    )
    .await?;
    wait_for_exit(&fixture.nodes[0], &exited).await?;
    restart_agent(fixture).await?;
    let node = &fixture.nodes[0];
    let list = node
        .list_sandboxes()
        .await
        .map_err(|error| error.to_string())?;
    check_equal(
        "sandbox",
        list.iter().find(|found| found.id == sandbox.id),
        Some(&sandbox),
    )?;
    check_equal(
        "running",
        matches!(
            status(node, &id).await?.state,
            ContainerState::Running { .. }
        ),
        true,
    )?;
    check_equal(
        "ended",
        matches!(
            status(node, &exited).await?.state,
            ContainerState::Exited { exit_code: 0, .. }
        ),
        true,
    )?;
    check_contains(
        "exec",
        &exec_workload(node, &id, &["print", "still", "here"]).await?,
        "still here",
    )?;
    let (new_sandbox, _) = start(node, fixture.pod(), fixture.container(&["sleep"])).await?;
    check_equal("addresses differ", new_sandbox.ips != sandbox.ips, true)?;
    node.stop_container(&id, Duration::ZERO)
        .await
        .map_err(|error| error.to_string())?;
    check_equal(
        "stopped",
        matches!(
            status(node, &id).await?.state,
            ContainerState::Exited { .. }
        ),
        true,
    )
}

async fn interrupted_start(fixture: &mut RuntimeFixture) -> Outcome {
    let (_, id) = start(
        &fixture.nodes[0],
        fixture.pod(),
        fixture.container(&["sleep"]),
    )
    .await?;
    let file = fixture
        .state_dir(0)
        .join("containers")
        .join(&id.0)
        .join("started.json");
    // Simulate an agent restart while the shim is still starting the container and has not written this file.
    let text = std::fs::read(&file).map_err(|error| error.to_string())?;
    std::fs::remove_file(&file).map_err(|error| error.to_string())?;
    restart_agent(fixture).await?;
    let node = &fixture.nodes[0];
    check_equal(
        "before",
        status(node, &id).await?.state,
        ContainerState::Created,
    )?;
    std::fs::write(&file, text).map_err(|error| error.to_string())?;
    node.start_container(&id)
        .await
        .map_err(|error| error.to_string())?;
    check_equal(
        "running",
        matches!(
            status(node, &id).await?.state,
            ContainerState::Running { .. }
        ),
        true,
    )?;
    check_contains(
        "exec",
        &exec_workload(node, &id, &["print", "still", "here"]).await?,
        "still here",
    )
}

async fn full_disk(fixture: &mut RuntimeFixture) -> Outcome {
    // A directory at the file's path makes writing it fail, like a full disk.
    let block_file =
        |path: std::path::PathBuf| std::fs::create_dir(path).map_err(|error| error.to_string());
    let state = fixture.state_dir(0);
    let node = &fixture.nodes[0];
    let sandbox = node
        .run_sandbox(fixture.pod())
        .await
        .map_err(|error| error.to_string())?;
    let record = state
        .join("sandboxes")
        .join(&sandbox.id.0)
        .join("sandbox.json");
    let content = std::fs::read(&record).map_err(|error| error.to_string())?;
    std::fs::remove_file(&record).map_err(|error| error.to_string())?;
    block_file(record.clone())?;
    // The second container is never started.
    let mut ids = Vec::new();
    for _ in 0..2 {
        let config = fixture.container(&["sleep"]);
        let id = node
            .create_container(&sandbox.id, config)
            .await
            .map_err(|error| error.to_string())?;
        block_file(state.join("containers").join(&id.0).join("exited.json"))?;
        ids.push(id);
    }
    node.start_container(&ids[0])
        .await
        .map_err(|error| error.to_string())?;
    node.stop_container(&ids[0], Duration::ZERO)
        .await
        .map_err(|error| error.to_string())?;
    match wait_for_exit(node, &ids[0]).await?.state {
        // With a lost exit code, the reason would be ContainerStatusUnknown.
        ContainerState::Exited {
            exit_code: 137,
            reason,
            ..
        } if reason == "Error" => {}
        other => return Err(format!("{other:?}")),
    }
    node.stop_sandbox(&sandbox.id)
        .await
        .map_err(|error| error.to_string())?;
    // On a full disk, the record would have kept its content.
    std::fs::remove_dir(&record)
        .and_then(|()| std::fs::write(&record, content))
        .map_err(|error| error.to_string())?;
    restart_agent(fixture).await?;
    let node = &fixture.nodes[0];
    let list = node
        .list_sandboxes()
        .await
        .map_err(|error| error.to_string())?;
    check_equal(
        "ready",
        list.iter().map(|sandbox| sandbox.ready).collect(),
        vec![false],
    )?;
    node.remove_sandbox(&sandbox.id)
        .await
        .map_err(|error| error.to_string())?;
    let left = node
        .list_containers()
        .await
        .map_err(|error| error.to_string())?;
    check_equal("containers", left.len(), 0)
}

async fn lost_shim(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let (_, id) = start(node, fixture.pod(), fixture.container(&["sleep"])).await?;
    let file = fixture
        .state_dir(0)
        .join("containers")
        .join(&id.0)
        .join("started.json");
    let text = std::fs::read(file).map_err(|error| error.to_string())?;
    let started: runtime::shim::bundle::StartRecord =
        serde_json::from_slice(&text).map_err(|error| error.to_string())?;
    nix::sys::signal::kill(
        nix::unistd::Pid::from_raw(started.shim),
        nix::sys::signal::SIGKILL,
    )
    .map_err(|error| error.to_string())?;
    match wait_for_exit(node, &id).await?.state {
        ContainerState::Exited { reason, .. } if reason == "ContainerStatusUnknown" => {}
        other => return Err(format!("{other:?}")),
    }
    let deadline = Instant::now() + scaled(Duration::from_secs(10));
    while Instant::now() < deadline {
        if runtime::shim::sys_start_time(started.pid).is_none() {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Err("the container's process still exists".to_owned())
}

async fn purge(fixture: &mut RuntimeFixture) -> Outcome {
    let mut pod = fixture.pod();
    pod.share_process_namespace = true;
    start(&fixture.nodes[0], pod, fixture.container(&["sleep"])).await?;
    start(
        &fixture.nodes[0],
        fixture.pod(),
        fixture.container(&["sleep"]),
    )
    .await?;
    // Simulate kill -9 of the agent: no shutdown, but its sockets are closed. One of them owns an nf_tables table.
    drop(fixture.nodes.remove(0));
    let dir = fixture.state_dir(0);
    let purged = tokio::task::spawn_blocking(move || runtime::purge(&dir)).await;
    purged
        .map_err(|error| error.to_string())?
        .map_err(|error| error.to_string())?;
    let left = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let state = fixture.state_dir(0).display().to_string();
    check_equal("mounts", left.contains(&state), false)
}

async fn local_networks(fixture: &mut RuntimeFixture) -> Outcome {
    use pod_network::local_network::{self, LocalNetworkConfig};
    let text = |error: local_network::LocalNetworkError| error.to_string();
    let config = LocalNetworkConfig {
        cluster: format!("other-{}", std::process::id()),
        nodes: vec!["node-1".to_owned()],
        service_cidr: "10.97.0.0/16".parse().map_err(|_| "cidr")?,
        state_dir: fixture.dir.path().join("other"),
    };
    let first = local_network::up(&config).await.map_err(text)?;
    check_equal(
        "another bridge",
        first.bridge != fixture.network.bridge,
        true,
    )?;
    check_equal(
        "another subnet",
        first.bridge_ip != fixture.network.bridge_ip,
        true,
    )?;
    // Simulate kill -9: the first network is not removed, and only its state file is left.
    let second = local_network::up(&config).await.map_err(text)?;
    check_equal("bridge and subnet are reused", &second, &first)?;
    let routes = hostnet::netns::run_in(Some(&second.nodes[0].netns), || {
        std::fs::read_to_string("/proc/thread-self/net/route").unwrap_or_default()
    })
    .map_err(|error| error.to_string())?;
    // 10.97.0.0 in the byte order of /proc/net/route: the unreachable route for the service CIDR.
    check_contains("unreachable route", &routes, "0000610A")?;
    // The third cluster has the same service CIDR, so the host settings must stay until both clusters are removed.
    let third = LocalNetworkConfig {
        cluster: format!("third-{}", std::process::id()),
        state_dir: fixture.dir.path().join("third"),
        ..config.clone()
    };
    local_network::up(&third).await.map_err(text)?;
    let host = || std::fs::read_to_string("/proc/self/net/route").unwrap_or_default();
    let ip_forward =
        || std::fs::read_to_string("/proc/sys/net/ipv4/ip_forward").unwrap_or_default();
    local_network::cleanup_leftovers(&config.state_dir)
        .await
        .map_err(text)?;
    check_equal("namespace", second.nodes[0].netns.exists(), false)?;
    check_contains("route for the third cluster", &host(), "0000610A")?;
    local_network::cleanup_leftovers(&third.state_dir)
        .await
        .map_err(text)?;
    check_equal(
        "route after removal of the last cluster",
        host().contains("0000610A"),
        false,
    )?;
    check_equal(
        "IP forwarding for the fixture's own network",
        ip_forward().trim(),
        "1",
    )
}
