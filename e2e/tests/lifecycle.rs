//! Start, stop, crash and recovery of `orlop up`, and starts that must fail.

mod backup_targets;
mod backups;
mod image_collection;
mod images;
mod local_volumes;

use std::net::TcpListener;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cluster::{Cluster, ClusterDir, FailedStart};
use e2e::harness::{self, Case, Threads};
use e2e::kubectl::Kubectl;
use e2e::leak_check::HostResources;
use e2e::manifests;
use e2e::wait::eventually;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::Mutex;
use preconditions::{BASH, KUBECTL, LOOP_DEVICES, MINIO, RESTIC, SSHD, UNSHARE};
use serde_json::{Value, json};

/// Number of times that a cluster is killed during writes.
const KILLS: usize = 6;
const WRITERS: usize = 4;

const TESTS: &[Case] = &[
    ("stopped_cluster_resumes", &[KUBECTL], stopped),
    ("killed_cluster_resumes", &[KUBECTL], killed),
    (
        "containers_keep_running_if_agent_is_killed",
        &[KUBECTL],
        agent_killed,
    ),
    (
        "containers_stop_with_their_grace_period",
        &[KUBECTL],
        stopped_gracefully,
    ),
    (
        "local_volume_survives_kills",
        &[KUBECTL, LOOP_DEVICES],
        local_volumes::data_survives_kills,
    ),
    (
        "local_volume_is_limited_expanded_copied_and_deleted",
        &[KUBECTL, LOOP_DEVICES],
        local_volumes::limited_expanded_copied_and_deleted,
    ),
    (
        "local_volume_is_restored_from_a_snapshot",
        &[KUBECTL, LOOP_DEVICES],
        local_volumes::restored_from_a_snapshot,
    ),
    (
        "volume_is_moved_backed_up_and_restored",
        &[KUBECTL, LOOP_DEVICES],
        backups::moved_backed_up_and_restored,
    ),
    (
        "backups_outlast_a_full_target_and_a_reinstallation",
        &[],
        backup_targets::full_shared_and_missing,
    ),
    (
        "first_process_of_a_container_reaps_orphans",
        &[UNSHARE],
        first_process,
    ),
    ("several_servers_on_one_host", &[KUBECTL], several_servers),
    ("no_acknowledged_write_is_lost", &[], killed_under_writes),
    ("second_instance_is_rejected", &[], second_instance),
    ("port_in_use_is_rejected", &[], port_in_use),
    ("non_root_user_is_rejected", &[], not_root),
    ("invalid_data_directory_is_rejected", &[], invalid_directory),
];

const LONG_TESTS: &[Case] = &[
    (
        "backups_work_with_s3",
        &[KUBECTL, LOOP_DEVICES, MINIO, RESTIC],
        backup_targets::s3,
    ),
    (
        "backups_work_with_sftp",
        &[KUBECTL, LOOP_DEVICES, RESTIC, SSHD],
        backup_targets::sftp,
    ),
];

const LONG_IMAGE_TESTS: &[Case] = &[
    (
        "images_outlast_the_building_node",
        &[KUBECTL],
        images::building_node_destroyed,
    ),
    (
        "images_outlast_corrupt_copies",
        &[KUBECTL],
        images::corrupt_copies,
    ),
    (
        "images_outlast_garbage_collection",
        &[KUBECTL],
        image_collection::pushes_during_collection,
    ),
    (
        "images_are_restored_from_a_backup",
        &[KUBECTL],
        images::restored,
    ),
    (
        "images_of_a_public_registry_are_downloaded_once",
        &[KUBECTL],
        images::downloaded_once,
    ),
    (
        "images_are_built_under_network_policies",
        &[KUBECTL, BASH],
        images::network_policy,
    ),
    (
        "images_are_built_again_after_a_killed_agent",
        &[KUBECTL],
        images::agent_killed,
    ),
];

pub fn main() -> ExitCode {
    let test = |(name, needs, run): &Case| harness::test(name, needs, *run);
    let long = LONG_TESTS
        .iter()
        .map(|case| test(case).ignored("long tier: cargo xtask nightly --only backups"));
    let images = LONG_IMAGE_TESTS
        .iter()
        .map(|case| test(case).ignored("long tier: cargo xtask nightly --only images"));
    // The tests use the same ports, and check the network namespace for leaks.
    harness::run(
        Threads::One,
        TESTS.iter().map(test).chain(long).chain(images),
    )
}

/// Manifest with a Deployment of three replicas, a Service and a ConfigMap.
fn workload() -> String {
    let config_map =
        "---\napiVersion: v1\nkind: ConfigMap\nmetadata: {name: stored}\ndata: {a: b}\n";
    manifests::web("Deployment", Some(3)) + config_map
}

fn snapshot(dir: &ClusterDir, name: &str) -> Result<HostResources> {
    HostResources::take(&[&dir.data_dir().to_string_lossy(), name])
}

/// Waits until the workload is complete: all objects exist, all pods are ready, and the service responds.
fn check_workload(cluster: &Cluster) -> Result<Kubectl> {
    let kubectl = cluster.kubectl()?;
    // Each new node first packs the debug binary into the demo image, which can take a minute beside other tests.
    kubectl.ok(&["rollout", "status", "deployment/web", "--timeout=180s"])?;
    kubectl.until("configmap/stored", "{.data.a}", "b")?;
    let address = kubectl.path("service/web", "{.spec.clusterIP}")?.parse()?;
    let netns = cluster.netns(1)?;
    eventually("the service responds", || {
        let response = e2e::netns::within(&netns, move || e2e::netns::get(address, 80, "/"))?;
        ensure!(response.starts_with("HTTP/1.1 200"), "{response}");
        Ok(())
    })?;
    eventually("every pod is ready", || {
        let ready = kubectl.ok(&["get", "pods", "--no-headers"])?;
        ensure!(
            ready.lines().count() == 3 && ready.lines().all(|line| line.contains("1/1")),
            "{ready}"
        );
        Ok(())
    })?;
    Ok(kubectl)
}

fn stopped() -> Result<()> {
    let dir = ClusterDir::new(3)?;
    let before = snapshot(&dir, "")?;
    let cluster = dir.start()?;
    let kubeconfig = cluster.kubeconfig().to_string_lossy().into_owned();
    ensure!(
        cluster.ready_line.contains(&kubeconfig),
        "the output does not contain the kubeconfig's path: {}",
        cluster.ready_line
    );
    let name = cluster.name()?;
    cluster.kubectl()?.apply(&workload())?;
    let kubectl = check_workload(&cluster)?;
    let uid = kubectl.path("deployment/web", "{.metadata.uid}")?;
    cluster.stop(Signal::SIGINT)?;
    snapshot(&dir, &name)?
        .since(&before)
        .assert_no_leaks()
        .context("after Ctrl-C")?;

    let cluster = dir.start()?;
    let kubectl = check_workload(&cluster)?;
    ensure!(kubectl.path("deployment/web", "{.metadata.uid}")? == uid);
    cluster.stop(Signal::SIGTERM)?;
    snapshot(&dir, &name)?
        .since(&before)
        .assert_no_leaks()
        .context("after SIGTERM")
}

fn killed() -> Result<()> {
    let dir = ClusterDir::new(3)?;
    let before = snapshot(&dir, "")?;
    let cluster = dir.start()?;
    let name = cluster.name()?;
    cluster.kubectl()?.apply(&workload())?;
    check_workload(&cluster)?;
    cluster.kill()?;
    let cluster = dir.start()?;
    let kubectl = check_workload(&cluster)?;
    // The controllers work too.
    kubectl.ok(&["scale", "deployment/web", "--replicas=1"])?;
    kubectl.until("deployment/web", "{.status.replicas}", "1")?;
    cluster.kill()?;
    // Kill it again right after a start, during the recovery from the previous kill.
    dir.start()?.kill()?;
    let cluster = dir.start()?;
    cluster
        .kubectl()?
        .until("deployment/web", "{.status.readyReplicas}", "1")?;
    cluster.stop(Signal::SIGTERM)?;
    snapshot(&dir, &name)?.since(&before).assert_no_leaks()
}

fn several_servers() -> Result<()> {
    let dir = ClusterDir::new(2)?;
    let before = snapshot(&dir, "")?;
    let cluster = dir.start_with_servers(3)?;
    let name = cluster.name()?;
    cluster.kubectl()?.apply(&workload())?;
    check_workload(&cluster)?;
    let leader = || -> Result<String> {
        let members = cluster.api()?.get("/orlop/v1/members")?.json()?;
        let all = members.as_array().context("not a list")?;
        ensure!(
            all.len() == 3 && all.iter().all(|one| one["role"] == "voter"),
            "{members}"
        );
        let leader = all
            .iter()
            .find(|one| one["leader"] == true)
            .context("no leader")?;
        Ok(leader["name"].as_str().unwrap_or_default().to_owned())
    };
    let first = eventually("there are three voters and a leader", leader)?;
    let arguments = dir
        .data_dir()
        .join("servers")
        .join(&first)
        .join("arguments.json");
    kill(
        Pid::from_raw(child_of(cluster.pid(), &arguments.to_string_lossy())?),
        Signal::SIGKILL,
    )?;
    eventually("there is another leader", || {
        let next = leader()?;
        ensure!(next != first, "{next} is still leader");
        Ok(())
    })?;
    check_workload(&cluster)?;
    // Kill the whole cluster at once.
    cluster.kill()?;
    let cluster = dir.start_with_servers(3)?;
    let kubectl = check_workload(&cluster)?;
    kubectl.ok(&["scale", "deployment/web", "--replicas=1"])?;
    kubectl.until("deployment/web", "{.status.replicas}", "1")?;
    cluster.stop(Signal::SIGTERM)?;
    snapshot(&dir, &name)?.since(&before).assert_no_leaks()?;
    check_error(
        &dir.expect_failure(dir.up()?)?,
        &["has 3 servers", "--servers 3"],
    )
}

fn agent_killed() -> Result<()> {
    let dir = ClusterDir::new(1)?;
    let cluster = dir.start()?;
    cluster.kubectl()?.apply(&workload())?;
    let kubectl = check_workload(&cluster)?;
    let containers = |kubectl: &Kubectl| -> Result<Vec<String>> {
        let ids = kubectl.ok(&[
            "get",
            "pods",
            "-o",
            "jsonpath={.items[*].status.containerStatuses[0].containerID}",
        ])?;
        let mut ids: Vec<String> = ids.split(' ').map(str::to_owned).collect();
        ids.sort();
        Ok(ids)
    };
    let before = containers(&kubectl)?;
    let agent = child_of(cluster.pid(), "agent")?;
    kill(Pid::from_raw(agent), Signal::SIGKILL)?;
    eventually("the agent is restarted", || {
        ensure!(child_of(cluster.pid(), "agent")? != agent);
        Ok(())
    })?;
    kubectl.ok(&["scale", "deployment/web", "--replicas=4"])?;
    kubectl.until("deployment/web", "{.status.readyReplicas}", "4")?;
    let after = containers(&kubectl)?;
    ensure!(
        before.iter().all(|id| after.contains(id)),
        "containers were {before:?}, now {after:?}"
    );
    let restarts = kubectl.ok(&[
        "get",
        "pods",
        "-o",
        "jsonpath={.items[*].status.containerStatuses[0].restartCount}",
    ])?;
    ensure!(restarts == "0 0 0 0", "{restarts}");
    cluster.stop(Signal::SIGTERM)
}

/// Manifest of a pod that writes files to `dir` on the host: `hook` in its preStop hook, and `stopped` after SIGTERM and
/// `seconds` more.
fn slow_pod(dir: &Path, seconds: u32) -> String {
    format!(
        r#"
apiVersion: v1
kind: Pod
metadata: {{name: slow}}
spec:
  volumes: [{{name: host, hostPath: {{path: "{}"}}}}]
  containers:
    - name: main
      image: orlop.dev/e2e-tool:v1
      args: [await-sigterm, ",", sleep, "{seconds}", ",", write, /host/stopped, "yes"]
      lifecycle: {{preStop: {{exec: {{command: [/tool, write, /host/hook, "yes"]}}}}}}
      volumeMounts: [{{name: host, mountPath: /host}}]
"#,
        dir.display()
    )
}

/// Waits until the container of [`slow_pod`] handles SIGTERM. Before that, it would be killed at once.
fn wait_for_slow_pod(kubectl: &Kubectl) -> Result<()> {
    eventually("the container waits for SIGTERM", || {
        let log = kubectl.ok(&["logs", "slow"])?;
        ensure!(log.contains("waiting for SIGTERM"), "{log}");
        Ok(())
    })
}

fn stopped_gracefully() -> Result<()> {
    let dir = ClusterDir::new(1)?;
    let host = dir.folder().join("host");
    std::fs::create_dir(&host)?;
    let cluster = dir.start()?;
    cluster.load_tool(Path::new(env!("CARGO_BIN_EXE_e2e-tool")))?;
    let kubectl = cluster.kubectl()?;
    kubectl.apply(&slow_pod(&host, 1))?;
    wait_for_slow_pod(&kubectl)?;
    cluster.stop(Signal::SIGINT)?;
    ensure!(host.join("hook").exists(), "the preStop hook did not run");
    ensure!(host.join("stopped").exists(), "the container was killed");

    // The pod runs again. A second signal kills it.
    let cluster = dir.start()?;
    let kubectl = cluster.kubectl()?;
    kubectl.until(
        "pod/slow",
        "{.status.containerStatuses[0].restartCount}",
        "1",
    )?;
    kubectl.ok(&["delete", "pod", "slow"])?;
    // Less than the 20 s that a node gives its pods, so that only the second signal can keep it from finishing.
    kubectl.apply(&slow_pod(&host, 15))?;
    wait_for_slow_pod(&kubectl)?;
    std::fs::remove_file(host.join("hook"))?;
    std::fs::remove_file(host.join("stopped"))?;
    cluster.signal(Signal::SIGINT)?;
    eventually("the preStop hook runs", || {
        ensure!(host.join("hook").exists());
        Ok(())
    })?;
    cluster.stop(Signal::SIGINT)?;
    ensure!(
        !host.join("stopped").exists(),
        "the second signal had no effect"
    );
    Ok(())
}

/// Runs `up` like a container does: as the first process of a PID namespace.
fn first_process() -> Result<()> {
    let dir = ClusterDir::new(1)?;
    let up = dir.up()?;
    let mut command = Command::new("unshare");
    command
        .args(["--pid", "--fork", "--mount-proc", "--kill-child"])
        .arg(up.get_program());
    command
        .args(up.get_args())
        .args(["--runtime", "hollow"])
        .stdin(Stdio::null());
    let cluster = dir.start_command(command)?;
    let init = child_of(cluster.pid(), "up")?;
    let orphan = Command::new("nsenter")
        .args([
            "--pid",
            "--mount",
            "--target",
            &init.to_string(),
            "sh",
            "-c",
            "sleep infinity & true",
        ])
        .stdout(Stdio::null())
        .status()?;
    ensure!(orphan.success());
    let orphan = eventually("the orphan becomes a child of the first process", || {
        child_of(u32::try_from(init)?, "sleep")
    })?;
    kill(Pid::from_raw(orphan), Signal::SIGKILL)?;
    eventually("the orphan is reaped", || {
        ensure!(!Path::new(&format!("/proc/{orphan}")).exists());
        Ok(())
    })?;
    kill(Pid::from_raw(init), Signal::SIGTERM)?;
    // `unshare` exits with the cluster. SIGCONT does not change that.
    cluster.stop(Signal::SIGCONT)
}

/// PID of the child process that has `word` as a command-line argument.
fn child_of(parent: u32, word: &str) -> Result<i32> {
    let mut children = std::fs::read_to_string(format!("/proc/{parent}/task/{parent}/children"))?;
    for task in std::fs::read_dir(format!("/proc/{parent}/task"))?.flatten() {
        children
            .push_str(&std::fs::read_to_string(task.path().join("children")).unwrap_or_default());
    }
    let found = children.split_whitespace().find(|pid| {
        std::fs::read_to_string(format!("/proc/{pid}/cmdline"))
            .is_ok_and(|line| line.split('\0').any(|one| one == word))
    });
    Ok(found
        .with_context(|| format!("no child process has the argument {word}"))?
        .parse()?)
}

fn killed_under_writes() -> Result<()> {
    let dir = ClusterDir::new(1)?;
    let acknowledged = Mutex::new(Vec::new());
    let mut cluster = dir.start_hollow()?;
    for round in 0..KILLS {
        let total = AtomicUsize::new(0);
        let api = cluster.api()?;
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| -> Result<()> {
            for writer in 0..WRITERS {
                let api = &api;
                let acknowledged = &acknowledged;
                let total = &total;
                let stop = &stop;
                scope.spawn(move || {
                    for number in 0.. {
                        let name = format!("w{round}-{writer}-{number}");
                        let body = json!({"metadata": {"name": name}, "data": {"round": round.to_string()}});
                        let made = api.post("/api/v1/namespaces/default/configmaps", body.to_string());
                        if made.is_ok_and(|response| response.status == 201 && response.json().is_ok()) {
                            acknowledged.lock().push(name);
                            total.fetch_add(1, Ordering::Relaxed);
                        }
                        if stop.load(Ordering::Relaxed) {
                            break;
                        }
                    }
                });
            }
            let writing = eventually("ten writes are acknowledged", || {
                ensure!(total.load(Ordering::Relaxed) >= 10);
                Ok(())
            });
            // Kill at a different time in each round.
            std::thread::sleep(Duration::from_millis(300 + 170 * round as u64));
            let killed = cluster.kill();
            stop.store(true, Ordering::Relaxed);
            writing.and(killed)
        })?;
        cluster = dir.start_hollow()?;
        check_all_exist(&cluster, &acknowledged.lock())
            .with_context(|| format!("after kill {round}"))?;
    }
    cluster.kill()
}

/// Checks that all these ConfigMaps exist.
fn check_all_exist(cluster: &Cluster, names: &[String]) -> Result<()> {
    let list = cluster
        .api()?
        .get("/api/v1/namespaces/default/configmaps")?
        .json()?;
    let items = list["items"].as_array().context("no items")?;
    let found: std::collections::BTreeSet<&str> = items
        .iter()
        .filter_map(|item: &Value| item["metadata"]["name"].as_str())
        .collect();
    let lost: Vec<&String> = names
        .iter()
        .filter(|name| !found.contains(name.as_str()))
        .collect();
    ensure!(
        lost.is_empty(),
        "{} of {} acknowledged writes are lost: {lost:?}",
        lost.len(),
        names.len()
    );
    Ok(())
}

/// Checks that the exit status is not 0 and that the output is one line, an error with these words.
fn check_error(refused: &FailedStart, words: &[&str]) -> Result<()> {
    ensure!(!refused.status.success(), "the start succeeded");
    let lines: Vec<&str> = refused.stderr.lines().collect();
    ensure!(
        lines.len() == 1 && lines[0].starts_with("error: "),
        "not one line: {}",
        refused.stderr
    );
    for word in words {
        ensure!(lines[0].contains(word), "no {word:?} in {}", lines[0]);
    }
    Ok(())
}

fn second_instance() -> Result<()> {
    let mut dir = ClusterDir::new(1)?;
    let cluster = dir.start()?;
    let name = cluster.name()?;
    let first = dir.port;
    let running = snapshot(&dir, &name)?;
    dir.port = first + 1;
    let refused = dir.expect_failure(dir.up()?)?;
    dir.port = first;
    check_error(&refused, &[&*dir.data_dir().to_string_lossy()])?;
    snapshot(&dir, &name)?.since(&running).assert_no_leaks()?;
    running
        .since(&snapshot(&dir, &name)?)
        .assert_no_leaks()
        .context("resources of the running cluster were deleted")?;
    ensure!(cluster.api()?.get("/readyz")?.text() == "ok");
    cluster.stop(Signal::SIGTERM)
}

fn port_in_use() -> Result<()> {
    let dir = ClusterDir::new(1)?;
    let before = snapshot(&dir, "")?;
    let _taken = TcpListener::bind(("127.0.0.1", dir.port))?;
    let refused = dir.expect_failure(dir.up()?)?;
    check_error(&refused, &[&format!("127.0.0.1:{}", dir.port), "--port"])?;
    ensure!(!dir.data_dir().exists(), "the data directory was created");
    snapshot(&dir, "")?.since(&before).assert_no_leaks()
}

fn not_root() -> Result<()> {
    let dir = ClusterDir::new(1)?;
    let before = snapshot(&dir, "")?;
    // Copy the binary to a folder that the other user can read.
    let program = dir.folder().join("orlop");
    std::fs::copy(e2e::binary::path()?, &program)?;
    std::os::unix::fs::chown(dir.folder(), Some(65534), Some(65534))?;
    let mut command = dir.up_with(&program);
    // Without a directory on `PATH` that has `sudo`, through which it would continue.
    command.uid(65534).gid(65534).env("PATH", dir.folder());
    let refused = dir.expect_failure(command)?;
    check_error(&refused, &["root", "sudo"])?;
    ensure!(!dir.data_dir().exists(), "the data directory was created");
    snapshot(&dir, "")?.since(&before).assert_no_leaks()
}

fn invalid_directory() -> Result<()> {
    let dir = ClusterDir::new(1)?;
    let before = snapshot(&dir, "")?;
    std::fs::write(dir.data_dir(), "a file")?;
    let refused = dir.expect_failure(dir.up()?)?;
    check_error(&refused, &[&*dir.data_dir().to_string_lossy()])?;
    ensure!(Path::new(&dir.data_dir()).is_file());
    snapshot(&dir, "")?.since(&before).assert_no_leaks()
}
