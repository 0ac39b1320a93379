//! Starts, restarts and stops the agent processes of a local cluster, and renews their certificates.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use apiserver::pki::CertificateAuthority;
use atomic_file::{Access, Durability};
use client::clock::WALL_CLOCK_INTERVAL;
use jiff::Timestamp;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pod_network::local_network::{self, NodeNetns};
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, ChildStdin, Command};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use agent_process::{AgentConfig, HostArgs, NO_WATCHDOG_FILE, NodeKind, stop};
use config::cluster_network::ClusterNetwork;
use config::data_dir::{self, DataDir};

use super::control_plane::LocalControlPlane;

/// Delay before an agent that exited is restarted.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// Time that an agent has to stop, in addition to the grace period of its pods, and then until it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Lifetime of an agent's certificate: the same as for nodes that join with `orlop agent`.
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(30 * 24 * 3600);
/// User of the process that runs all hollow nodes.
const HOLLOW_USER: &str = "system:hollow-nodes";

/// Supervisor of all agent processes.
#[derive(Default)]
pub struct AgentSupervisor {
    names: Vec<String>,
    agents: Vec<AgentProcess>,
    supervisors: JoinSet<()>,
    /// Flags for the agents.
    host: HostArgs,
    stopping: CancellationToken,
    /// Tells the agents to kill the containers that have not stopped yet.
    killing: CancellationToken,
}

/// Agent process of a node with containers.
struct AgentProcess {
    node: NodeNetns,
    state_dir: PathBuf,
    /// Process ID; 0 while the agent is not running.
    pid: Arc<AtomicU32>,
}

impl AgentProcess {
    fn signal(&self, signal: Signal) -> Result<()> {
        let pid = i32::try_from(self.pid.load(Ordering::Acquire)).unwrap_or(0);
        ensure!(pid != 0, "the agent of {} is not running", self.node.name);
        kill(Pid::from_raw(pid), signal)
            .with_context(|| format!("sending {signal} to the agent of {}", self.node.name))
    }
}

impl AgentSupervisor {
    /// Starts one agent per network namespace.
    pub fn embedded(
        layout: &DataDir,
        plane: &LocalControlPlane,
        namespaces: &[NodeNetns],
        networks: &ClusterNetwork,
        host: &HostArgs,
    ) -> Result<AgentSupervisor> {
        let mut nodes = AgentSupervisor {
            host: host.clone(),
            ..AgentSupervisor::default()
        };
        for node in namespaces {
            let state_dir = layout.node(&node.name);
            let role = NodeKind::Embedded {
                name: node.name.clone(),
                address: node.ip.into(),
                netns: Some(node.netns.clone()),
                cgroup_root: format!("/orlop/{}/{}", layout.cluster(), node.name),
                state_dir: state_dir.clone(),
                images: layout.images(),
            };
            let identity = ClientIdentity {
                user: format!("system:node:{}", node.name),
                group: Some("system:nodes"),
            };
            let pid = nodes.start(&state_dir, plane, identity, networks, role)?;
            nodes.names.push(node.name.clone());
            nodes.agents.push(AgentProcess {
                node: node.clone(),
                state_dir,
                pid,
            });
        }
        Ok(nodes)
    }

    /// Starts one process that simulates all nodes, without containers.
    pub fn hollow(
        layout: &DataDir,
        plane: &LocalControlPlane,
        names: Vec<String>,
        networks: &ClusterNetwork,
        host: &HostArgs,
    ) -> Result<AgentSupervisor> {
        let mut nodes = AgentSupervisor {
            host: host.clone(),
            ..AgentSupervisor::default()
        };
        if !names.is_empty() {
            let identity = ClientIdentity {
                user: HOLLOW_USER.to_owned(),
                group: None,
            };
            let role = NodeKind::Hollow {
                names: names.clone(),
            };
            nodes.start(&layout.node("hollow"), plane, identity, networks, role)?;
        }
        nodes.names = names;
        Ok(nodes)
    }

    /// Returns the names of the nodes.
    pub fn names(&self) -> &[String] {
        &self.names
    }

    /// Disconnects a node: stops its agent (SIGSTOP) and sets its network link down.
    ///
    /// # Errors
    /// When there is no node with containers of this name.
    pub async fn partition(&self, name: &str) -> Result<()> {
        let agent = self.agent(name)?;
        write_private(&agent.state_dir.join(NO_WATCHDOG_FILE), &[])?;
        agent.signal(Signal::SIGSTOP)?;
        Ok(local_network::set_link(&agent.node, false).await?)
    }

    /// Reverts [`AgentSupervisor::partition`].
    ///
    /// # Errors
    /// When there is no node with containers of this name.
    pub async fn reconnect(&self, name: &str) -> Result<()> {
        let agent = self.agent(name)?;
        local_network::set_link(&agent.node, true).await?;
        agent.signal(Signal::SIGCONT)?;
        std::fs::remove_file(agent.state_dir.join(NO_WATCHDOG_FILE))
            .with_context(|| format!("cannot enable the watchdog of {name}"))
    }

    fn agent(&self, name: &str) -> Result<&AgentProcess> {
        self.agents
            .iter()
            .find(|agent| agent.node.name == name)
            .with_context(|| format!("no node {name} with containers"))
    }

    /// Returns a token whose cancellation ends the grace period of containers that are stopping.
    pub fn kill_token(&self) -> CancellationToken {
        self.killing.clone()
    }

    /// Stops the agents and their containers, and cleans up what the agents could not remove.
    pub async fn stop(mut self) {
        self.stopping.cancel();
        while self.supervisors.join_next().await.is_some() {}
        let agents = std::mem::take(&mut self.agents);
        let purged = tokio::task::spawn_blocking(move || {
            for AgentProcess { state_dir, .. } in agents {
                if let Err(error) = runtime::purge(&state_dir) {
                    eprintln!("warning: cannot clean up {}: {error}", state_dir.display());
                }
            }
        });
        if purged.await.is_err() {
            eprintln!("warning: cannot clean up the nodes");
        }
    }

    fn start(
        &mut self,
        dir: &Path,
        plane: &LocalControlPlane,
        identity: ClientIdentity,
        networks: &ClusterNetwork,
        role: NodeKind,
    ) -> Result<Arc<AtomicU32>> {
        std::fs::create_dir_all(dir).with_context(|| format!("creating {}", dir.display()))?;
        let file = AgentConfig {
            servers: plane.addresses(),
            ca_file: dir.join("ca.crt"),
            certificate: dir.join("agent.crt"),
            key: dir.join("agent.key"),
            networks: networks.clone(),
            role,
            host: Some(self.host.clone()),
            addresses: Default::default(),
        };
        // The process of the hollow nodes has as much work as a server, so it keeps the default allocator settings.
        let malloc_conf = matches!(file.role, NodeKind::Embedded { .. })
            .then_some(runtime::LOW_MEMORY_MALLOC_CONF);
        std::fs::write(&file.ca_file, plane.ca().ca_pem())?;
        identity.issue(plane.ca(), &file)?;
        let path = dir.join(data_dir::AGENT_FILE);
        file.write(&path)?;
        self.supervisors.spawn(renew(
            plane.ca().clone(),
            identity,
            file,
            self.stopping.clone(),
        ));
        let pid = Arc::new(AtomicU32::new(0));
        let agent = AgentCommand {
            file: path,
            grace_period: self.host.shutdown_grace_periods().total,
            malloc_conf,
        };
        self.supervisors.spawn(agent.supervise(
            pid.clone(),
            self.stopping.clone(),
            self.killing.clone(),
        ));
        Ok(pid)
    }
}

/// User and group in the certificate of an agent.
struct ClientIdentity {
    user: String,
    group: Option<&'static str>,
}

impl ClientIdentity {
    /// Issues a certificate and writes it to the agent's files. The key is written first, so that a new certificate
    /// never has an old key.
    fn issue(&self, ca: &CertificateAuthority, file: &AgentConfig) -> Result<()> {
        let issued = ca.issue_client(&self.user, self.group, CERTIFICATE_LIFETIME)?;
        write_private(&file.key, issued.key_pem.as_bytes())?;
        write_private(&file.certificate, issued.cert_pem.as_bytes())?;
        Ok(())
    }
}

/// Returns the command that runs an agent or a server with the arguments in `file`.
pub(super) fn internal_command(role: &str, file: &Path) -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.args(["internal", role]).arg(file);
    command
        .envs(config::logging::child_environment())
        .envs(config::threads::child_environment());
    // The child stops at end of input: when this process exits, it stops too.
    command.stdin(Stdio::piped()).stdout(Stdio::null());
    // Own process group: Ctrl-C on the terminal must only reach this process, which then stops its children.
    command.process_group(0);
    command
}

fn write_private(path: &Path, bytes: &[u8]) -> Result<()> {
    atomic_file::write(path, bytes, Access::Owner, Durability::Unsynced)
        .with_context(|| format!("writing {}", path.display()))
}

/// Renews the agent's certificate daily, after a step of the clock, and whenever the CA bundle changes.
async fn renew(
    ca: Arc<CertificateAuthority>,
    identity: ClientIdentity,
    file: AgentConfig,
    stopping: CancellationToken,
) {
    let mut changes = ca.changes();
    let mut validity = file.validity();
    loop {
        tokio::select! {
            () = tokio::time::sleep(WALL_CLOCK_INTERVAL) => {
                if validity.is_some_and(|validity| !validity.is_due(Timestamp::now())) {
                    continue;
                }
            }
            // Never fails: this task holds a reference to the CA.
            _ = changes.changed() => {}
            () = stopping.cancelled() => return,
        }
        let result = std::fs::write(&file.ca_file, ca.ca_pem())
            .map_err(anyhow::Error::from)
            .and_then(|()| identity.issue(&ca, &file));
        validity = file.validity();
        if let Err(error) = result {
            warn!(
                user = identity.user,
                "cannot renew the certificate, will retry: {error:#}"
            );
            // A CA rotation waits for this certificate: retry soon.
            changes.mark_changed();
            tokio::time::sleep(RESTART_DELAY).await;
        }
    }
}

/// How to start an agent process.
struct AgentCommand {
    /// Configuration file of the agent.
    file: PathBuf,
    /// Time that its pods have to stop.
    grace_period: Duration,
    /// Environment variable for its allocator. Does not replace an existing one.
    malloc_conf: Option<(&'static str, &'static str)>,
}

// === impl AgentCommand ===

impl AgentCommand {
    /// Runs an agent process, and restarts it when it exits, until `stopping` is cancelled.
    async fn supervise(
        self,
        pid: Arc<AtomicU32>,
        stopping: CancellationToken,
        killing: CancellationToken,
    ) {
        let file = self.file.display();
        while !stopping.is_cancelled() {
            match self.spawn() {
                Ok(mut agent) => {
                    pid.store(agent.id().unwrap_or(0), Ordering::Release);
                    // `wait` would close stdin, and end of input tells the agent to stop.
                    let input = agent.stdin.take();
                    tokio::select! {
                        status = agent.wait() => warn!(?status, %file, "agent exited, restarting it"),
                        () = stopping.cancelled() => return self.stop(agent, input, killing).await,
                    }
                    pid.store(0, Ordering::Release);
                }
                Err(error) => warn!(%file, "cannot start agent, will retry: {error:#}"),
            }
            stopping
                .run_until_cancelled(tokio::time::sleep(RESTART_DELAY))
                .await;
        }
    }

    fn spawn(&self) -> Result<Child> {
        let malloc_conf = self
            .malloc_conf
            .filter(|(variable, _)| std::env::var_os(variable).is_none());
        internal_command("agent", &self.file)
            .envs(malloc_conf)
            .spawn()
            .context("starting an agent")
    }

    /// Tells an agent to stop its containers, or to kill them as soon as `killing` is cancelled, and waits until it exits.
    async fn stop(&self, mut agent: Child, input: Option<ChildStdin>, killing: CancellationToken) {
        let Some(mut input) = input else { return };
        // Error ignored: the agent has already exited.
        input
            .write_all(format!("{}\n", stop::STOP).as_bytes())
            .await
            .ok();
        tokio::select! {
            _ = agent.wait() => return,
            () = killing.cancelled() => {}
            () = tokio::time::sleep(self.grace_period + STOP_TIMEOUT) => {}
        }
        // Error ignored: the agent has already exited.
        input
            .write_all(format!("{}\n", stop::KILL).as_bytes())
            .await
            .ok();
        if tokio::time::timeout(STOP_TIMEOUT, agent.wait())
            .await
            .is_err()
        {
            warn!("agent did not stop in time, killing it");
            agent.kill().await.ok();
        }
    }
}
