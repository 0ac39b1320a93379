//! Test cluster: an `orlop up` process with its own data directory.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::{Mutex, MutexGuard};
use preconditions::timeouts::scaled;
use serde_json::Value;
use tempfile::TempDir;

use crate::kubectl::Kubectl;
use crate::raw_client::RawClient;
use crate::{binary, image};

/// API ports of test clusters.
const PORTS: std::ops::RangeInclusive<u16> = 19443..=19499;
/// Timeout of a start. After a kill, `up` first waits for the processes that are still running.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout of a graceful shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// Temporary data directory and port for clusters that run one after another. Dropping it deletes the directory.
pub struct ClusterDir {
    folder: TempDir,
    /// Port of the API.
    pub port: u16,
    /// Number of nodes (`--nodes`).
    pub nodes: usize,
}

/// A running cluster.
pub struct Cluster {
    process: Mutex<Option<Child>>,
    data_dir: PathBuf,
    nodes: usize,
    /// The API's port.
    pub port: u16,
    /// First line on standard output, printed when the cluster is ready.
    pub ready_line: String,
    errors: PathBuf,
}

/// Result of a start that failed.
#[derive(Debug)]
pub struct FailedStart {
    /// The exit status.
    pub status: ExitStatus,
    /// Standard error.
    pub stderr: String,
}

// === impl ClusterDir ===

impl ClusterDir {
    /// Creates an empty folder and picks a free port.
    ///
    /// # Errors
    /// If no port is free.
    pub fn new(nodes: usize) -> Result<ClusterDir> {
        let folder = tempfile::Builder::new()
            .prefix("orlop-e2e-")
            .tempdir()
            .context("creating a temporary folder")?;
        let free = |port: &u16| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok();
        let port = PORTS.clone().find(free).context("no free port")?;
        Ok(ClusterDir {
            folder,
            port,
            nodes,
        })
    }

    /// Port of the API server.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.folder.path().join("data")
    }

    /// A folder for other files of the test.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// The `orlop up` command, not started yet.
    ///
    /// # Errors
    /// If the binary cannot be built.
    pub fn up(&self) -> Result<Command> {
        Ok(self.up_with(binary::path()?))
    }

    /// Like [`ClusterDir::up`], with another executable.
    pub fn up_with(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        command
            .args([
                "up",
                "--nodes",
                &self.nodes.to_string(),
                "--port",
                &self.port.to_string(),
                "--data-dir",
            ])
            .arg(self.data_dir())
            .env_remove("ORLOP_LOG")
            .env_remove("ORLOP_LOG_FORMAT")
            // Users export this variable. It must not affect the processes that `up` starts.
            .env("ORLOP_DATA_DIR", self.data_dir())
            .stdin(Stdio::null());
        command
    }

    /// Starts a cluster and waits until it is ready.
    ///
    /// # Errors
    /// If it does not become ready; contains its standard error.
    pub fn start(&self) -> Result<Cluster> {
        self.start_command(self.up()?)
    }

    /// Like [`ClusterDir::start`], with several servers.
    ///
    /// # Errors
    /// If it does not become ready.
    pub fn start_with_servers(&self, servers: usize) -> Result<Cluster> {
        let mut command = self.up()?;
        command.args(["--servers", &servers.to_string()]);
        self.start_command(command)
    }

    /// Like [`ClusterDir::start`], with hollow nodes, which run no containers.
    ///
    /// # Errors
    /// If it does not become ready.
    pub fn start_hollow(&self) -> Result<Cluster> {
        let mut command = self.up()?;
        command.args(["--runtime", "hollow"]);
        self.start_command(command)
    }

    /// Like [`ClusterDir::start`], with a changed command.
    ///
    /// # Errors
    /// If it does not become ready.
    pub fn start_command(&self, mut command: Command) -> Result<Cluster> {
        let errors = self.folder.path().join("up.stderr");
        let mut process = command
            // A signal such as Ctrl-C must not reach both the test and the cluster.
            .process_group(0)
            .stdout(Stdio::piped())
            .stderr(File::create(&errors)?)
            .spawn()
            .context("starting orlop up")?;
        let stdout = process.stdout.take().context("no standard output")?;
        let (lines, line) = mpsc::channel();
        std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                // The receiver only reads the first line.
                let _ = lines.send(line);
            }
        });
        let mut cluster = Cluster {
            process: Mutex::new(Some(process)),
            data_dir: self.data_dir(),
            nodes: self.nodes,
            port: self.port,
            ready_line: String::new(),
            errors,
        };
        match line.recv_timeout(scaled(START_TIMEOUT)) {
            Ok(line) => cluster.ready_line = line,
            Err(_) => bail!("the cluster did not become ready: {}", cluster.stderr()),
        }
        Ok(cluster)
    }

    /// Runs a command that must exit quickly, and returns its exit status and standard error.
    ///
    /// # Errors
    /// If it is still running after the timeout.
    pub fn expect_failure(&self, mut command: Command) -> Result<FailedStart> {
        let mut process = command
            .process_group(0)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .context("starting orlop up")?;
        if wait_for_exit(&mut process, Duration::from_secs(20))?.is_none() {
            process.kill()?;
            bail!("the process did not exit: {:?}", process.wait_with_output());
        }
        let output = process.wait_with_output()?;
        Ok(FailedStart {
            status: output.status,
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        })
    }
}

// === impl Cluster ===

impl Cluster {
    /// The administrator's kubeconfig, written by `up`.
    pub fn kubeconfig(&self) -> PathBuf {
        self.data_dir.join("kubeconfig")
    }

    /// kubectl as administrator.
    ///
    /// # Errors
    /// If kubectl is not installed.
    pub fn kubectl(&self) -> Result<Kubectl> {
        Kubectl::new(
            &self.kubeconfig(),
            self.data_dir.parent().unwrap_or(&self.data_dir),
        )
    }

    /// Raw HTTPS client of the API, as administrator.
    ///
    /// # Errors
    /// If the kubeconfig cannot be read.
    pub fn api(&self) -> Result<RawClient> {
        RawClient::from_kubeconfig(&self.kubeconfig())
    }

    /// The process id of `up`.
    pub fn pid(&self) -> u32 {
        self.process().as_ref().map_or(0, Child::id)
    }

    fn process(&self) -> MutexGuard<'_, Option<Child>> {
        self.process.lock()
    }

    /// Standard error of `up` so far.
    pub fn stderr(&self) -> String {
        std::fs::read_to_string(&self.errors).unwrap_or_default()
    }

    /// Generated name of the cluster; its cgroups and the folder in `/run/orlop` contain it.
    ///
    /// # Errors
    /// If the cluster's network was not created.
    pub fn name(&self) -> Result<String> {
        let text = std::fs::read_to_string(self.data_dir.join("fabric.json"))?;
        let fabric: Value = serde_json::from_str(&text)?;
        fabric["cluster"]
            .as_str()
            .map(str::to_owned)
            .context("fabric.json contains no cluster name")
    }

    /// Path of the network namespace of `node-NUMBER`.
    ///
    /// # Errors
    /// If the cluster's network was not created.
    pub fn netns(&self, number: usize) -> Result<PathBuf> {
        Ok(Path::new("/run/orlop")
            .join(self.name()?)
            .join("netns")
            .join(format!("node-{number}")))
    }

    /// Loads the image of the test container on every node.
    ///
    /// # Errors
    /// If the image cannot be built or loaded.
    pub fn load_tool(&self, tool: &Path) -> Result<()> {
        let archive = self.data_dir.with_extension("tool.tar");
        image::pack(tool, &archive)?;
        image::load(&archive, &self.data_dir, self.nodes)?;
        Ok(std::fs::remove_file(&archive)?)
    }

    /// Loads an image with a statically linked program on every node.
    ///
    /// # Errors
    /// If the image cannot be built or loaded.
    pub fn load_static_program(&self, program: &Path, name: &str) -> Result<()> {
        let archive = self.data_dir.with_extension("program.tar");
        image::pack_static(program, name, &archive)?;
        image::load(&archive, &self.data_dir, self.nodes)?;
        Ok(std::fs::remove_file(&archive)?)
    }

    /// Sends a signal to `up`.
    ///
    /// # Errors
    /// If `up` has exited.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let pid = i32::try_from(self.pid())?;
        kill(Pid::from_raw(pid), signal).with_context(|| format!("sending {signal} to up"))
    }

    /// Stops the cluster with a signal and waits until `up` exits.
    ///
    /// # Errors
    /// If `up` does not exit in time or its exit status is not 0.
    pub fn stop(&self, signal: Signal) -> Result<()> {
        self.signal(signal)?;
        let mut process = self
            .process()
            .take()
            .context("the process was already stopped")?;
        match wait_for_exit(&mut process, STOP_TIMEOUT)? {
            Some(status) if status.success() => Ok(()),
            Some(status) => bail!("up exited with {status}: {}", self.stderr()),
            None => {
                process.kill()?;
                process.wait()?;
                Err(anyhow!(
                    "up did not exit within {} s after {signal}: {}",
                    scaled(STOP_TIMEOUT).as_secs(),
                    self.stderr()
                ))
            }
        }
    }

    /// Kills `up` with SIGKILL, so that it cannot clean up.
    ///
    /// # Errors
    /// If it had already exited.
    pub fn kill(&self) -> Result<()> {
        let mut process = self
            .process()
            .take()
            .context("the process was already stopped")?;
        if let Some(status) = process.try_wait()? {
            bail!("up had already exited with {status}: {}", self.stderr());
        }
        process.kill()?;
        process.wait()?;
        Ok(())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // The test failed before it stopped the cluster. Clean up as far as possible.
        let process = self.process().take();
        if let Some(mut process) = process {
            let pid = i32::try_from(process.id()).unwrap_or(0);
            if pid > 0 && kill(Pid::from_raw(pid), Signal::SIGTERM).is_ok() {
                if let Ok(None) = wait_for_exit(&mut process, STOP_TIMEOUT) {
                    let _ = process.kill();
                }
                let _ = process.wait();
            }
        }
    }
}

/// Returns the exit status, or `None` after `timeout` times the factor.
pub(crate) fn wait_for_exit(process: &mut Child, timeout: Duration) -> Result<Option<ExitStatus>> {
    let deadline = Instant::now() + scaled(timeout);
    loop {
        if let Some(status) = process.try_wait()? {
            return Ok(Some(status));
        }
        if Instant::now() > deadline {
            return Ok(None);
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}
