//! Processes of a measured control plane without nodes, and hollow nodes in a process of their own.

use std::net::TcpListener;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use http::Method;
use serde_json::json;
use tokio::process::{Child, Command};

use crate::cluster::Orlop;
use crate::process::{Memory, cpu_seconds};
use crate::retry;
use crate::target::{Credentials, Target};

/// Pod CIDR with room for 16,384 nodes.
pub const CLUSTER_CIDR: &str = "10.128.0.0/10";
/// Service CIDR, which is Orlop's default.
pub const SERVICE_CIDR: &str = "10.96.0.0/16";
/// Maximum time until a server is ready.
pub const START_TIMEOUT: Duration = Duration::from_secs(180);
/// Share of a core below which a server has finished its work.
pub const QUIET: f64 = 0.25;
/// Period over which [`Server::settle`] measures CPU time.
const SETTLE_WINDOW: Duration = Duration::from_millis(200);

/// Running control plane. Its processes are killed when it is dropped.
pub struct Server {
    /// API server.
    pub target: Target,
    processes: Vec<Child>,
}

/// Process that runs hollow nodes. Unlike that of `orlop up`, it outlives a restart of the server.
pub struct HollowNodes(Child);

/// Returns the standard output of a command. Fails if the command does.
pub async fn output(command: &mut Command) -> Result<String> {
    let output = command
        .output()
        .await
        .with_context(|| format!("cannot run {:?}", command.as_std()))?;
    let message = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{:?} failed: {}",
        command.as_std(),
        message.trim()
    );
    Ok(String::from_utf8(output.stdout)?)
}

// === impl Server ===

impl Server {
    /// Creates a server from processes that are killed when they are dropped.
    pub fn new(target: Target, processes: Vec<Child>) -> Server {
        Server { target, processes }
    }

    /// Starts `orlop server` without a node, and waits until it is ready.
    pub async fn start(orlop: &Orlop, data_dir: &Path) -> Result<Server> {
        let mut process = Server::command(orlop, data_dir)?
            .spawn()
            .context("cannot start orlop server")?;
        let pid = process.id().context("orlop server exited immediately")?;
        let ready = retry::within(START_TIMEOUT, async || {
            let target = Target::from_kubeconfig(&data_dir.join("kubeconfig"), pid)?;
            target
                .connect()
                .await?
                .send(&Method::GET, "/readyz", Bytes::new())
                .await?;
            Ok(target)
        });
        let target = tokio::select! {
            target = ready => target.context("orlop server is not ready")?,
            status = process.wait() => bail!("orlop server exited with {}", status?),
        };
        Ok(Server::new(target, vec![process]))
    }

    /// Kills `orlop server` and starts it again, without waiting until it is ready. Returns it, and the time of its start.
    pub async fn restart(self, orlop: &Orlop, data_dir: &Path) -> Result<(Server, Instant)> {
        let mut target = self.target.clone();
        self.kill().await?;
        let mut command = Server::command(orlop, data_dir)?;
        let started = Instant::now();
        let process = command.spawn().context("cannot start orlop server")?;
        target.pid = process.id().context("orlop server exited immediately")?;
        Ok((Server::new(target, vec![process]), started))
    }

    fn command(orlop: &Orlop, data_dir: &Path) -> Result<Command> {
        let port = orlop.port;
        TcpListener::bind(("127.0.0.1", port)).with_context(|| {
            format!("cannot listen on port {port}; choose another one with --port")
        })?;
        let mut command = orlop.command()?;
        command.args([
            "server",
            "--bind-address",
            "127.0.0.1",
            "--port",
            &port.to_string(),
        ]);
        command
            .args(["--cluster-cidr", CLUSTER_CIDR])
            .arg("--data-dir")
            .arg(data_dir);
        command
            .arg("--disable-agent")
            .stdout(Stdio::null())
            .kill_on_drop(true);
        Ok(command)
    }

    fn pids(&self) -> Vec<u32> {
        self.processes.iter().filter_map(Child::id).collect()
    }

    /// Returns the CPU seconds of all processes so far.
    pub fn cpu_seconds(&self) -> f64 {
        self.pids().into_iter().map(cpu_seconds).sum()
    }

    /// Returns the memory of all processes.
    pub fn memory(&self) -> Result<Memory> {
        Memory::of(&self.pids())
    }

    /// Waits for `window`, and returns the share of a core that the server has used in it.
    pub async fn cpu_share(&self, window: Duration) -> f64 {
        let before = self.cpu_seconds();
        let started = Instant::now();
        tokio::time::sleep(window).await;
        (self.cpu_seconds() - before) / started.elapsed().as_secs_f64()
    }

    /// Waits until the server uses less than `share` of a core, but at most for `timeout`. So work that a load has left
    /// behind counts for that load, and not for the next one.
    pub async fn settle(&self, share: f64, timeout: Duration) {
        let started = Instant::now();
        while self.cpu_share(SETTLE_WINDOW).await >= share && started.elapsed() < timeout {}
    }

    /// Kills all processes with SIGKILL. Fails if one has exited before.
    pub async fn kill(self) -> Result<()> {
        for mut process in self.processes {
            if let Some(status) = process.try_wait()? {
                bail!("a process of the server has exited with {status}");
            }
            process.kill().await.context("cannot kill the server")?;
        }
        Ok(())
    }
}

// === impl HollowNodes ===

impl HollowNodes {
    /// Starts `count` hollow nodes for the server in `data_dir`. Their files are written to `folder`.
    pub async fn start(
        orlop: &Orlop,
        data_dir: &Path,
        folder: &Path,
        count: usize,
    ) -> Result<HollowNodes> {
        let mut issue = orlop.command()?;
        issue
            .args([
                "kubeconfig",
                "--client-name",
                "system:hollow-nodes",
                "--data-dir",
            ])
            .arg(data_dir);
        let credentials = Credentials::from_kubeconfig(&output(&mut issue).await?)?;
        let write = |name: &str, content: &[u8]| {
            let path = folder.join(name);
            std::fs::write(&path, content).map(|()| path)
        };
        let names: Vec<String> = (1..=count).map(|number| format!("node-{number}")).collect();
        let config = json!({
            "servers": [credentials.address],
            "ca_file": write("ca.crt", &credentials.ca)?,
            "certificate": write("agent.crt", &credentials.certificate)?,
            "key": write("agent.key", &credentials.key)?,
            "networks": {
                "cluster_cidr": CLUSTER_CIDR, "service_cidr": SERVICE_CIDR,
                "cluster_dns": "10.96.0.10", "cluster_domain": "cluster.local", "overlay_cidr": "10.243.0.0/16",
            },
            "role": {"Hollow": {"names": names}},
        });
        let mut agent = orlop.command()?;
        agent
            .args(["internal", "agent"])
            .arg(write("agent.json", config.to_string().as_bytes())?);
        // The process exits at the end of its input.
        agent
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .kill_on_drop(true);
        Ok(HollowNodes(
            agent.spawn().context("cannot start the hollow nodes")?,
        ))
    }

    /// Returns the CPU seconds of the process so far.
    pub fn cpu_seconds(&self) -> f64 {
        self.0.id().map_or(f64::NAN, cpu_seconds)
    }

    /// Returns the memory of the process.
    pub fn memory(&self) -> Result<Memory> {
        Memory::of(&[self.0.id().context("the hollow nodes have exited")?])
    }
}
