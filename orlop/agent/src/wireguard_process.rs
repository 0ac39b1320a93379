//! Starts the node's WireGuard process, and follows it. Like a container, it keeps running when the agent stops.

use std::convert::Infallible;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context, Result, bail};
use runtime::cgroup::CgroupManager;
use serde::{Deserialize, Serialize};
use tokio::process::Command;
use tokio::sync::watch;
use tracing::{debug, warn};
use watchdog::{DATA_PATH_LIMIT, PING_INTERVAL, Watchdog};
use wireguard::control::{Connection, LocalStatus};

use crate::agent_config::{AgentConfig, NodeKind};
use crate::node_args::NodeArgs;
use crate::process_cgroup;

const EXECUTABLE: &str = "/proc/self/exe";
/// Interval at which a starting process is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Delay before a process that cannot start is started again.
const RESTART_DELAY: Duration = Duration::from_secs(5);
/// Interval of the warning that the node has no overlay address yet.
const WARNING_INTERVAL: Duration = Duration::from_secs(15);

/// Argument of `orlop internal wireguard`.
#[derive(Serialize, Deserialize)]
struct Launch {
    settings: wireguard::Settings,
    /// Identifies the file of the program, so that an upgraded agent replaces the process.
    executable: String,
}

/// Supervisor of the process.
pub struct Supervisor {
    /// [`Launch`] as JSON.
    launch: String,
    state_dir: PathBuf,
    dir: PathBuf,
    cgroup: String,
    status: watch::Sender<LocalStatus>,
    servers: watch::Receiver<Vec<String>>,
}

/// Channels to the process.
#[derive(Clone)]
pub struct WireGuard {
    /// Its last status.
    pub status: watch::Receiver<LocalStatus>,
    /// Addresses (`HOST:PORT`) at which it looks for servers, besides those that it knows itself.
    pub servers: watch::Sender<Vec<String>>,
}

/// Runs `orlop internal wireguard`.
///
/// # Errors
/// When the process cannot start, or its network device is deleted.
pub fn run(argument: String) -> Result<()> {
    nix::sys::prctl::set_name(c"orlop-wireguard")?;
    let launch: Launch =
        serde_json::from_str(&argument).context("only an agent can start this command")?;

    // The agent closes stdin when this process is in its cgroup, which the helper must inherit.
    io::read_to_string(io::stdin())?;
    Ok(wireguard::run(launch.settings, argument)?)
}

// === impl Supervisor ===

impl Supervisor {
    /// Returns the supervisor for the node of `file`; `None` for a node of a local cluster.
    pub fn new(file: &AgentConfig, flags: &NodeArgs) -> Result<Option<(Supervisor, WireGuard)>> {
        let NodeKind::Embedded {
            name,
            netns: None,
            cgroup_root,
            state_dir,
            ..
        } = &file.role
        else {
            return Ok(None);
        };
        let networks = &file.networks;
        let dir = wireguard::dir(state_dir);
        let own_server = file
            .addresses
            .own_server
            .filter(|server| server.listens_on_all_addresses);
        let settings = wireguard::Settings {
            node: name.clone(),
            dir: dir.clone(),
            port: flags.wireguard_port.unwrap_or(overlay::DEFAULT_PORT),
            routed_cidrs: [networks.pod_cidrs()?, networks.overlay_cidrs()?].concat(),
            service_cidrs: networks.service_cidrs()?,
            api_port: own_server.map(|server| server.local.port()),
            server_name: file.server_name(),
            ca_file: file.ca_file.clone(),
            certificate: file.certificate.clone(),
            key: file.key.clone(),
        };
        let program = fs::metadata(EXECUTABLE)?;
        let executable = format!("{}-{}-{}", program.dev(), program.ino(), program.mtime());
        let launch = serde_json::to_string(&Launch {
            settings,
            executable,
        })?;
        let status = watch::channel(LocalStatus::default());
        let servers = watch::channel(file.all_server_addresses());
        let cgroup = format!("{cgroup_root}/wireguard");
        let supervisor = Supervisor {
            launch,
            state_dir: state_dir.clone(),
            dir,
            cgroup,
            status: status.0,
            servers: servers.1,
        };
        Ok(Some((
            supervisor,
            WireGuard {
                status: status.1,
                servers: servers.0,
            },
        )))
    }

    /// Keeps a process running until the future is dropped.
    ///
    /// # Errors
    /// When the first process cannot be started.
    pub async fn run(mut self) -> Result<()> {
        let mut connection = self.connect().await?;
        loop {
            let Err(error) = self.follow(&mut connection).await;
            warn!(%error, "the WireGuard process has failed, restarting it");
            connection = loop {
                match self.start().await {
                    Ok(connection) => break connection,
                    Err(error) => {
                        warn!("cannot start the WireGuard process, will retry: {error:#}")
                    }
                }
                tokio::time::sleep(RESTART_DELAY).await;
            };
        }
    }

    /// Takes over the process of the previous agent, or replaces it.
    async fn connect(&self) -> Result<Connection> {
        // This fails if no process is running, as after a boot.
        if let Ok(mut connection) = Connection::open(&self.dir).await {
            let answer = async { self.watchdog()?.wait(connection.next()).await };
            match answer.await {
                Ok(status) if status.launch == self.launch && wireguard::has_state(&self.dir) => {
                    self.status.send_replace(status);
                    return Ok(connection);
                }
                Ok(_) => debug!("the WireGuard process is outdated; replacing it"),
                Err(error) if watchdog::is_hang(&error) => {
                    warn!(%error, "the WireGuard process hangs; replacing it");
                }
                Err(error) => {
                    debug!(%error, "cannot query the WireGuard process; replacing it")
                }
            }
            if let Err(error) = connection.kill().await {
                debug!(%error, "cannot kill the WireGuard process; assuming it exited");
            }
        }

        self.start()
            .await
            .context("cannot start the WireGuard process")
    }

    async fn start(&self) -> Result<Connection> {
        let cgroups = CgroupManager::detect()?;
        // This also ends a process that hangs, or has lost its control socket.
        hostfs::blocking::run(|| cgroups.remove(&self.cgroup))?;
        hostfs::blocking::run(|| cgroups.create(&self.cgroup, &cri::CgroupResources::default()))?;
        let mut child = Command::new(EXECUTABLE)
            .arg0("orlop")
            .args(["internal", "wireguard", &self.launch])
            .env_clear()
            .envs(config::logging::child_environment())
            .env(
                runtime::LOW_MEMORY_MALLOC_CONF.0,
                runtime::LOW_MEMORY_MALLOC_CONF.1,
            )
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()?;
        let pid = child.id().context("it has exited")?;
        if let Err(error) = process_cgroup::enter(&cgroups, &self.cgroup, pid) {
            child.kill().await?;
            bail!("cannot move it to its cgroup: {error}");
        }
        drop(child.stdin.take());

        loop {
            if let Some(status) = child.try_wait()? {
                bail!("it has exited with {status}; the log says why");
            }
            // This fails until the process listens.
            if let Ok(connection) = Connection::open(&self.dir).await {
                tokio::spawn(async move { child.wait().await });
                return Ok(connection);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the watchdog of the running process and its helper.
    fn watchdog(&self) -> io::Result<Watchdog> {
        let pids = process_cgroup::members(&self.cgroup)?;
        Ok(Watchdog::new(pids, DATA_PATH_LIMIT, &self.state_dir))
    }

    /// Exchanges the status and the servers with the process, until it exits or hangs.
    async fn follow(&mut self, connection: &mut Connection) -> io::Result<Infallible> {
        let watchdog = self.watchdog()?;
        let mut pings = tokio::time::interval(PING_INTERVAL);
        pings.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        self.servers.mark_changed();

        loop {
            tokio::select! {
                status = connection.next() => {
                    self.status.send_replace(status?);
                }
                Ok(()) = self.servers.changed() => {
                    let servers = self.servers.borrow_and_update().clone();
                    connection.set_servers(&servers).await?;
                }
                _ = pings.tick() => {
                    if let Some(status) = watchdog.wait(connection.ping()).await? {
                        self.status.send_replace(status);
                    }
                }
            }
        }
    }
}

// === impl WireGuard ===

impl WireGuard {
    /// Waits for the node's overlay addresses, one of each IP family. Only the first start needs a server for them.
    ///
    /// # Errors
    /// When the supervisor has ended.
    pub async fn addresses(&mut self) -> Result<Vec<IpAddr>> {
        loop {
            let addresses = self.status.borrow_and_update().addresses.clone();
            if !addresses.is_empty() {
                return Ok(addresses);
            }
            if let Ok(changed) = tokio::time::timeout(WARNING_INTERVAL, self.status.changed()).await
            {
                changed.context("the node has no WireGuard process")?;
                continue;
            }
            let problem = self.status.borrow().problem.clone();
            let problem = problem.as_deref().unwrap_or("the servers have no quorum");
            warn!("waiting for the overlay address of this node: {problem}");
        }
    }

    /// Waits until the node has other overlay addresses than `current`, as after a restore of an older backup.
    pub async fn address_changed(mut self, current: Vec<IpAddr>) {
        let has_changed =
            |status: &LocalStatus| !status.addresses.is_empty() && status.addresses != current;
        if self.status.wait_for(has_changed).await.is_err() {
            std::future::pending::<()>().await;
        }
        warn!(previous = ?current, "the overlay addresses of this node have changed, restarting");
    }
}
