//! DNS process of a node, `orlop-dns`, which stands in for an agent that is away (ADR 097).
//!
//! The agent answers the queries of its pods. The DNS process has the same sockets and a copy of
//! the zone, and answers while the agent is silent or has exited. It also restarts an agent that
//! hangs, and the agent replaces a DNS process that hangs.
//!
//! Each agent starts its own DNS process, so both always have the same version. Two Unix sockets
//! connect them:
//!
//! - On stdin, the process first receives the descriptors of each DNS address. It then sends single
//!   bytes as pings, which the agent echoes.
//! - On stdout, the process receives one line of JSON for each `Update`, and answers with one byte.

mod sockets;
mod stand_in;

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::os::unix::net;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use proxy_core::zone::{ClusterZone, ZoneDelta};
use runtime::cgroup::CgroupManager;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, warn};
use watchdog::{DATA_PATH_LIMIT, PING_INTERVAL, Watchdog};

use self::sockets::SharedSockets;
pub use self::stand_in::run;
use crate::process_cgroup;

/// Environment variable in which the process receives its [`Launch`], as JSON.
const VARIABLE: &str = "ORLOP_DNS_PROCESS";
/// Minimum time between two starts of the process.
const START_INTERVAL: Duration = Duration::from_secs(5);
/// Time that the process of the previous agent has to answer the queries that it has read.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Settings of the process.
#[derive(Serialize, Deserialize)]
struct Launch {
    agent_pid: u32,
    state_dir: PathBuf,
    /// Number of DNS addresses. A node without a service proxy has none.
    addresses: usize,
}

/// Message from the agent, which also serves as its ping.
#[derive(Serialize, Deserialize)]
struct Update {
    /// Changes since the previous message. `None` until the agent knows the Services.
    zone: Option<ZoneDelta>,
    /// See [`proxy::ProxyConfig::upstream`].
    upstream: Option<Vec<SocketAddr>>,
}

/// Agent's side of the DNS process.
pub(crate) struct Supervisor {
    state_dir: PathBuf,
    /// Cgroup of the process. Removing it is what ends the process when the node is removed.
    cgroup: String,
    sockets: Vec<SharedSockets>,
    zone: watch::Receiver<Option<Arc<ClusterZone>>>,
    upstream: Option<watch::Receiver<Vec<SocketAddr>>>,
}

/// Running process, with the agent's ends of its connections.
struct Process {
    pid: u32,
    pings: net::UnixStream,
    updates: net::UnixStream,
}

// === impl Supervisor ===

impl Supervisor {
    /// Opens the DNS sockets, and adds them to the configuration of the service proxy. On a node
    /// without a proxy, it frees the DNS port instead. Blocks.
    ///
    /// # Errors
    /// When another program has the port.
    pub(crate) fn open(
        state_dir: &Path,
        cgroup_root: &str,
        proxy: Option<&mut proxy::ProxyConfig>,
    ) -> anyhow::Result<Supervisor> {
        let (zone_sender, zone) = watch::channel(None);
        let mut supervisor = Supervisor {
            state_dir: state_dir.to_owned(),
            cgroup: format!("{cgroup_root}/dns"),
            sockets: Vec::new(),
            zone,
            upstream: None,
        };
        let Some(proxy) = proxy else {
            supervisor.kill_all();
            return Ok(supervisor);
        };

        for cidrs in &proxy.cidrs {
            let free_port = || supervisor.kill_all();
            let shared =
                SharedSockets::open(state_dir, cidrs.dns, proxy.netns.as_deref(), free_port)?;
            proxy.dns_sockets.push(shared.sockets.clone());
            supervisor.sockets.push(shared);
        }
        proxy.published_zone = zone_sender;
        supervisor.upstream = proxy.upstream.clone();
        Ok(supervisor)
    }

    /// Keeps a DNS process running. The process goes on when the future is dropped.
    pub(crate) async fn run(mut self) {
        loop {
            let next_start = tokio::time::Instant::now() + START_INTERVAL;
            let Err(error) = self.run_process().await;
            warn!(%error, "the DNS process has failed, restarting it");

            hostfs::blocking::run(|| self.kill_all());
            tokio::time::sleep_until(next_start).await;
        }
    }

    async fn run_process(&mut self) -> io::Result<Infallible> {
        let process = hostfs::blocking::run(|| self.start())?;
        let pings = into_async(process.pings)?;
        let updates = into_async(process.updates)?;
        tokio::select! {
            failure = answer_pings(pings) => failure,
            failure = self.send_updates(process.pid, updates) => failure,
        }
    }

    fn start(&mut self) -> io::Result<Process> {
        let (pings, stdin) = net::UnixStream::pair()?;
        let (updates, stdout) = net::UnixStream::pair()?;
        for sockets in &mut self.sockets {
            sockets.send(&pings)?;
        }
        let launch = Launch {
            agent_pid: std::process::id(),
            state_dir: self.state_dir.clone(),
            addresses: self.sockets.len(),
        };

        let cgroups = CgroupManager::detect()?;
        cgroups
            .create(&self.cgroup, &cri::CgroupResources::default())
            .map_err(io::Error::other)?;
        let mut child = Command::new("/proc/self/exe")
            .arg0("orlop")
            .args(["internal", "dns-sockets"])
            .env_clear()
            .env(VARIABLE, serde_json::to_string(&launch)?)
            .envs(config::logging::child_environment())
            .envs([runtime::LOW_MEMORY_MALLOC_CONF])
            .current_dir("/")
            .process_group(0)
            .stdin(OwnedFd::from(stdin))
            .stdout(OwnedFd::from(stdout))
            .spawn()?;
        let pid = child.id().ok_or(io::ErrorKind::NotFound)?;
        tokio::spawn(async move { child.wait().await });

        // After an error, the process exits, because its connections end before it has a zone.
        process_cgroup::enter(&cgroups, &self.cgroup, pid)?;
        Ok(Process {
            pid,
            pings,
            updates,
        })
    }

    /// Keeps the process's copy of the zone up to date, until the process exits or hangs.
    async fn send_updates(&mut self, pid: u32, mut stream: UnixStream) -> io::Result<Infallible> {
        let watchdog = Watchdog::new(vec![pid], DATA_PATH_LIMIT, &self.state_dir);
        let mut sent_zone = Arc::new(ClusterZone::default());
        let mut ending_predecessors = None;

        loop {
            let zone = self.zone.borrow_and_update().clone();
            let update = Update {
                zone: zone.as_ref().map(|zone| zone.delta_since(&sent_zone)),
                upstream: self
                    .upstream
                    .as_ref()
                    .map(|servers| servers.borrow().clone()),
            };
            let line = serde_json::to_string(&update)? + "\n";
            let exchange = async {
                stream.write_all(line.as_bytes()).await?;
                stream.read_u8().await
            };
            watchdog.wait(exchange).await?;

            // The process of the previous agent is needed until this process has a zone.
            if let Some(zone) = zone {
                sent_zone = zone;
                ending_predecessors.get_or_insert_with(|| {
                    AbortOnDropHandle::new(tokio::spawn(end_predecessors(self.cgroup.clone(), pid)))
                });
            }

            tokio::select! {
                Ok(()) = self.zone.changed() => {}
                () = tokio::time::sleep(PING_INTERVAL) => {}
            }
        }
    }

    /// Kills the DNS processes of this agent and of previous agents. Blocks.
    fn kill_all(&self) {
        let removed = CgroupManager::detect().and_then(|cgroups| cgroups.remove(&self.cgroup));
        if let Err(error) = removed {
            warn!(%error, "cannot end the DNS process");
        }
    }
}

/// Shows that the workers of the agent's runtime still run tasks.
async fn answer_pings(mut stream: UnixStream) -> io::Result<Infallible> {
    loop {
        let ping = stream.read_u8().await?;
        stream.write_u8(ping).await?;
    }
}

/// Ends all processes in the cgroup except `current`, because their zones are outdated.
async fn end_predecessors(cgroup: String, current: u32) {
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        match process_cgroup::members(&cgroup) {
            Ok(members) => {
                for pid in members.into_iter().filter(|pid| *pid != current) {
                    if let Err(error) = kill(Pid::from_raw(pid.cast_signed()), signal) {
                        debug!(%error, pid, "cannot end a DNS process; assuming it exited");
                    }
                }
            }
            Err(error) => warn!(%error, "cannot end the DNS process of the previous agent"),
        }
        tokio::time::sleep(EXIT_TIMEOUT).await;
    }
}

fn into_async(stream: net::UnixStream) -> io::Result<UnixStream> {
    stream.set_nonblocking(true)?;
    UnixStream::from_std(stream)
}
