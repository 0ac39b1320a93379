//! `cargo xtask nightly`: runs all tests in stages, and resumes after an interruption.

mod journal;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Instant, SystemTime};

use anyhow::{Context, Result, anyhow, bail, ensure};
use preconditions::*;

use crate::test_runner::{PYTEST_NO_TESTS, minutes, schedule};
use crate::{build_stats, cargo, endurance, fuzz, sim, sources};
use journal::Journal;

/// Command line.
struct Options {
    stages: Vec<&'static Stage>,
    /// Whether to repeat the stages that have passed at this commit.
    again: bool,
    /// Whether to only show earlier results.
    status: bool,
}

/// Suite of the long tier.
struct Stage {
    name: &'static str,
    needs: &'static [&'static [Need]],
    /// Builds what the suite needs, and runs it.
    run: fn() -> Result<()>,
}

const STAGES: &[Stage] = &[
    Stage {
        name: "gate",
        needs: &[CONTAINERS, &[GO]],
        run: || execute(&mut script(".ci/run")),
    },
    Stage {
        name: "fresh-debian",
        needs: &[CONTAINERS, &[DEBOOTSTRAP, IP, RSYNC, UNSHARE]],
        run: || execute(&mut script("e2e/fresh-debian")),
    },
    Stage {
        name: "lab",
        needs: &[CONTAINERS, PYTEST],
        run: || python_tests("lab/tests"),
    },
    Stage {
        name: "conformance",
        needs: &[
            CONTAINERS,
            &[
                GO, PYTHON, BUSYBOX, DIG, DNSMASQ, CURL, WGET, NETCAT, IP, NFT, SOCAT, STRESS,
                UNSHARE, OPENSSL,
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
    Stage {
        name: "vm",
        needs: &[PYTEST, &[QEMU, MMDEBSTRAP, E2FSCK]],
        run: vm,
    },
    Stage {
        name: "simulator",
        needs: &[&[GIT]],
        run: simulator,
    },
    Stage {
        name: "load",
        needs: &[CONTAINERS, &[KUBECTL]],
        run: load,
    },
    Stage {
        name: "nginx",
        needs: &[CONTAINERS, PYTEST, &[NGINX, OAUTH2_PROXY]],
        run: || python_tests("nginx"),
    },
    Stage {
        name: "operations",
        needs: &[
            CONTAINERS,
            &[
                IP,
                NFT,
                PYTHON_VENV,
                UNSHARE,
                E2FSCK,
                MARIADB,
                PGBENCH,
                REDIS,
            ],
        ],
        run: operations,
    },
    Stage {
        name: "networks",
        needs: &[CONTAINERS, &[GO, IP, NFT, PYTHON_VENV, UNSHARE]],
        run: networks,
    },
    Stage {
        name: "backups",
        needs: &[CONTAINERS, &[GIT, KUBECTL, LOOP_DEVICES]],
        run: backups,
    },
    Stage {
        name: "images",
        needs: &[
            CONTAINERS,
            &[BASH, GO, IP, KUBECTL, PYTHON, SKOPEO, UNSHARE],
        ],
        run: images,
    },
    Stage {
        name: "apps",
        needs: &[CONTAINERS, PYTEST, &[GO, MMDEBSTRAP, SSHD]],
        run: apps,
    },
    Stage {
        name: "stacks",
        needs: &[CONTAINERS, PYTEST, &[GIT, LOOP_DEVICES]],
        run: stacks,
    },
    Stage {
        name: "endurance",
        needs: &[CONTAINERS, &[GO, LOOP_DEVICES, PYTHON]],
        run: endurance,
    },
    Stage {
        name: "situations",
        needs: &[CONTAINERS, PYTEST, &[LOOP_DEVICES]],
        run: || python_tests("situations"),
    },
    Stage {
        name: "trials",
        needs: &[
            CONTAINERS,
            PYTEST,
            &[DNSMASQ, E2FSCK, LOOP_DEVICES, PGBENCH, SSHD],
        ],
        run: trials,
    },
    Stage {
        name: "web",
        needs: &[CONTAINERS, &[BUSYBOX, CHROMIUM, GO, NODE]],
        run: web,
    },
    Stage {
        name: "fuzz",
        needs: &[&[CXX]],
        run: fuzz,
    },
    Stage {
        name: "build-stats",
        needs: &[],
        run: || no_violations(build_stats::run(&[])?),
    },
    Stage {
        name: "benchmarks",
        needs: &[CONTAINERS, &[H2LOAD, MAKE]],
        run: benchmarks,
    },
    Stage {
        name: "churn",
        needs: &[&[MAKE]],
        run: churn,
    },
];

/// Subcommands of `cargo benchmark`.
const BENCHMARKS: &[&str] = &[
    "api",
    "startup",
    "pods",
    "schedule",
    "scale",
    "custom-resources",
    "gateway",
    "service",
    "service-changes",
];

/// Runs the stages that have not passed at this commit, also after a failure. Returns whether all have passed.
pub fn run(arguments: &[String]) -> Result<bool> {
    let options = parse(arguments)?;
    if options.status {
        print_status(&options.stages)?;
        return Ok(true);
    }

    let mut failures = Vec::new();
    for stage in &options.stages {
        let commit = sim::commit(&sources::root());
        if !options.again && Journal::load()?.is_done(stage.name, &commit) {
            println!(
                "=== {}: passed at this commit already; --again repeats it",
                stage.name
            );
            continue;
        }

        println!("\n=== {}", stage.name);
        let started = Instant::now();
        let result = check_needs(&stage.needs.concat()).and_then(|()| (stage.run)());
        let verdict = if result.is_ok() { "passed" } else { "FAILED" };
        println!(
            "=== {}: {verdict} after {}",
            stage.name,
            minutes(started.elapsed()).trim()
        );

        let mut journal = Journal::load()?;
        journal.record(stage.name, &commit, result.is_ok());
        journal.save()?;
        failures.extend(
            result
                .err()
                .map(|error| format!("\nFAIL {}: {error:#}\n", stage.name)),
        );
    }

    print_status(&options.stages)?;
    let passed = options.stages.len() - failures.len();
    println!(
        "{}\n{passed} passed, {} failed",
        failures.concat(),
        failures.len()
    );
    Ok(failures.is_empty())
}

fn print_status(stages: &[&Stage]) -> Result<()> {
    let journal = Journal::load()?;
    println!(
        "\nStages (the checkout is at {})",
        sim::commit(&sources::root())
    );
    for stage in stages {
        println!("  {:13} {}", stage.name, journal.describe(stage.name));
    }
    Ok(())
}

fn parse(arguments: &[String]) -> Result<Options> {
    let find = |name: &str| {
        let names = || {
            STAGES
                .iter()
                .map(|stage| stage.name)
                .collect::<Vec<_>>()
                .join(", ")
        };
        let stage = STAGES.iter().find(|stage| stage.name == name);
        stage.with_context(|| format!("unknown stage {name}; the stages are {}", names()))
    };

    let mut options = Options {
        stages: STAGES.iter().collect(),
        again: false,
        status: false,
    };
    let mut arguments = arguments.iter();
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "--again" => options.again = true,
            "--status" => options.status = true,
            "--only" => {
                let names = arguments.next().context("--only needs a stage")?;
                options.stages = names.split(',').map(find).collect::<Result<_>>()?;
            }
            _ => bail!("unexpected argument {argument}"),
        }
    }
    Ok(options)
}

fn check_needs(needs: &[Need]) -> Result<()> {
    let missing: Vec<_> = missing(needs)
        .iter()
        .map(|need| format!("{} ({})", need.name, need.remedy))
        .collect();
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
    transcripts
        .env("ORLOP_TEST_BINARY", &orlop)
        .env(programs::KUBECTL_VARIABLE, suite.join("bin/kubectl"));
    let dual_stack = [
        "--lab",
        "IPv4,IPv6",
        "--labels",
        "Feature:IPv6DualStack && !Feature:SCTPConnectivity",
    ];
    all([
        execute(script("e2e/conformance/run").arg(&orlop)),
        execute(
            script("e2e/conformance/run")
                .arg(&orlop)
                .args(["--set", "extended"]),
        ),
        execute(
            script("e2e/conformance/run")
                .arg(&orlop)
                .args(["--lab", "IPv4"]),
        ),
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
    variable("ORLOP_CONFORMANCE")
        .or_else(default)
        .context("neither ORLOP_CONFORMANCE nor HOME is set")
}

fn protobuf_test_data(kubernetes: &Path) -> Result<()> {
    let mut list = Command::new("go");
    list.args([
        "list",
        "-mod=mod",
        "-m",
        "-f",
        "{{.Dir}}/testdata/HEAD",
        "k8s.io/api",
    ])
    .current_dir(kubernetes);
    let output = list
        .stderr(Stdio::inherit())
        .output()
        .context("cannot start go")?;
    ensure!(
        output.status.success(),
        "cannot find the Go module k8s.io/api"
    );
    let mut test = cargo::command(&["test", "-p", "api", "--lib", "protobuf", "--", "--ignored"]);
    execute(test.env(
        "GO_TESTDATA",
        String::from_utf8_lossy(&output.stdout).trim(),
    ))
}

fn gateway_api() -> Result<()> {
    let orlop = cargo::build_orlop("release")?;
    execute(&mut script("e2e/gateway-api/build"))?;
    let kubectl = programs::kubectl().context("kubectl is not installed")?;
    let path = kubectl
        .parent()
        .map(Path::to_owned)
        .into_iter()
        .chain(programs::search_path());
    execute(
        script("e2e/gateway-api/run")
            .arg(orlop)
            .env("PATH", std::env::join_paths(path)?),
    )
}

fn vm() -> Result<()> {
    execute(&mut script("e2e/clients/prepare-guest"))?;
    let runtime = test_executable(&["-p", "runtime", "--test", "runtime"])?;
    let volume = test_executable(&["-p", "volume-store", "--lib"])?;

    // An emulated machine keeps all cores busy, so the tests run one at a time.
    execute(
        pytest("vm")?
            .env("ORLOP_TEST_RUNTIME_TESTS", runtime)
            .env("ORLOP_TEST_VOLUME_TESTS", volume),
    )
}

/// Builds the optimised test program that these flags of `cargo test` select, and returns its path.
fn test_executable(selection: &[&str]) -> Result<PathBuf> {
    let artifacts = cargo::executables(&[&["test", "--release", "--no-run"], selection].concat())?;
    let tests = artifacts
        .into_iter()
        .find(|artifact| artifact.profile.test)
        .and_then(|it| it.executable);
    Ok(tests
        .with_context(|| format!("cargo built no tests for {selection:?}"))?
        .into())
}

fn simulator() -> Result<()> {
    // Bugs that a journal names as found are not searched again.
    let journal = sources::root().join("target/sim-mutants/nightly-journal");
    if journal.exists() {
        std::fs::remove_file(&journal)
            .with_context(|| format!("cannot remove {}", journal.display()))?;
    }
    let flags = ["--journal".to_owned(), journal.display().to_string()];
    let mut plans = cargo::command(&["test", "--profile", "sim", "-p", "sim", "--test", "main"]);
    let plans = execute(
        plans
            .args(["--", "--nocapture", "plans_predict"])
            .env("ORLOP_PLAN_SEEDS", "10000"),
    );
    all([
        plans,
        sim::sweep(&[]).and_then(no_violations),
        sim::mutants(&flags).and_then(no_violations),
    ])
}

fn load() -> Result<()> {
    let orlop = cargo::build_orlop("release")?;
    let mut tests = suite_command("under_load");
    let cluster = execute(
        tests
            .args(["--ignored", "--nocapture"])
            .env("ORLOP_TEST_BINARY", &orlop),
    );
    let cluster = all([cluster, on_shared_cluster(&orlop)]);
    let mut gateway = cargo::command(&["test", "--release", "-p", "gateway", "--test", "gateway"]);
    all([
        cluster,
        execute(gateway.args(["--", "--ignored", "--nocapture", "--test-threads=1"])),
    ])
}

/// Tests `orlop why` with 1,000 random policies, and with a silent node; and scale to zero.
fn on_shared_cluster(orlop: &str) -> Result<()> {
    all(
        ["random_policies", "silent_node", "scale_to_zero"].map(|filter| {
            let mut test = suite_command("cluster");
            test.args(["--include-ignored", "--nocapture", filter]);
            execute(
                test.env("ORLOP_TEST_BINARY", orlop)
                    .env("ORLOP_TEST_RANDOM_POLICIES", "1000"),
            )
        }),
    )
}

fn operations() -> Result<()> {
    execute(&mut measurements("operations")?)
}

fn networks() -> Result<()> {
    let dir = sources::root().join("target/wireguard-go");
    execute(
        Command::new("go")
            .args(["install", "golang.zx2c4.com/wireguard@latest"])
            .env("GOBIN", &dir),
    )?;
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
    tests
        .args(["--ignored", "--nocapture", "--test-threads=1"])
        .env("ORLOP_TEST_BINARY", orlop);
    Ok(tests)
}

fn backups() -> Result<()> {
    execute(&mut script("e2e/clients/prepare-backups"))?;
    check_needs(&[MINIO, RESTIC, SSHD])?;
    let orlop = cargo::build_orlop("release")?;
    let mut tests = suite_command("lifecycle");
    let servers = execute(
        tests
            .args(["--ignored", "backups_"])
            .env("ORLOP_TEST_BINARY", orlop),
    );
    all([servers, execute(&mut script("backup/core/bugs/run"))])
}

fn images() -> Result<()> {
    let orlop = cargo::build_orlop("release")?;
    let mut tests = suite_command("lifecycle");
    tests
        .args(["--ignored", "--nocapture", "images_"])
        .env("ORLOP_TEST_BINARY", &orlop);
    all([
        execute(&mut tests),
        execute(script("e2e/conformance/registry").arg(orlop)),
    ])
}

fn apps() -> Result<()> {
    execute(&mut script("e2e/clients/prepare-apps"))?;
    execute(&mut script("e2e/clients/prepare-earlier-orlop"))?;
    execute(&mut pytest("apps")?)
}

/// Compares packaged applications under Orlop with the same applications under Docker.
fn stacks() -> Result<()> {
    execute(&mut script("e2e/clients/prepare-stacks"))?;
    execute(&mut pytest("stacks")?)
}

/// Runs new seeds on the cores. On real hosts, runs the checked-in scripts, and then an hour of new seeds.
fn endurance() -> Result<()> {
    let first_seed = SystemTime::UNIX_EPOCH
        .elapsed()
        .context("the clock is before 1970")?
        .as_secs();
    let mut edits = cargo::command(&[
        "test",
        "--release",
        "-p",
        "edits",
        "--",
        "--nocapture",
        "random_edits",
    ]);
    edits
        .env("ORLOP_EDITS_FIRST_SEED", first_seed.to_string())
        .env("ORLOP_EDITS_SEEDS", "2200");

    let run = |flags: &[&str]| execute(endurance::command(&[])?.args(flags));
    all([
        execute(&mut edits),
        run(&["--checked-in"]),
        run(&["--minutes", "60"]),
    ])
}

/// Runs the workloads and edits that are known to cause trouble.
fn trials() -> Result<()> {
    execute(&mut script("e2e/clients/prepare-trials"))?;
    execute(&mut script("e2e/clients/prepare-backups"))?;
    python_tests("trials")
}

fn certificates() -> Result<()> {
    execute(&mut script("e2e/clients/prepare"))?;
    execute(&mut script("e2e/clients/prepare-cert-manager"))?;
    let orlop = cargo::build_orlop("release")?;
    let mut tests = suite_command("acme");
    execute(tests.arg("--ignored").env("ORLOP_TEST_BINARY", orlop))
}

fn fuzz() -> Result<()> {
    if !cargo::command(&["fuzz", "--version"])
        .output()
        .is_ok_and(|output| output.status.success())
    {
        execute(&mut cargo::command(&["install", "--locked", "cargo-fuzz"]))?;
    }
    no_violations(fuzz::run(&[])?)
}

/// Fails only if a benchmark cannot finish, or `why` or `plan` misses its limit: the figures depend on the machine.
fn benchmarks() -> Result<()> {
    execute(&mut cargo::command(&[
        "build",
        "-p",
        "orlop",
        "--features",
        "jemalloc",
        "--profile",
        "dist",
    ]))?;
    let mut scheduler = cargo::command(&[
        "test",
        "--release",
        "-p",
        "scheduler-core",
        "--test",
        "main",
        "speed::",
    ]);
    let scheduler = execute(scheduler.args(["--", "--ignored", "--nocapture"]));
    let mut explain = cargo::command(&["test", "--release", "-p", "explain-core", "--lib"]);
    let explain = execute(explain.args(["--", "--ignored", "--nocapture", "large_cluster"]));
    let benchmarks = BENCHMARKS
        .iter()
        .map(|name| execute(&mut cargo::command(&["benchmark", name])));
    all(benchmarks.chain([scheduler, explain]))
}

/// Checks that a server levels off with glibc's allocator. The other benchmarks measure the binary with jemalloc.
fn churn() -> Result<()> {
    let orlop = cargo::build_orlop("release")?;
    execute(&mut cargo::command(&[
        "benchmark",
        "--orlop",
        &orlop,
        "churn",
        "--duration",
        "3h",
    ]))
}

// === steps ===

/// Runs the Python tests in a folder of `e2e` side by side, and then the tests that measure time, one at a time.
fn python_tests(folder: &str) -> Result<()> {
    let workers = schedule::python_workers(schedule::default_slots()).to_string();
    let untimed = execute(pytest(folder)?.args(["-m", "not timed", "-n", &workers]));

    let timed = pytest(folder)?
        .args(["-m", "timed"])
        .status()
        .context("cannot start e2e/pytest")?;
    if timed.success() || timed.code() == Some(PYTEST_NO_TESTS) {
        return untimed;
    }
    all([
        untimed,
        Err(anyhow!(
            "`e2e/pytest {folder} -m timed` failed with {timed}"
        )),
    ])
}

/// Installs the clients, builds the release, and returns the command for the Python tests in a folder of `e2e`.
fn pytest(folder: &str) -> Result<Command> {
    execute(&mut script("e2e/clients/prepare"))?;
    let mut pytest = script("e2e/pytest");
    // With CI=true, a test whose needs are not met fails instead of being skipped.
    pytest
        .arg(folder)
        .env("CI", "true")
        .env("ORLOP_TEST_BINARY", cargo::build_orlop("release")?);
    Ok(pytest)
}

/// Returns the command that runs a suite of the end-to-end tests. Further arguments go to the test harness.
fn suite_command(suite: &str) -> Command {
    cargo::command(&[
        "test",
        "--release",
        "-p",
        "e2e",
        "--test",
        "main",
        "--",
        suite,
    ])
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
    let line = words
        .map(|word| word.to_string_lossy())
        .collect::<Vec<_>>()
        .join(" ");
    println!("$ {line}");
    let status = command
        .status()
        .with_context(|| format!("cannot start `{line}`"))?;
    ensure!(status.success(), "`{line}` failed with {status}");
    Ok(())
}

/// Joins the errors of steps that do not depend on each other.
fn all(results: impl IntoIterator<Item = Result<()>>) -> Result<()> {
    no_violations(
        results
            .into_iter()
            .filter_map(Result::err)
            .map(|error| format!("{error:#}"))
            .collect(),
    )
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
            parse(&arguments).ok().map(|options| {
                options
                    .stages
                    .iter()
                    .map(|stage| stage.name)
                    .collect::<Vec<_>>()
            })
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
            assert!(
                script.contains(&format!("\n{})", stage.name)),
                ".ci/install lacks {}",
                stage.name
            );
        }
    }

    #[test]
    fn failed_step_fails_the_stage_but_later_steps_run() {
        let error =
            all(["false", "true", "no-such-program"].map(|name| execute(&mut Command::new(name))));
        let error = error.unwrap_err().to_string();
        assert!(
            error.contains("`false` failed") && error.contains("cannot start `no-such-program`"),
            "{error}"
        );
    }
}
