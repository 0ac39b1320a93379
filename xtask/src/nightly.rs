//! `cargo xtask nightly`: the long tier. Runs the suites that take too long for `cargo xtask test`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Instant, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use preconditions::*;

use crate::test_runner::minutes;
use crate::{build_stats, cargo, endurance, fuzz, sim, sources};

/// Suite of the long tier.
struct Stage {
    name: &'static str,
    needs: &'static [&'static [Need]],
    /// Builds what the suite needs, and runs it.
    run: fn() -> Result<()>,
}

const STAGES: &[Stage] = &[
    Stage {
        name: "conformance",
        needs: &[
            CONTAINERS,
            &[
                GO, PYTHON, BUSYBOX, DIG, DNSMASQ, CURL, WGET, NETCAT, IP, NFT, SOCAT, STRESS, UNSHARE,
                OPENSSL,
            ],
        ],
        run: conformance,
    },
    Stage {
        name: "gateway-api",
        needs: &[CONTAINERS, &[GO, PYTHON, IP, UNSHARE, KUBECTL]],
        run: gateway_api,
    },
    Stage {
        name: "certificates",
        needs: &[CONTAINERS, &[BIND, CURL, DIG, GO, MOUNT, UNSHARE]],
        run: certificates,
    },
    Stage { name: "vm", needs: &[&[ROOT, QEMU, DEBOOTSTRAP, E2FSCK]], run: vm },
    Stage { name: "node-add", needs: &[CONTAINERS, &[IP, NFT, PYTHON, SSHD, UNSHARE]], run: node_add },
    Stage { name: "simulator", needs: &[&[GIT]], run: simulator },
    Stage {
        name: "load",
        needs: &[CONTAINERS, &[KUBECTL, NGINX, OAUTH2_PROXY, OPENSSL, PYTHON, IP, UNSHARE]],
        run: load,
    },
    Stage {
        name: "operations",
        needs: &[CONTAINERS, &[IP, UNSHARE, E2FSCK, MARIADB, PGBENCH, REDIS]],
        run: operations,
    },
    Stage { name: "networks", needs: &[CONTAINERS, &[GO, IP, NFT, PYTHON, UNSHARE]], run: networks },
    Stage { name: "backups", needs: &[CONTAINERS, &[GIT, KUBECTL, LOOP_DEVICES]], run: backups },
    Stage {
        name: "images",
        needs: &[CONTAINERS, &[BASH, GO, IP, KUBECTL, PYTHON, SKOPEO, UNSHARE]],
        run: images,
    },
    Stage {
        name: "apps",
        needs: &[CONTAINERS, &[DEBOOTSTRAP, GO, IP, NFT, OPENSSL, PYTHON, SSHD]],
        run: apps,
    },
    Stage { name: "endurance", needs: &[CONTAINERS, &[GO, LOOP_DEVICES, PYTHON]], run: endurance },
    Stage {
        name: "situations",
        needs: &[CONTAINERS, &[BASH, BUSYBOX, CURL, IP, KUBECTL, LOOP_DEVICES, OPENSSL, PYTHON, UNSHARE]],
        run: situations,
    },
    Stage {
        name: "trials",
        needs: &[
            CONTAINERS,
            &[BASH, BUSYBOX, CURL, DNSMASQ, E2FSCK, IP, KUBECTL, LOOP_DEVICES],
            &[NFT, OPENSSL, PGBENCH, PYTHON, UNSHARE],
        ],
        run: trials,
    },
    Stage { name: "web", needs: &[CONTAINERS, &[BUSYBOX, CHROMIUM, GO, NODE]], run: web },
    Stage { name: "fuzz", needs: &[&[CXX]], run: fuzz },
    Stage { name: "build-stats", needs: &[], run: || no_violations(build_stats::run(&[])?) },
    Stage { name: "benchmarks", needs: &[CONTAINERS, &[H2LOAD, MAKE]], run: benchmarks },
    Stage { name: "churn", needs: &[&[MAKE]], run: churn },
];

/// Test of the gateway's memory limit, which runs on the host and in the virtual machine.
const STALLED_DOWNLOADS: &str = "e2e/vm/stalled-downloads";
/// Test of `orlop node add` with systemd and a reboot.
const NODE_ADD: &str = "e2e/vm/node-add";
/// Script that shares and moves volumes, in the virtual machine.
const SHARED_VOLUMES: &str = "e2e/vm/shared-volumes";
/// Trials with time limits, which need an idle host.
const TIMED_TRIALS: &str =
    "apps/fifty-releases,replicas/drain,replicas/fencing,replicas/pgbench,replicas/power-cuts";

/// Subcommands of `cargo benchmark`.
const BENCHMARKS: &[&str] = &[
    "api",
    "startup",
    "pods",
    "schedule",
    "scale",
    "custom-resources",
    "store",
    "store-size",
    "failover",
    "gateway",
    "service",
    "service-changes",
];

/// `nightly [--only STAGE,STAGE]`: runs the stages, also after one has failed. Returns whether all have passed.
pub fn run(arguments: &[String]) -> Result<bool> {
    let mut rows = Vec::new();
    for stage in selected(arguments)? {
        println!("\n=== {}", stage.name);
        let started = Instant::now();
        let result = check_needs(&stage.needs.concat()).and_then(|()| (stage.run)());
        rows.push((stage.name, started.elapsed(), result));
    }
    println!("\nStages (minutes:seconds)");
    for (name, time, result) in &rows {
        let result = result.as_ref().map_or_else(|error| format!("FAIL  {error:#}"), |()| "ok".to_owned());
        println!("{}  {name:12} {result}", minutes(*time));
    }
    let failed = rows.iter().filter(|(_, _, result)| result.is_err()).count();
    println!("\n{} passed, {failed} failed", rows.len() - failed);
    Ok(failed == 0)
}

fn selected(arguments: &[String]) -> Result<Vec<&'static Stage>> {
    let find = |name: &str| {
        let names = || STAGES.iter().map(|stage| stage.name).collect::<Vec<_>>().join(", ");
        let stage = STAGES.iter().find(|stage| stage.name == name);
        stage.with_context(|| format!("unknown stage {name}; the stages are {}", names()))
    };
    match arguments {
        [] => Ok(STAGES.iter().collect()),
        [flag, names] if flag == "--only" => names.split(',').map(find).collect(),
        _ => bail!("expected no arguments, or --only STAGE"),
    }
}

fn check_needs(needs: &[Need]) -> Result<()> {
    let missing: Vec<_> =
        missing(needs).iter().map(|need| format!("{} ({})", need.name, need.remedy)).collect();
    ensure!(missing.is_empty(), "needs {}", missing.join(", "));
    Ok(())
}

// === stages ===

/// Also runs the tests that need what the build of the suite provides: Kubernetes' test data, and its kubectl.
fn conformance() -> Result<()> {
    let orlop = cargo::build_orlop("release")?;
    execute(&mut script("e2e/conformance/build"))?;
    execute(&mut script("e2e/conformance/images"))?;
    let suite = suite_dir()?;
    let mut transcripts = suite_command("clients");
    transcripts.arg("kubectl_");
    transcripts.env("ORLOP_TEST_BINARY", &orlop).env(programs::KUBECTL_VARIABLE, suite.join("bin/kubectl"));
    let dual_stack = ["--lab", "IPv4,IPv6", "--labels", "Feature:IPv6DualStack && !Feature:SCTPConnectivity"];
    all([
        execute(script("e2e/conformance/run").arg(&orlop)),
        execute(script("e2e/conformance/run").arg(&orlop).args(["--set", "extended"])),
        execute(script("e2e/conformance/run").arg(&orlop).args(["--lab", "IPv4"])),
        execute(script("e2e/conformance/run").arg(&orlop).args(dual_stack)),
        execute(&mut transcripts),
        protobuf_test_data(&suite.join("kubernetes")),
    ])
}

/// Returns the directory to which `e2e/conformance/build` writes.
fn suite_dir() -> Result<PathBuf> {
    let variable = |name| std::env::var_os(name).map(PathBuf::from);
    let cache = || variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")));
    let default = || Some(cache()?.join("orlop-conformance"));
    variable("ORLOP_CONFORMANCE").or_else(default).context("neither ORLOP_CONFORMANCE nor HOME is set")
}

fn protobuf_test_data(kubernetes: &Path) -> Result<()> {
    let mut list = Command::new("go");
    list.args(["list", "-mod=mod", "-m", "-f", "{{.Dir}}/testdata/HEAD", "k8s.io/api"])
        .current_dir(kubernetes);
    let output = list.stderr(Stdio::inherit()).output().context("cannot start go")?;
    ensure!(output.status.success(), "cannot find the Go module k8s.io/api");
    let mut test = cargo::command(&["test", "-p", "orlop-api", "--lib", "protobuf", "--", "--ignored"]);
    execute(test.env("GO_TESTDATA", String::from_utf8_lossy(&output.stdout).trim()))
}

fn gateway_api() -> Result<()> {
    let orlop = cargo::build_orlop("release")?;
    execute(&mut script("e2e/gateway-api/build"))?;
    let kubectl = programs::kubectl().context("kubectl is not installed")?;
    let path = kubectl.parent().map(Path::to_owned).into_iter().chain(programs::search_path());
    execute(script("e2e/gateway-api/run").arg(orlop).env("PATH", std::env::join_paths(path)?))
}

fn node_add() -> Result<()> {
    execute(script("e2e/networks/tests/node-add.sh").arg(cargo::build_orlop("release")?))
}

fn vm() -> Result<()> {
    let orlop = cargo::build_orlop("release")?;
    let tests =
        cargo::executables(&["test", "--release", "--no-run", "-p", "orlop-runtime", "--test", "runtime"])?;
    let tests = tests.iter().find(|artifact| artifact.profile.test).and_then(|it| it.executable.as_ref());
    let tests = tests.context("cargo did not build the tests of the runtime")?;
    let nfs = cargo::executables(&["test", "--release", "--no-run", "-p", "orlop-hostfs", "--lib"])?;
    let nfs = nfs.iter().find(|artifact| artifact.profile.test).and_then(|it| it.executable.as_ref());
    let nfs = nfs.context("cargo did not build the tests of hostfs")?;
    let image = sources::root().join("target/vm");
    if !image.join("root.img").exists() {
        execute(
            script("e2e/vm/vm").arg("build").arg(&image).args(["--include", "openssh-server,openssh-client"]),
        )?;
    }
    let in_machine = |program: &str, command: &str| {
        let mut vm = script("e2e/vm/vm");
        vm.arg("run").arg(&image).args([
            "--timeout",
            "2400",
            "--on-reboot",
            "restart",
            "--put",
            NODE_ADD,
            "--put",
            SHARED_VOLUMES,
            "--put",
            program,
            "--put",
            STALLED_DOWNLOADS,
            "--",
        ]);
        execute(vm.args(["env", "ORLOP_TIMEOUT_FACTOR=10", "bash", "-o", "pipefail", "-c", command]))
    };
    // The machine has cgroup v2, so the test for v1 is skipped. All other tests of the runtime must run.
    let runtime =
        "./runtime-* --skip same_rules_on_cgroup_v2 | tee /tmp/log && ! grep -q 'ignored (needs' /tmp/log";
    all([
        in_machine(&orlop, "./orlop demo"),
        in_machine(&orlop, "unshare --net ./stalled-downloads ./orlop"),
        in_machine(&orlop, "./node-add ./orlop"),
        in_machine(nfs.as_str(), "./hostfs-* --ignored nfs::"),
        in_machine(&orlop, "./shared-volumes ./orlop"),
        in_machine(tests.as_str(), runtime),
    ])
}

fn simulator() -> Result<()> {
    // Bugs that a journal names as found are not searched again.
    let journal = sources::root().join("target/sim-mutants/nightly-journal");
    if journal.exists() {
        std::fs::remove_file(&journal).with_context(|| format!("cannot remove {}", journal.display()))?;
    }
    let flags = ["--journal".to_owned(), journal.display().to_string()];
    let mut plans = cargo::command(&["test", "--profile", "sim", "-p", "orlop-sim", "--test", "main"]);
    let plans = execute(plans.args(["--", "--nocapture", "plans_predict"]).env("ORLOP_PLAN_SEEDS", "10000"));
    all([plans, sim::sweep(&[]).and_then(no_violations), sim::mutants(&flags).and_then(no_violations)])
}

fn load() -> Result<()> {
    let orlop = cargo::build_orlop("release")?;
    let mut tests = suite_command("under_load");
    let cluster = execute(tests.args(["--ignored", "--nocapture"]).env("ORLOP_TEST_BINARY", &orlop));
    let cluster = all([cluster, on_shared_cluster(&orlop)]);
    let downloads =
        execute(Command::new("unshare").arg("--net").arg(sources::root().join(STALLED_DOWNLOADS)).arg(orlop));
    let mut gateway = cargo::command(&["test", "--release", "-p", "orlop-gateway", "--test", "gateway"]);
    all([cluster, downloads, execute(gateway.args(["--", "--ignored", "--nocapture", "--test-threads=1"]))])
}

/// Tests `orlop why` with 1,000 random policies, and with a silent node; and scale to zero.
fn on_shared_cluster(orlop: &str) -> Result<()> {
    all(["random_policies", "silent_node", "scale_to_zero"].map(|filter| {
        let mut test = suite_command("cluster");
        test.args(["--include-ignored", "--nocapture", filter]);
        execute(test.env("ORLOP_TEST_BINARY", orlop).env("ORLOP_TEST_RANDOM_POLICIES", "1000"))
    }))
}

fn operations() -> Result<()> {
    execute(&mut measurements("operations")?)
}

fn networks() -> Result<()> {
    let dir = sources::root().join("target/wireguard-go");
    execute(Command::new("go").args(["install", "golang.zx2c4.com/wireguard@latest"]).env("GOBIN", &dir))?;
    execute(measurements("networks")?.env("ORLOP_TEST_WIREGUARD_GO", dir.join("wireguard")))
}

fn web() -> Result<()> {
    execute(&mut script("e2e/clients/prepare"))?;
    execute(&mut measurements("web")?)
}

/// Returns the command that runs the ignored tests of a suite one at a time, because they measure time or CPU usage.
fn measurements(suite: &str) -> Result<Command> {
    let orlop = cargo::build_orlop("release")?;
    let mut tests = suite_command(suite);
    tests.args(["--ignored", "--nocapture", "--test-threads=1"]).env("ORLOP_TEST_BINARY", orlop);
    Ok(tests)
}

fn backups() -> Result<()> {
    execute(&mut script("e2e/clients/prepare-backups"))?;
    check_needs(&[MINIO, RESTIC, SSHD])?;
    let orlop = cargo::build_orlop("release")?;
    let mut tests = suite_command("lifecycle");
    let servers = execute(tests.args(["--ignored", "backups_"]).env("ORLOP_TEST_BINARY", orlop));
    all([servers, execute(&mut script("cli/backup/core/bugs/run"))])
}

fn images() -> Result<()> {
    let orlop = cargo::build_orlop("release")?;
    let mut tests = suite_command("lifecycle");
    tests.args(["--ignored", "--nocapture", "images_"]).env("ORLOP_TEST_BINARY", &orlop);
    all([execute(&mut tests), execute(script("e2e/conformance/registry").arg(orlop))])
}

fn apps() -> Result<()> {
    execute(&mut script("e2e/clients/prepare"))?;
    let orlop = cargo::build_orlop("release")?;
    all(["e2e/apps/run", "e2e/apps/from-bare-hosts"].map(|path| execute(script(path).arg(&orlop))))
}

/// Runs new seeds on the cores. On real hosts, runs the checked-in scripts, and then an hour of new seeds.
fn endurance() -> Result<()> {
    let first_seed = SystemTime::UNIX_EPOCH.elapsed().context("the clock is before 1970")?.as_secs();
    let mut edits =
        cargo::command(&["test", "--release", "-p", "orlop-edits", "--", "--nocapture", "random_edits"]);
    edits.env("ORLOP_EDITS_FIRST_SEED", first_seed.to_string()).env("ORLOP_EDITS_SEEDS", "1000");

    let run = |flags: &[&str]| execute(endurance::command(&[])?.args(flags));
    all([execute(&mut edits), run(&["--checked-in"]), run(&["--minutes", "60"])])
}

/// Grades the answers about each situation, and tries the fixes that `orlop why` must find.
fn situations() -> Result<()> {
    let orlop = cargo::build_orlop("release")?;
    let kubectl = programs::kubectl().context("kubectl is not installed")?;

    let mut run = script("e2e/situations/run");
    run.arg("--orlop").arg(orlop).arg("--kubectl").arg(kubectl);
    execute(run.args(["--fix-with", "orlop why $ASK ${TO:+--to $TO} --fix --yes"]))
}

/// Runs the workloads and edits that are known to cause trouble.
fn trials() -> Result<()> {
    let orlop = cargo::build_orlop("release")?;
    let kubectl = programs::kubectl().context("kubectl is not installed")?;

    execute(&mut script("e2e/clients/prepare-trials"))?;
    let prepared = programs::clients_dir().join("trials/bin");
    let path = std::env::join_paths(programs::search_path().into_iter().chain([prepared]))?;

    let run = |flags: &[&str]| {
        let mut run = script("e2e/trials/run");
        execute(run.arg("--orlop").arg(&orlop).arg("--kubectl").arg(&kubectl).args(flags).env("PATH", &path))
    };
    all([run(&["--skip", TIMED_TRIALS]), run(&["--only", TIMED_TRIALS, "--jobs", "1"])])
}

fn certificates() -> Result<()> {
    execute(&mut script("e2e/clients/prepare"))?;
    execute(&mut script("e2e/clients/prepare-cert-manager"))?;
    let orlop = cargo::build_orlop("release")?;
    let mut tests = suite_command("acme");
    execute(tests.arg("--ignored").env("ORLOP_TEST_BINARY", orlop))
}

fn fuzz() -> Result<()> {
    if !cargo::command(&["fuzz", "--version"]).output().is_ok_and(|output| output.status.success()) {
        execute(&mut cargo::command(&["install", "--locked", "cargo-fuzz"]))?;
    }
    no_violations(fuzz::run(&[])?)
}

/// Fails only if a benchmark cannot finish, or `why` or `plan` misses its limit: the figures depend on the machine.
fn benchmarks() -> Result<()> {
    execute(&mut cargo::command(&["build", "-p", "orlop", "--features", "jemalloc", "--profile", "dist"]))?;
    let mut scheduler =
        cargo::command(&["test", "--release", "-p", "orlop-scheduler-core", "--test", "main", "speed::"]);
    let scheduler = execute(scheduler.args(["--", "--ignored", "--nocapture"]));
    let mut explain = cargo::command(&["test", "--release", "-p", "orlop-explain-core", "--lib"]);
    let explain = execute(explain.args(["--", "--ignored", "--nocapture", "large_cluster"]));
    let benchmarks = BENCHMARKS.iter().map(|name| execute(&mut cargo::command(&["benchmark", name])));
    all(benchmarks.chain([scheduler, explain]))
}

/// Checks that a server levels off with glibc's allocator. The other benchmarks measure the binary with jemalloc.
fn churn() -> Result<()> {
    let orlop = cargo::build_orlop("release")?;
    execute(&mut cargo::command(&["benchmark", "--orlop", &orlop, "churn", "--duration", "3h"]))
}

// === steps ===

/// Returns the command that runs a suite of the end-to-end tests. Further arguments go to the test harness.
fn suite_command(suite: &str) -> Command {
    cargo::command(&["test", "--release", "-p", "orlop-e2e", "--test", "main", "--", suite])
}

/// Returns the command for a script of the workspace.
fn script(path: &str) -> Command {
    let mut command = Command::new(sources::root().join(path));
    command.current_dir(sources::root());
    command
}

/// Runs a command that must succeed.
fn execute(command: &mut Command) -> Result<()> {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let line = words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ");
    println!("$ {line}");
    let status = command.status().with_context(|| format!("cannot start `{line}`"))?;
    ensure!(status.success(), "`{line}` failed with {status}");
    Ok(())
}

/// Joins the errors of steps that do not depend on each other.
fn all(results: impl IntoIterator<Item = Result<()>>) -> Result<()> {
    no_violations(results.into_iter().filter_map(Result::err).map(|error| format!("{error:#}")).collect())
}

fn no_violations(violations: Vec<String>) -> Result<()> {
    ensure!(violations.is_empty(), "{}", violations.join("; "));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stages_are_selected_by_name() {
        let names = |arguments: &[&str]| {
            let arguments: Vec<String> = arguments.iter().map(ToString::to_string).collect();
            selected(&arguments).ok().map(|stages| stages.iter().map(|stage| stage.name).collect::<Vec<_>>())
        };
        assert_eq!(names(&[]).unwrap().len(), STAGES.len());
        assert_eq!(names(&["--only", "vm,fuzz"]), Some(vec!["vm", "fuzz"]));
        assert_eq!(names(&["--only", "other"]), None);
        assert_eq!(names(&["vm"]), None);
    }

    #[test]
    fn workflow_runs_each_stage() {
        let workflow =
            std::fs::read_to_string(sources::root().join(".github/workflows/nightly.yml")).unwrap();
        let names: Vec<&str> = STAGES.iter().map(|stage| stage.name).collect();
        assert!(workflow.contains(&format!("stage: [{}]", names.join(", "))));
    }

    #[test]
    fn each_stage_can_be_installed() {
        let script = std::fs::read_to_string(sources::root().join(".ci/install")).unwrap();
        for stage in STAGES {
            assert!(script.contains(&format!("\n{})", stage.name)), ".ci/install lacks {}", stage.name);
        }
    }

    #[test]
    fn failed_step_fails_the_stage_but_later_steps_run() {
        let error = all(["false", "true", "no-such-program"].map(|name| execute(&mut Command::new(name))));
        let error = error.unwrap_err().to_string();
        assert!(
            error.contains("`false` failed") && error.contains("cannot start `no-such-program`"),
            "{error}"
        );
    }
}
