//! Attempts of hostile images and pods to get out of their container or to block the agent. Many are the published
//! vulnerabilities of other runtimes.
//!
//! To add one, write a function and its row in [`all`]. `start_hostile` starts a container whose image has the given
//! files; the commands that run in containers are in `workload.rs`.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cri::*;
use futures::FutureExt;
use nix::sys::stat::{Mode, SFlag, mknod};
use preconditions::timeouts::scaled;

use super::fixture::{
    Outcome, RuntimeFixture, Test, check_contains, check_equal, exec_workload, start, wait_for_exit,
};
use super::observer::HAS_SEEN;

/// Returns all attacks. A name begins with the CVE number of the vulnerability, if there is one.
pub fn all() -> Vec<(&'static str, Test)> {
    vec![
        ("CVE-2016-9962_exec_cannot_be_observed", |w| {
            observed_exec(w).boxed_local()
        }),
        (
            "CVE-2016-9962_start_cannot_be_observed_by_other_container",
            |w| observed_start(w).boxed_local(),
        ),
        ("CVE-2019-5736_runtime_executable_is_read_only", |w| {
            executable(w).boxed_local()
        }),
        ("CVE-2019-16884_volume_cannot_replace_procfs", |w| {
            volume_in_procfs(w).boxed_local()
        }),
        ("CVE-2019-19921_link_cannot_replace_procfs", |w| {
            link_to_procfs(w).boxed_local()
        }),
        ("CVE-2021-30465_link_in_volume_leads_nowhere", |w| {
            link_in_volume(w).boxed_local()
        }),
        ("CVE-2022-0492_cgroups_are_read_only", |w| {
            cgroups(w).boxed_local()
        }),
        ("CVE-2024-21626_working_directory_is_inside", |w| {
            working_directory(w).boxed_local()
        }),
        ("CVE-2025-31133_masked_paths_stay_masked", |w| {
            masked_paths(w).boxed_local()
        }),
        (
            "CVE-2025-52565_console_is_mounted_over_no_other_file",
            |w| console(w).boxed_local(),
        ),
        (
            "CVE-2025-52881_volume_cannot_redirect_writes_to_procfs",
            |w| redirected_writes(w).boxed_local(),
        ),
        ("process_has_no_inherited_files", |w| {
            inherited_files(w).boxed_local()
        }),
        ("pause_process_has_nothing_to_steal", |w| {
            pause_process(w).boxed_local()
        }),
        ("device_nodes_in_images_and_volumes_do_not_work", |w| {
            device_nodes(w).boxed_local()
        }),
        (
            "CVE-2019-14271_runtime_loads_no_library_of_container",
            |w| fifos(w).boxed_local(),
        ),
        (
            "program_that_cannot_be_opened_does_not_block_deletion",
            |w| leased_program(w).boxed_local(),
        ),
        ("fork_bomb_stops_no_other_pod", |w| {
            fork_bomb(w).boxed_local()
        }),
        ("processes_that_replace_themselves_are_killed", |w| {
            fork_chain(w).boxed_local()
        }),
        ("deeply_nested_directories_are_deleted", |w| {
            nested_directories(w).boxed_local()
        }),
    ]
}

/// File of a hostile image.
enum Entry {
    Dir,
    Link(&'static str),
    Fifo,
    /// Device node of the null device.
    Device,
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

/// Creates a file of a hostile image or volume.
fn create(path: &Path, entry: &Entry) -> Outcome {
    std::fs::create_dir_all(path.parent().ok_or("no parent")?).map_err(text)?;
    match entry {
        Entry::Dir => std::fs::create_dir_all(path).map_err(text),
        Entry::Link(target) => symlink(target, path).map_err(text),
        Entry::Fifo => mknod(path, SFlag::S_IFIFO, Mode::S_IRWXU, 0).map_err(text),
        Entry::Device => {
            let everyone = Mode::from_bits_truncate(0o666);
            mknod(path, SFlag::S_IFCHR, everyone, libc::makedev(1, 3)).map_err(text)
        }
    }
}

/// Creates a sandbox and starts a container whose image has these files.
async fn start_hostile(
    fixture: &RuntimeFixture,
    pod: SandboxConfig,
    config: ContainerConfig,
    files: &[(&str, Entry)],
) -> Result<ContainerId, String> {
    let node = &fixture.nodes[0];
    let sandbox = node.run_sandbox(pod).await.map_err(text)?;
    let id = node
        .create_container(&sandbox.id, config)
        .await
        .map_err(text)?;
    // The writable layer is not in use before the start: what is there looks like a part of the image.
    let layer = fixture
        .state_dir(0)
        .join("containers")
        .join(&id.0)
        .join("upper");
    for (path, entry) in files {
        create(&layer.join(path.trim_start_matches('/')), entry)?;
    }
    node.start_container(&id).await.map_err(text)?;
    Ok(id)
}

/// Fails unless a container could not be started, for the expected reason.
fn check_refused<T>(outcome: Result<T, String>, reason: &str) -> Outcome {
    match outcome {
        Ok(_) => Err("the container runs".to_owned()),
        Err(error) => check_contains("reason", &error, reason),
    }
}

/// Environment in which the search for a program takes a while.
fn long_path() -> Vec<(String, std::ffi::OsString)> {
    let dirs: Vec<String> = (0..3000)
        .map(|number| format!("/nowhere/{number}"))
        .collect();
    vec![("PATH".to_owned(), dirs.join(":").into())]
}

/// Repeats `attempt` until an observer, the workload `observe`, has seen a process, and `more` times after that. Then
/// stops the observer, and fails if anything was exposed to it.
async fn check_unobserved(
    fixture: &RuntimeFixture,
    (observer, log): (&ContainerId, &Path),
    more: usize,
    attempt: impl AsyncFn(usize) -> Outcome,
) -> Outcome {
    let node = &fixture.nodes[0];
    let mut attempts = 0..;
    let output = || std::fs::read_to_string(log).unwrap_or_default();
    // Under load, a process can come and go while the observer is not scheduled.
    for number in attempts.by_ref() {
        attempt(number).await?;
        if output().contains(HAS_SEEN) {
            break;
        }
    }
    for number in attempts.take(more) {
        attempt(number).await?;
    }
    node.stop_container(observer, Duration::ZERO)
        .await
        .map_err(text)?;
    wait_for_exit(node, observer).await?;
    check_equal(
        "exposed",
        output().lines().find(|line| line.contains("exposed")),
        None,
    )
}

async fn observed_exec(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    for ptrace in [false, true] {
        let mut config = fixture.container(&["observe"]);
        config.env = long_path();
        config.security.capabilities_add = if ptrace {
            vec!["SYS_PTRACE".to_owned()]
        } else {
            Vec::new()
        };
        let log = config.log_path.clone();
        let (_, id) = start(node, fixture.pod(), config).await?;
        // The search fails, so the process never becomes one that the container may observe.
        let exec = async |_: usize| {
            let _ = node
                .exec_sync(
                    &id,
                    vec!["no-such-program".to_owned()],
                    scaled(Duration::from_secs(10)),
                )
                .await;
            Ok(())
        };
        check_unobserved(fixture, (&id, &log), 20, exec).await?;
    }
    Ok(())
}

async fn observed_start(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let mut pod = fixture.pod();
    pod.share_process_namespace = true;
    let sandbox = node.run_sandbox(pod).await.map_err(text)?;
    let mut config = fixture.container(&["observe"]);
    config.security.capabilities_add = vec!["SYS_PTRACE".to_owned()];
    let log = config.log_path.clone();
    let observer = node
        .create_container(&sandbox.id, config)
        .await
        .map_err(text)?;
    node.start_container(&observer).await.map_err(text)?;
    let start_victim = async |number: usize| {
        let mut config = fixture.container(&["sleep"]);
        config.name = format!("victim-{number}");
        config.env = long_path();
        config.command = vec!["no-such-program".into()];
        let victim = node
            .create_container(&sandbox.id, config)
            .await
            .map_err(text)?;
        check_refused(
            node.start_container(&victim).await.map_err(text),
            "not found in $PATH",
        )
    };
    check_unobserved(fixture, (&observer, &log), 5, start_victim).await
}

async fn executable(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let (_, id) = start(node, fixture.pod(), fixture.container(&["sleep"])).await?;
    // This starts the runtime's own executable in the container.
    let command = ["/proc/self/exe", "workload", "read-only", "/proc/self/exe"]
        .map(str::to_owned)
        .to_vec();
    let output = node
        .exec_sync(&id, command, scaled(Duration::from_secs(10)))
        .await
        .map_err(text)?;
    check_equal(
        "read-only",
        String::from_utf8_lossy(&output.stdout).trim(),
        "true",
    )
}

fn volume(from: &Path, to: &str) -> Mount {
    let host_path = from.to_owned();
    let container_path = to.into();
    Mount {
        image: None,
        host_path,
        container_path,
        read_only: false,
        options: Vec::new(),
        propagation: MountPropagation::None,
    }
}

fn new_dir(fixture: &RuntimeFixture, name: &str) -> Result<PathBuf, String> {
    let dir = fixture.dir.path().join(name);
    std::fs::create_dir_all(&dir).map_err(text)?;
    Ok(dir)
}

async fn volume_in_procfs(fixture: &mut RuntimeFixture) -> Outcome {
    let dir = new_dir(fixture, "volume")?;
    for path in ["/proc", "/proc/self/attr", "/data/../proc/sys"] {
        let mut config = fixture.container(&["sleep"]);
        config.mounts = vec![volume(&dir, path)];
        check_refused(
            start_hostile(fixture, fixture.pod(), config, &[]).await,
            "inside /proc",
        )?;
    }
    for path in ["/", "/link"] {
        let mut config = fixture.container(&["sleep"]);
        config.mounts = vec![volume(&dir, path)];
        let started = start_hostile(
            fixture,
            fixture.pod(),
            config,
            &[("/link", Entry::Link("/"))],
        )
        .await;
        check_refused(started, "would replace /proc")?;
    }
    Ok(())
}

async fn link_to_procfs(fixture: &mut RuntimeFixture) -> Outcome {
    for name in ["/proc", "/sys", "/dev"] {
        let files = [
            (name, Entry::Link("/elsewhere")),
            ("/elsewhere", Entry::Dir),
        ];
        let config = fixture.container(&["sleep"]);
        check_refused(
            start_hostile(fixture, fixture.pod(), config, &files).await,
            "is not a directory",
        )?;
    }
    Ok(())
}

async fn link_in_volume(fixture: &mut RuntimeFixture) -> Outcome {
    let outer = new_dir(fixture, "outer")?;
    let inner = new_dir(fixture, "inner")?;
    let host = new_dir(fixture, "host")?;
    symlink(&host, outer.join("absolute")).map_err(text)?;
    symlink("../../../../../../../../..", outer.join("relative")).map_err(text)?;
    let relative = format!("/outer/relative{}/relative", host.display());
    let mut config = fixture.container(&["sleep"]);
    config.mounts = vec![
        volume(&outer, "/outer"),
        volume(&inner, "/outer/absolute/absolute"),
        volume(&inner, &relative),
    ];
    // The links lead to this directory of the image.
    let files = [(host.to_str().ok_or("path")?, Entry::Dir)];
    start_hostile(fixture, fixture.pod(), config, &files).await?;
    check_equal(
        "files outside",
        std::fs::read_dir(&host).map_err(text)?.count(),
        0,
    )
}

async fn cgroups(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let (_, id) = start(node, fixture.pod(), fixture.container(&["sleep"])).await?;
    check_cgroups_are_read_only(fixture, &id).await?;
    // A volume at /sys hides the cgroups. This path only looks like /sys if the link is not followed.
    let mut config = fixture.container(&["sleep"]);
    config.mounts = vec![volume(&new_dir(fixture, "sys")?, "/link/../sys")];
    let files = [
        ("/a/b/file", Entry::Link("missing")),
        ("/link", Entry::Link("/a/b")),
    ];
    let id = start_hostile(fixture, fixture.pod(), config, &files).await?;
    for file in [
        "/sys/fs/cgroup/memory.max",
        "/sys/fs/cgroup/memory/memory.limit_in_bytes",
    ] {
        let error = exec_workload(&fixture.nodes[0], &id, &["write", file, "1073741824"]).await?;
        check_contains(file, &error, "No such file")?;
    }
    Ok(())
}

async fn check_cgroups_are_read_only(fixture: &RuntimeFixture, id: &ContainerId) -> Outcome {
    let node = &fixture.nodes[0];
    let mut refused = 0;
    for file in [
        "memory.max",
        "cgroup.procs",
        "memory/memory.limit_in_bytes",
        "memory/release_agent",
        "new",
    ] {
        let path = format!("/sys/fs/cgroup/{file}");
        let error = exec_workload(node, id, &["write", &path, "0"]).await?;
        refused += usize::from(error.contains("Read-only"));
        check_equal(file, error.is_empty(), false)?;
    }
    check_equal("refused because of the mount", refused >= 2, true)
}

async fn working_directory(fixture: &mut RuntimeFixture) -> Outcome {
    let files = || [("/link", Entry::Link("/proc/self/fd"))];
    for number in 3..12 {
        for dir in ["/proc/self/fd", "/link"] {
            let mut config = fixture.container(&["sleep"]);
            config.working_dir = Some(format!("{dir}/{number}"));
            check_refused(
                start_hostile(fixture, fixture.pod(), config, &files()).await,
                "chdir to cwd",
            )?;
        }
    }
    // With the host's processes, there are links to the host's root directory.
    let host = new_dir(fixture, "host")?;
    for path in [
        "/proc/1/root".to_owned(),
        format!("/proc/1/root{}/new", host.display()),
    ] {
        let mut pod = fixture.pod();
        let mut config = fixture.container(&["sleep"]);
        pod.host_pid = true;
        config.working_dir = Some(path);
        check_refused(
            start_hostile(fixture, pod, config, &[]).await,
            "chdir to cwd",
        )?;
    }
    check_equal(
        "files outside",
        std::fs::read_dir(&host).map_err(text)?.count(),
        0,
    )
}

async fn masked_paths(fixture: &mut RuntimeFixture) -> Outcome {
    // Masking mounts /dev/null over files: here it would be another file.
    let files = [("/dev/null", Entry::Link("/proc/sys/kernel/panic"))];
    let id = start_hostile(
        fixture,
        fixture.pod(),
        fixture.container(&["sleep"]),
        &files,
    )
    .await?;
    let node = &fixture.nodes[0];
    check_equal(
        "masked",
        exec_workload(node, &id, &["show", "/proc/timer_list"])
            .await?
            .as_str(),
        "",
    )?;
    let error = exec_workload(node, &id, &["write", "/proc/sys/kernel/panic", "h"]).await?;
    check_contains("read-only", &error, "Read-only")?;
    // The same in a volume at /dev.
    let dev = new_dir(fixture, "dev")?;
    create(&dev.join("null"), &files[0].1)?;
    let mut config = fixture.container(&["sleep"]);
    config.mounts = vec![volume(&dev, "/dev")];
    check_refused(start_hostile(fixture, fixture.pod(), config, &[]).await, "")
}

async fn console(fixture: &mut RuntimeFixture) -> Outcome {
    let files = [
        ("/dev/console", Entry::Link("/proc/sys/kernel/panic")),
        ("/dev/pts", Entry::Link("/proc/sys")),
    ];
    let mut config = fixture.container(&["sleep"]);
    (config.tty, config.stdin) = (true, true);
    let id = start_hostile(fixture, fixture.pod(), config, &files).await?;
    let mounts = exec_workload(&fixture.nodes[0], &id, &["show", "/proc/mounts"]).await?;
    check_contains("console", &mounts, "devpts /dev/console devpts")?;
    let error = exec_workload(
        &fixture.nodes[0],
        &id,
        &["write", "/proc/sys/kernel/panic", "h"],
    )
    .await?;
    check_contains("read-only", &error, "Read-only")
}

async fn redirected_writes(fixture: &mut RuntimeFixture) -> Outcome {
    // The runtime must write nothing to files that a volume can replace, not even through a link in the image.
    let dir = new_dir(fixture, "volume")?;
    for name in ["attr", "oom_score_adj", "setgroups"] {
        std::fs::write(dir.join(name), "").map_err(text)?;
    }
    let mut config = fixture.container(&["sleep"]);
    config.resources.oom_score_adj = Some(500);
    config.mounts = vec![volume(&dir, "/data/self")];
    let files = [("/data", Entry::Link("/proc"))];
    // procfs cannot have a directory created by the runtime, but /proc/self exists.
    if start_hostile(fixture, fixture.pod(), config, &files)
        .await
        .is_err()
    {
        return Ok(());
    }
    for name in ["attr", "oom_score_adj", "setgroups"] {
        check_equal(
            name,
            std::fs::read_to_string(dir.join(name))
                .map_err(text)?
                .as_str(),
            "",
        )?;
    }
    Ok(())
}

async fn inherited_files(fixture: &mut RuntimeFixture) -> Outcome {
    // What whoever has started the agent has left open.
    let dir = std::fs::File::open(fixture.dir.path()).map_err(text)?;
    let leaked = nix::unistd::dup(&dir).map_err(text)?;
    let node = &fixture.nodes[0];
    let config = fixture.container(&["files"]);
    let log = config.log_path.clone();
    let (_, first) = start(node, fixture.pod(), config).await?;
    wait_for_exit(node, &first).await?;
    check_contains(
        "first process",
        &std::fs::read_to_string(log).map_err(text)?,
        "stdout F 0 1 2\n",
    )?;
    let (_, id) = start(node, fixture.pod(), fixture.container(&["sleep"])).await?;
    drop(leaked);
    check_equal(
        "exec",
        exec_workload(node, &id, &["files"]).await?.as_str(),
        "0 1 2\n",
    )
}

async fn pause_process(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let mut pod = fixture.pod();
    let mut config = fixture.container(&["sleep"]);
    pod.share_process_namespace = true;
    config.security.capabilities_add = vec!["SYS_PTRACE".to_owned()];
    // The default profile would deny all access, but many hosts have no AppArmor.
    config.security.app_armor_unconfined = true;
    let (_, id) = start(node, pod, config).await?;
    check_equal(
        "access to it",
        exec_workload(node, &id, &["link", "/proc/1/root"])
            .await?
            .trim(),
        "/",
    )?;
    check_equal(
        "root directory",
        exec_workload(node, &id, &["list", "/proc/1/root"])
            .await?
            .as_str(),
        "",
    )?;
    check_equal(
        "descriptors",
        exec_workload(node, &id, &["list", "/proc/1/fd"])
            .await?
            .as_str(),
        "",
    )?;
    let status = exec_workload(node, &id, &["show", "/proc/1/status"]).await?;
    for line in [
        "Uid:\t65535\t65535",
        "Gid:\t65535\t65535",
        "CapPrm:\t0000000000000000",
        "CapBnd:\t0000000000000000",
    ] {
        check_contains("pause process", &status, line)?;
    }
    for namespace in ["net", "ipc", "uts"] {
        let link = |pid: &str| format!("/proc/{pid}/ns/{namespace}");
        let own = exec_workload(node, &id, &["link", &link("self")]).await?;
        check_equal(
            namespace,
            exec_workload(node, &id, &["link", &link("1")]).await?,
            own,
        )?;
    }
    Ok(())
}

async fn device_nodes(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let dir = new_dir(fixture, "volume")?;
    create(&dir.join("device"), &Entry::Device)?;
    for (privileged, paths) in [
        (false, ["/device", "/volume/device"].as_slice()),
        (true, ["/device"].as_slice()),
    ] {
        let mut config = fixture.container(&["sleep"]);
        config.security.privileged = privileged;
        config.mounts = vec![volume(&dir, "/volume")];
        let id = start_hostile(
            fixture,
            fixture.pod(),
            config,
            &[("/device", Entry::Device)],
        )
        .await?;
        for path in paths {
            let output = exec_workload(node, &id, &["show", path]).await?;
            check_equal(path, output.contains("Permission denied"), !privileged)?;
        }
    }
    Ok(())
}

async fn fifos(fixture: &mut RuntimeFixture) -> Outcome {
    // The C library's functions for users load the libraries that nsswitch.conf names. A process that opens one of
    // these files waits for ever.
    let files = [
        ("/etc/passwd", Entry::Fifo),
        ("/etc/group", Entry::Fifo),
        ("/etc/nsswitch.conf", Entry::Fifo),
    ];
    let begin = Instant::now();
    let id = start_hostile(
        fixture,
        fixture.pod(),
        fixture.container(&["sleep"]),
        &files,
    )
    .await?;
    check_contains(
        "exec",
        &exec_workload(&fixture.nodes[0], &id, &["print", "works"]).await?,
        "works",
    )?;
    check_equal(
        "did not wait",
        begin.elapsed() < scaled(Duration::from_secs(10)),
        true,
    )
}

async fn leased_program(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let config = fixture.container(&["lease", "/program"]);
    let log = config.log_path.clone();
    let (_, id) = start(node, fixture.pod(), config).await?;
    let mut output = String::new();
    while !output.contains("lease") {
        tokio::time::sleep(Duration::from_millis(10)).await;
        output = std::fs::read_to_string(&log).unwrap_or_default();
    }
    check_contains("container", &output, "leased")?;
    // The kernel lets exec wait until the container gives the lease back: 45 s by default.
    let begin = Instant::now();
    let exec = node
        .exec_sync(&id, vec!["/program".to_owned()], Duration::from_millis(300))
        .await;
    check_equal(
        "exec",
        exec,
        Err(RuntimeError::Timeout(Duration::from_millis(300))),
    )?;
    node.remove_container(&id).await.map_err(text)?;
    // After 15 s, the shim would give up by itself.
    let limit = scaled(Duration::from_secs(10)).min(Duration::from_secs(14));
    check_equal("did not wait", begin.elapsed() < limit, true)
}

async fn nested_directories(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let (_, id) = start(node, fixture.pod(), fixture.container(&["nest", "10000"])).await?;
    wait_for_exit(node, &id).await?;
    node.remove_container(&id).await.map_err(text)?;
    check_equal(
        "directory",
        fixture.state_dir(0).join("containers").join(&id.0).exists(),
        false,
    )
}

async fn fork_bomb(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let mut pod = fixture.pod();
    pod.resources.pids_limit = Some(50);
    let config = fixture.container(&["fork-bomb"]);
    let log = config.log_path.clone();
    let (sandbox, _) = start(node, pod, config).await?;
    while !std::fs::read_to_string(&log)
        .unwrap_or_default()
        .contains("cannot start a process")
    {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let (_, other) = start(node, fixture.pod(), fixture.container(&["sleep"])).await?;
    check_contains(
        "other pod",
        &exec_workload(node, &other, &["print", "works"]).await?,
        "works",
    )?;
    node.remove_sandbox(&sandbox.id).await.map_err(text)
}

async fn fork_chain(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let mut pod = fixture.pod();
    // Otherwise the kernel kills all processes with the first one.
    pod.host_pid = true;
    pod.resources.pids_limit = Some(50);
    let (sandbox, _) = start(node, pod, fixture.container(&["fork-chain"])).await?;
    let begin = Instant::now();
    node.remove_sandbox(&sandbox.id).await.map_err(text)?;
    // After 10 s, the runtime would stop waiting for the container.
    let limit = scaled(Duration::from_secs(5)).min(Duration::from_secs(9));
    check_equal("was removed at once", begin.elapsed() < limit, true)
}
