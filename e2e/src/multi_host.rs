//! Hosts of the [lab](crate::lab) whose `orlop` processes are children of the test, which sees each exit status.

use std::fs::File;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitCode, ExitStatus};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use preconditions::timeouts::scaled;

use crate::cluster;
use crate::harness::{self, Case, Threads};
use crate::kubectl::Kubectl;
use crate::lab::{self, Lab, lan_host};
use crate::wait::{eventually, scale_timeouts};

/// API port of the servers.
pub const PORT: u16 = 6443;
/// Timeout of a process exit.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// Test hosts, and a folder for the data of all processes.
pub struct TestHosts {
    lab: Arc<Lab>,
    /// Network namespace of each host.
    namespaces: Vec<PathBuf>,
    /// Whether processes are subject to [`TestHosts::set_sync_delay`].
    slow_disks: bool,
}

/// `orlop` process on a test host. Dropping it kills the process.
pub struct Process {
    child: Option<Child>,
    output: PathBuf,
    /// Keeps the lab until the child is reaped. The removal of its host would wait for that.
    _lab: Arc<Lab>,
}

/// Like [`harness::run_sequentially`], and each test also needs the lab.
pub fn run_tests(cases: &[Case]) -> ExitCode {
    let test = |(name, needs, run): &Case| harness::test(name, &[lab::NEEDS, needs].concat(), *run);
    harness::run(Threads::One, cases.iter().map(test))
}

// === impl TestHosts ===

impl TestHosts {
    /// Creates `count` hosts with [`Lab::lan`]. The first has number 1.
    ///
    /// # Errors
    /// If the network cannot be set up.
    pub fn connect(count: usize) -> Result<TestHosts> {
        let lab = Arc::new(Lab::lan(count, "")?);
        let namespaces = (1..=count)
            .map(|host| lab.netns(&lan_host(host)))
            .collect::<Result<_>>()?;
        Ok(TestHosts {
            lab,
            namespaces,
            slow_disks: false,
        })
    }

    /// Gives each process that is started later a disk that can be slowed down. Needs a C compiler.
    pub fn with_slow_disks(mut self) -> TestHosts {
        self.slow_disks = true;
        self
    }

    /// Data directory of the server or agent `name`.
    pub fn data_dir(&self, name: &str) -> PathBuf {
        self.lab.shared().join(name)
    }

    /// Sets the time by which each sync on a host is delayed.
    ///
    /// # Errors
    /// Without [`TestHosts::with_slow_disks`].
    pub fn set_sync_delay(&self, host: usize, delay: Duration) -> Result<()> {
        self.lab
            .command(&[
                "sync-delay",
                &lan_host(host),
                &delay.as_millis().to_string(),
            ])
            .map(drop)
    }

    /// Returns the number of syncs on a host that were delayed so far.
    ///
    /// # Errors
    /// Without [`TestHosts::with_slow_disks`].
    pub fn delayed_syncs(&self, host: usize) -> Result<u64> {
        Ok(self
            .lab
            .command(&["delayed-syncs", &lan_host(host)])?
            .trim()
            .parse()?)
    }

    /// Runs a shell script on a host.
    ///
    /// # Errors
    /// If one of its commands fails.
    pub fn shell(&self, host: usize, script: &str) -> Result<()> {
        self.lab.run(&lan_host(host), script).map(drop)
    }

    /// IP address of a host.
    pub fn address(&self, host: usize) -> Ipv4Addr {
        lab::lan_address(host as u8)
    }

    /// Path of a host's network namespace.
    pub fn netns(&self, host: usize) -> &Path {
        &self.namespaces[host - 1]
    }

    /// Connects a host to the bridge (`up`) or disconnects it.
    ///
    /// # Errors
    /// If the kernel rejects the change.
    pub fn set_link(&self, host: usize, up: bool) -> Result<()> {
        self.lab
            .command(&["link", &lan_host(host), if up { "up" } else { "down" }])
            .map(drop)
    }

    /// Runs `orlop` on a host and waits until it exits. See [`scale_timeouts`] for `--timeout=`.
    ///
    /// # Errors
    /// If it cannot be started.
    pub fn orlop(&self, host: usize, arguments: &[&str]) -> Result<std::process::Output> {
        let arguments: Vec<_> = arguments
            .iter()
            .map(|argument| scale_timeouts(argument))
            .collect();
        let mut words = vec!["orlop"];
        words.extend(arguments.iter().map(String::as_str));
        self.lab.output(&lan_host(host), &words)
    }

    /// Like [`TestHosts::orlop`], but must succeed. Returns its standard output.
    ///
    /// # Errors
    /// If it fails; contains its standard error.
    pub fn orlop_ok(&self, host: usize, arguments: &[&str]) -> Result<String> {
        let output = self.orlop(host, arguments)?;
        Ok(
            lab::stdout_of(&format!("orlop {}", arguments.join(" ")), output)?
                .trim()
                .to_owned(),
        )
    }

    /// Starts `orlop` on a host. Its output goes to a file beside the data directory of `name`.
    ///
    /// # Errors
    /// If it cannot be started.
    pub fn start(&self, host: usize, name: &str, arguments: &[&str]) -> Result<Process> {
        let output = self.lab.shared().join(format!("{name}.out"));
        let file = File::options().create(true).append(true).open(&output)?;

        let host = lan_host(host);
        let wrapper = if self.slow_disks {
            self.lab.command(&["sync-wrapper", &host])?
        } else {
            String::new()
        };
        let words: Vec<&str> = wrapper
            .lines()
            .chain(["orlop"])
            .chain(arguments.iter().copied())
            .collect();

        let child = self
            .lab
            .spawn(&host, &words, file.try_clone()?.into(), file.into())?;
        Ok(Process {
            child: Some(child),
            output,
            _lab: self.lab.clone(),
        })
    }

    /// Starts a server: the first one of a cluster, or with `join` (`HOST:PORT` and a token) another one.
    ///
    /// # Errors
    /// If it does not become ready.
    pub fn server(&self, host: usize, name: &str, join: Option<(&str, &str)>) -> Result<Process> {
        match join {
            Some((server, token)) => {
                self.server_with(host, name, &["--join", server, "--token", token])
            }
            None => self.server_with(host, name, &[]),
        }
    }

    /// Starts a server with additional flags and waits until it is ready.
    ///
    /// # Errors
    /// If it does not become ready.
    pub fn server_with(&self, host: usize, name: &str, flags: &[&str]) -> Result<Process> {
        let dir = self.data_dir(name).to_string_lossy().into_owned();
        let mut arguments = vec![
            "server",
            "--disable-agent",
            "--name",
            name,
            "--data-dir",
            &dir,
        ];
        arguments.extend(flags);
        let mut process = self.start(host, name, &arguments)?;
        // The output file may contain lines of earlier starts.
        let earlier_starts = process.output().matches("is ready at").count();
        eventually("the server is ready", || {
            process.check_running()?;
            ensure!(
                process.output().matches("is ready at").count() > earlier_starts,
                "{}",
                process.output()
            );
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
        let arguments = [
            "kubeconfig",
            "--client-name",
            user,
            "--data-dir",
            &dir,
            "--server",
            &server,
        ];
        let text = self.orlop_ok(host, &arguments)?;
        let path = self
            .lab
            .shared()
            .join(format!("{}.kubeconfig", user.replace(':', "-")));
        std::fs::write(&path, text)?;
        Ok(path)
    }

    /// Copy of a server's administrator kubeconfig that also works on other hosts.
    ///
    /// # Errors
    /// If it cannot be read or written.
    pub fn kubeconfig(&self, host: usize, name: &str) -> Result<PathBuf> {
        let text = std::fs::read_to_string(self.data_dir(name).join("kubeconfig"))?;
        let path = self.lab.shared().join(format!("{name}.kubeconfig"));
        std::fs::write(
            &path,
            text.replace("127.0.0.1", &self.address(host).to_string()),
        )?;
        Ok(path)
    }

    /// kubectl as administrator, connected to the server `name`.
    ///
    /// # Errors
    /// If kubectl is not installed.
    pub fn kubectl(&self, host: usize, name: &str) -> Result<Kubectl> {
        Kubectl::new(&self.kubeconfig(host, name)?, &self.lab.shared())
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
        let child = self
            .child
            .as_ref()
            .context("the process was already stopped")?;
        kill(Pid::from_raw(i32::try_from(child.id())?), signal)
            .with_context(|| format!("sending {signal}"))
    }

    /// Checks that the process is running.
    ///
    /// # Errors
    /// If it has exited; contains its output.
    pub fn check_running(&mut self) -> Result<()> {
        let child = self
            .child
            .as_mut()
            .context("the process was already stopped")?;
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
        let mut child = self
            .child
            .take()
            .context("the process was already stopped")?;
        if let Some(status) = cluster::wait_for_exit(&mut child, STOP_TIMEOUT)? {
            return Ok(status);
        }

        child.kill()?;
        child.wait()?;
        bail!(
            "the process did not exit within {} s: {}",
            scaled(STOP_TIMEOUT).as_secs(),
            self.output()
        )
    }

    /// Stops the process with a signal.
    ///
    /// # Errors
    /// If its exit status is not 0.
    pub fn stop(mut self, signal: Signal) -> Result<()> {
        self.signal(signal)?;
        let status = self.wait_for_exit()?;
        ensure!(
            status.success(),
            "the process exited with {status}: {}",
            self.output()
        );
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
