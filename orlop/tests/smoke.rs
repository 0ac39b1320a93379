//! Takes a cluster of three nodes through apply, scale, rollout, rollback and restart.
//!
//! This is the cluster test of `cargo xtask test`. It runs no program but `orlop`, and does without the crate `e2e`,
//! which takes minutes to compile.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use preconditions::harness::{self, Test, Threads};
use preconditions::{CONTAINERS, Need, kernel, timeouts};

/// Folder with `web.yaml`, which has the Deployment and the Service `web`.
const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/examples");
/// Maximum time of each step.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Running `orlop up`. Dropping it stops the cluster.
struct Cluster<'a> {
    data_dir: &'a Path,
    has_containers: bool,
    process: Child,
}

fn main() -> ExitCode {
    let test = |name: &str, needs: &[Need], has_containers: bool| {
        Test::new(name, needs, move || {
            release_cycle(has_containers).map_err(|error| format!("{error:#}").into())
        })
    };
    let tests = [
        test("release_cycle_with_simulated_nodes", &[], false),
        test("release_cycle_with_containers", CONTAINERS, true),
    ];
    harness::run(Threads::One, tests)
}

fn release_cycle(has_containers: bool) -> Result<()> {
    if has_containers {
        kernel::unshare_network().context("cannot create a network namespace")?;
    }
    let data_dir = tempfile::Builder::new().prefix("orlop-smoke-").tempdir()?;
    let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
    let mut cluster = Cluster::start(data_dir.path(), port, has_containers)?;

    cluster.orlop("apply -f web.yaml")?;
    cluster.wait_for_release(3, "v1").context("after apply")?;
    let nodes = BTreeSet::from_iter(cluster.pod_fields("spec.nodeName")?);
    ensure!(
        nodes.len() == 3,
        "the pods are on {nodes:?}, not on three nodes"
    );

    cluster.orlop("scale deployment/web --replicas=4")?;
    cluster.wait_for_release(4, "v1").context("after scaling")?;

    cluster.orlop("set image deployment/web web=orlop.dev/demo:v2")?;
    cluster
        .wait_for_release(4, "v2")
        .context("after the rollout")?;

    cluster.orlop("rollout undo deployment/web")?;
    cluster
        .wait_for_release(4, "v1")
        .context("after the rollback")?;

    cluster.stop()?;
    let mut cluster = Cluster::start(data_dir.path(), port, has_containers)?;
    cluster
        .wait_for_release(4, "v1")
        .context("after the restart")?;

    // A status may date from before the restart. Only working controllers and nodes can add a pod.
    cluster.orlop("scale deployment/web --replicas=5")?;
    cluster
        .wait_for_release(5, "v1")
        .context("after scaling the restarted cluster")?;
    cluster.stop()
}

/// Returns the command for the arguments in `line`, which spaces separate.
fn command(line: &str) -> Command {
    let binary =
        std::env::var_os("ORLOP_TEST_BINARY").unwrap_or_else(|| env!("CARGO_BIN_EXE_orlop").into());
    let mut command = Command::new(binary);
    // The variables of the user could select another cluster.
    command
        .env_clear()
        .envs(std::env::var_os(timeouts::VARIABLE).map(|factor| (timeouts::VARIABLE, factor)));
    command
        .args(line.split(' '))
        .current_dir(EXAMPLES)
        .stdin(Stdio::null());
    command
}

/// Repeats a check until it succeeds. Returns its last error after the timeout.
fn eventually<T>(mut check: impl FnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + timeouts::scaled(TIMEOUT);
    loop {
        let result = check();
        if result.is_ok() || Instant::now() > deadline {
            return result;
        }
        std::thread::sleep(Duration::from_millis(500));
    }
}

// === impl Cluster ===

impl Cluster<'_> {
    /// Starts or resumes the cluster, and waits until its nodes are ready.
    fn start(data_dir: &Path, port: u16, has_containers: bool) -> Result<Cluster<'_>> {
        let runtime = if has_containers { "embedded" } else { "hollow" };
        let mut up = command(&format!(
            "up --nodes 3 --port {port} --runtime {runtime} --data-dir"
        ));
        let process = up
            .arg(data_dir)
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot start orlop up")?;
        let mut cluster = Cluster {
            data_dir,
            has_containers,
            process,
        };

        let stdout = cluster
            .process
            .stdout
            .take()
            .context("orlop up has no standard output")?;
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            BufReader::new(stdout)
                .lines()
                .try_for_each(|line| sender.send(line))
        });
        let line = lines
            .recv_timeout(timeouts::scaled(TIMEOUT))
            .context("the cluster did not become ready")??;
        ensure!(
            line.starts_with("3 nodes are ready"),
            "orlop up printed: {line}"
        );
        Ok(cluster)
    }

    /// Runs a command that must succeed, and returns its standard output.
    fn orlop(&self, line: &str) -> Result<String> {
        let kubeconfig = self.data_dir.join("kubeconfig");
        let output = command(line)
            .env("KUBECONFIG", kubeconfig)
            .env("HOME", self.data_dir)
            .output()?;
        ensure!(
            output.status.success(),
            "orlop {line}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Returns the value of a field for each pod of `web`.
    fn pod_fields(&self, path: &str) -> Result<Vec<String>> {
        let values = self.orlop(&format!(
            "get pods -l app=web -o jsonpath={{.items[*].{path}}}"
        ))?;
        Ok(values.split_whitespace().map(str::to_owned).collect())
    }

    /// Waits until `web` has exactly this number of pods, and all run the release.
    fn wait_for_release(&self, replicas: usize, release: &str) -> Result<()> {
        let seconds = timeouts::scaled(TIMEOUT).as_secs();
        self.orlop(&format!(
            "rollout status deployment/web --timeout={seconds}s"
        ))?;

        let expected = vec![format!("orlop.dev/demo:{release}"); replicas];
        eventually(|| {
            let images = self.pod_fields("spec.containers[0].image")?;
            ensure!(
                images == expected,
                "the pods have the images {images:?}, not {expected:?}"
            );
            if self.has_containers {
                self.check_responses(release)
            } else {
                Ok(())
            }
        })
    }

    /// Checks that each pod answers an HTTP request with its name and the release.
    fn check_responses(&self, release: &str) -> Result<()> {
        for pod in self.pod_fields("metadata.name")? {
            let response = self.orlop(&format!(
                "get --raw /api/v1/namespaces/default/pods/{pod}:8080/proxy/"
            ))?;
            ensure!(
                response.trim() == format!("{pod} {release}"),
                "{pod} answered {response:?}, not {release}"
            );
        }
        Ok(())
    }

    /// Shuts the cluster down gracefully, unless it has exited.
    fn stop(&mut self) -> Result<()> {
        if self.process.try_wait()?.is_none() {
            kill(
                Pid::from_raw(self.process.id().cast_signed()),
                Signal::SIGTERM,
            )?;
        }
        let status = eventually(|| {
            self.process
                .try_wait()?
                .context("orlop up still runs after SIGTERM")
        })?;
        ensure!(status.success(), "orlop up failed with {status}");
        Ok(())
    }
}

impl Drop for Cluster<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.stop() {
            eprintln!("{error:#}");
            // The test has failed already.
            let _ = self.process.kill();
        }
    }
}
