//! Test hosts: network namespaces on one bridge, for clusters of separate `orlop server` and `orlop agent` processes.

use std::fs::File;
use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use network::local_network::{self, LocalNetwork, LocalNetworkConfig};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use preconditions::timeouts::scaled;
use tempfile::TempDir;

use crate::kubectl::Kubectl;
use crate::slow_disk::SlowDisk;
use crate::wait::{eventually, scale_timeouts};
use crate::{binary, cluster, netns};

/// API port of the servers.
pub const PORT: u16 = 6443;
/// Timeout of a process exit.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// Test hosts, and a folder for the data of all processes.
pub struct TestHosts {
    network: LocalNetwork,
    folder: TempDir,
    /// Whether processes start with a [`SlowDisk`].
    slow_disks: bool,
    runtime: tokio::runtime::Runtime,
}

/// `orlop` process on a test host. Dropping it kills the process.
pub struct Process {
    child: Option<Child>,
    output: PathBuf,
    disk: Option<SlowDisk>,
}

// === impl TestHosts ===

impl TestHosts {
    /// Creates `count` connected hosts. The first has number 1.
    ///
    /// # Errors
    /// If the network cannot be set up.
    pub fn connect(count: usize) -> Result<TestHosts> {
        let folder = tempfile::Builder::new()
            .prefix("orlop-hosts-")
            .tempdir()
            .context("creating a temporary folder")?;
        let config = LocalNetworkConfig {
            cluster: format!("hosts-{}", std::process::id()),
            nodes: (1..=count).map(|number| format!("host-{number}")).collect(),
            service_cidr: "10.96.0.0/16".parse()?,
            state_dir: folder.path().to_owned(),
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let network = runtime.block_on(local_network::up(&config))?;
        Ok(TestHosts { network, folder, slow_disks: false, runtime })
    }

    /// Gives each process that is started later a disk that can be slowed down.
    pub fn with_slow_disks(mut self) -> TestHosts {
        self.slow_disks = true;
        self
    }

    /// Data directory of the server or agent `name`.
    pub fn data_dir(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Folder for programs that replace those of the host, for processes that are started with [`TestHosts::start`].
    pub fn programs(&self) -> PathBuf {
        self.folder.path().join("bin")
    }

    /// IP address of a host.
    pub fn address(&self, host: usize) -> Ipv4Addr {
        self.network.nodes[host - 1].ip
    }

    /// Path of a host's network namespace.
    pub fn netns(&self, host: usize) -> &Path {
        &self.network.nodes[host - 1].netns
    }

    /// Connects a host to the bridge (`up`) or disconnects it.
    ///
    /// # Errors
    /// If the kernel rejects the change.
    pub fn set_link(&self, host: usize, up: bool) -> Result<()> {
        Ok(self.runtime.block_on(local_network::set_link(&self.network.nodes[host - 1], up))?)
    }

    /// Runs `orlop` on a host and waits until it exits. See [`scale_timeouts`] for `--timeout=`.
    ///
    /// # Errors
    /// If it cannot be started.
    pub fn orlop(&self, host: usize, arguments: &[&str]) -> Result<std::process::Output> {
        let mut command = Command::new(binary::path()?);
        command.args(arguments.iter().map(|argument| scale_timeouts(argument)));
        command.env_remove("ORLOP_LOG").env_remove("ORLOP_LOG_FORMAT").stdin(Stdio::null());
        let netns = self.netns(host).to_owned();
        netns::within(&netns, move || command.output().context("running orlop"))
    }

    /// Like [`TestHosts::orlop`], but must succeed. Returns its standard output.
    ///
    /// # Errors
    /// If it fails; contains its standard error.
    pub fn orlop_ok(&self, host: usize, arguments: &[&str]) -> Result<String> {
        let output = self.orlop(host, arguments)?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success(),
            "orlop {} exited with {}: {stderr}",
            arguments.join(" "),
            output.status
        );
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    /// Starts `orlop` on a host. Its output goes to a file beside the data directory of `name`.
    ///
    /// # Errors
    /// If it cannot be started.
    pub fn start(&self, host: usize, name: &str, arguments: &[&str]) -> Result<Process> {
        let output = self.folder.path().join(format!("{name}.out"));
        let file = File::options().create(true).append(true).open(&output)?;
        let mut command = Command::new(binary::path()?);
        let inherited = std::env::var("PATH").unwrap_or_default();
        command
            .args(arguments)
            .env("PATH", format!("{}:{inherited}", self.programs().display()))
            .env_remove("ORLOP_LOG")
            .env_remove("ORLOP_LOG_FORMAT")
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(file.try_clone()?)
            .stderr(file);
        let netns = self.netns(host).to_owned();
        if self.slow_disks {
            SlowDisk::prepare(&mut command);
        }
        // The child inherits the network namespace of the thread that starts it.
        let child = netns::within(&netns, move || command.spawn().context("starting orlop"))?;
        let pid = child.id();
        let mut process = Process { child: Some(child), output, disk: None };
        process.disk = self.slow_disks.then(|| SlowDisk::attach(pid)).transpose()?;
        Ok(process)
    }

    /// Starts a server: the first one of a cluster, or with `join` (`HOST:PORT` and a token) another one.
    ///
    /// # Errors
    /// If it does not become ready.
    pub fn server(&self, host: usize, name: &str, join: Option<(&str, &str)>) -> Result<Process> {
        match join {
            Some((server, token)) => self.server_with(host, name, &["--join", server, "--token", token]),
            None => self.server_with(host, name, &[]),
        }
    }

    /// Starts a server with additional flags and waits until it is ready.
    ///
    /// # Errors
    /// If it does not become ready.
    pub fn server_with(&self, host: usize, name: &str, flags: &[&str]) -> Result<Process> {
        let dir = self.data_dir(name).to_string_lossy().into_owned();
        let mut arguments = vec!["server", "--disable-agent", "--name", name, "--data-dir", &dir];
        arguments.extend(flags);
        let mut process = self.start(host, name, &arguments)?;
        // The output file may contain lines of earlier starts.
        let earlier_starts = process.output().matches("is ready at").count();
        eventually("the server is ready", || {
            process.check_running()?;
            ensure!(process.output().matches("is ready at").count() > earlier_starts, "{}", process.output());
            Ok(())
        })?;
        Ok(process)
    }

    /// Starts an agent that joins as node `name`.
    ///
    /// # Errors
    /// If it cannot be started.
    pub fn agent(&self, host: usize, name: &str, server: &str, token: &str) -> Result<Process> {
        self.agent_with(host, name, &["--join", server, "--token", token])
    }

    /// Starts an agent with additional flags.
    ///
    /// # Errors
    /// If it cannot be started.
    pub fn agent_with(&self, host: usize, name: &str, flags: &[&str]) -> Result<Process> {
        let dir = self.data_dir(name).to_string_lossy().into_owned();
        let mut arguments = vec!["agent", "--node-name", name, "--data-dir", &dir];
        arguments.extend(flags);
        self.start(host, name, &arguments)
    }

    /// Creates a kubeconfig for a user with the server's CA. It also works on other hosts.
    ///
    /// # Errors
    /// If `orlop kubeconfig` fails.
    pub fn kubeconfig_of(&self, host: usize, name: &str, user: &str) -> Result<PathBuf> {
        let dir = self.data_dir(name).to_string_lossy().into_owned();
        let server = format!("https://{}:{PORT}", self.address(host));
        let arguments = ["kubeconfig", "--client-name", user, "--data-dir", &dir, "--server", &server];
        let text = self.orlop_ok(host, &arguments)?;
        let path = self.folder.path().join(format!("{}.kubeconfig", user.replace(':', "-")));
        std::fs::write(&path, text)?;
        Ok(path)
    }

    /// Copy of a server's administrator kubeconfig that also works on other hosts.
    ///
    /// # Errors
    /// If it cannot be read or written.
    pub fn kubeconfig(&self, host: usize, name: &str) -> Result<PathBuf> {
        let text = std::fs::read_to_string(self.data_dir(name).join("kubeconfig"))?;
        let path = self.folder.path().join(format!("{name}.kubeconfig"));
        std::fs::write(&path, text.replace("127.0.0.1", &self.address(host).to_string()))?;
        Ok(path)
    }

    /// kubectl as administrator, connected to the server `name`.
    ///
    /// # Errors
    /// If kubectl is not installed.
    pub fn kubectl(&self, host: usize, name: &str) -> Result<Kubectl> {
        Kubectl::new(&self.kubeconfig(host, name)?, self.folder.path())
    }

    /// Creates a join token for a server or for a node.
    ///
    /// # Errors
    /// If `orlop token create` fails.
    pub fn token(&self, host: usize, name: &str, for_server: bool) -> Result<String> {
        let kubeconfig = self.kubeconfig(host, name)?.to_string_lossy().into_owned();
        let mut arguments = vec!["token", "create", "--quiet", "--kubeconfig", &kubeconfig];
        if for_server {
            arguments.push("--for-server");
        }
        self.orlop_ok(host, &arguments)
    }
}

impl Drop for TestHosts {
    fn drop(&mut self) {
        // Clean up what a failed test left behind, as far as possible.
        for dir in std::fs::read_dir(self.folder.path()).into_iter().flatten().flatten() {
            for node in std::fs::read_dir(dir.path().join("nodes")).into_iter().flatten().flatten() {
                let _ = nodeagent::remove_pod_logs(&node.path());
                let _ = runtime::purge(&node.path());
                let _ = nodeagent::unmount_volumes(&node.path());
            }
        }
        let _ = self.runtime.block_on(local_network::down(&self.network));
    }
}

// === impl Process ===

impl Process {
    /// Standard output and standard error so far.
    pub fn output(&self) -> String {
        std::fs::read_to_string(&self.output).unwrap_or_default()
    }

    /// Sends a signal.
    ///
    /// # Errors
    /// If the process has exited.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let child = self.child.as_ref().context("the process was already stopped")?;
        kill(Pid::from_raw(i32::try_from(child.id())?), signal).with_context(|| format!("sending {signal}"))
    }

    /// The process's disk.
    ///
    /// # Errors
    /// If the process was not started with a [`SlowDisk`].
    pub fn disk(&self) -> Result<&SlowDisk> {
        self.disk.as_ref().context("the process was started without a slow disk")
    }

    /// Checks that the process is running.
    ///
    /// # Errors
    /// If it has exited; contains its output.
    pub fn check_running(&mut self) -> Result<()> {
        let child = self.child.as_mut().context("the process was already stopped")?;
        match child.try_wait()? {
            None => Ok(()),
            Some(status) => bail!("the process exited with {status}: {}", self.output()),
        }
    }

    /// Waits until the process exits.
    ///
    /// # Errors
    /// If it does not exit in time.
    pub fn wait_for_exit(&mut self) -> Result<ExitStatus> {
        let mut child = self.child.take().context("the process was already stopped")?;
        if let Some(status) = cluster::wait_for_exit(&mut child, STOP_TIMEOUT)? {
            return Ok(status);
        }

        child.kill()?;
        child.wait()?;
        bail!("the process did not exit within {} s: {}", scaled(STOP_TIMEOUT).as_secs(), self.output())
    }

    /// Stops the process with a signal.
    ///
    /// # Errors
    /// If its exit status is not 0.
    pub fn stop(mut self, signal: Signal) -> Result<()> {
        self.signal(signal)?;
        let status = self.wait_for_exit()?;
        ensure!(status.success(), "the process exited with {status}: {}", self.output());
        Ok(())
    }

    /// Kills the process.
    ///
    /// # Errors
    /// If it had already exited.
    pub fn kill(mut self) -> Result<()> {
        self.check_running()?;
        self.signal(Signal::SIGKILL)?;
        self.wait_for_exit().map(|_| ())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            // Errors mean that it has already exited.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
