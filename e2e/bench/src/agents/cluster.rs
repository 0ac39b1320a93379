//! A server without a node, and agents that join it. Each has a host of its own, and all share one executable.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::cluster::Orlop;
use crate::lab::{Host, Lab};
use crate::objects::NODES;
use crate::retry;
use crate::server::START_TIMEOUT;
use crate::target::Target;
use crate::tracker::{self, Tracker};

/// Label of the nodes that run pods, with an empty value.
pub const WORKER_LABEL: &str = "bench.orlop.dev/worker";
/// Maximum number of nodes that run pods. Each has its own copy of the image.
const MAX_WORKERS: usize = 4;
/// Maximum number of agents that are measured.
const MAX_OBSERVED: usize = 20;
/// File on each host with the output of Orlop.
const LOG: &str = "/var/log/orlop.log";

/// Running cluster. It ends with its lab.
pub struct Cluster {
    /// Host of the server.
    pub server: Host,
    /// API server, through the loopback device of its host.
    pub target: Target,
    /// Hosts for agents: first the workers, then the observed ones, then the others.
    hosts: Vec<Host>,
    size: usize,
    workers: usize,
    observed: usize,
    binary: PathBuf,
    join_command: String,
    no_probes: bool,
    ready: Tracker,
}

/// Returns whether a process is WireGuard's, or its helper.
pub fn is_wireguard(pid: u32) -> bool {
    // A process can exit at any time.
    let command = std::fs::read_to_string(format!("/proc/{pid}/cmdline"));
    command.is_ok_and(|command| command.split('\0').any(|word| word == "wireguard"))
}

/// Starts `command` on a host in the background. `lab start` would take longer than the join of an agent.
async fn start(host: &Host, binary: &Path, command: &str) -> Result<()> {
    let install = format!("ln -s '{}' /usr/local/bin/orlop", binary.display());
    host.run(&format!("{install}; setsid --fork {command} >{LOG} 2>&1"))
        .await
        .map(drop)
}

// === impl Cluster ===

impl Cluster {
    /// Starts the server on the first host of `lab`. The workers and the observed agents are among the first
    /// `first_size` agents.
    pub async fn start(
        orlop: &Orlop,
        lab: &Lab,
        first_size: usize,
        no_probes: bool,
    ) -> Result<Cluster> {
        orlop.command()?;
        let mut hosts = lab.hosts().await?;
        let server = hosts.remove(0);
        start(&server, &orlop.binary, "orlop server --disable-agent").await?;
        let join_command = retry::within(START_TIMEOUT, async || {
            server.run("orlop token create").await
        });
        let join_command = join_command.await?.trim().to_owned();

        let pid = *server.daemons()?.first().context("the server has exited")?;
        let mut target =
            Target::from_kubeconfig(&lab.directory().join("server/data/orlop/kubeconfig"), pid)?;
        target.address = "127.0.0.1:6443".to_owned();
        target.netns = Some(server.netns());
        let ready = Tracker::start(&target, NODES, "", tracker::is_ready).await?;

        let workers = MAX_WORKERS.min(first_size - 1);
        let observed = MAX_OBSERVED.min(first_size - workers);
        let binary = orlop.binary.clone();
        let cluster = Cluster {
            server,
            target,
            hosts,
            size: 0,
            workers,
            observed,
            binary,
            join_command,
            no_probes,
            ready,
        };
        cluster.add_counter().await?;
        Ok(cluster)
    }

    /// Starts to count what the server sends to the observed agents. Their own counters include the other nodes.
    async fn add_counter(&self) -> Result<()> {
        let addresses: Vec<&str> = self
            .observed()
            .iter()
            .map(|host| host.address.as_str())
            .collect();
        let rule = format!("ip daddr {{ {} }} counter name sent", addresses.join(", "));
        let chain = format!("chain output {{ type filter hook output priority 0; {rule}; }}");
        self.server
            .run(&format!(
                "nft 'table ip bench {{ counter sent {{}}; {chain}; }}'"
            ))
            .await
            .map(drop)
    }

    /// Returns the bytes that the server has sent to all observed agents so far, including the headers of IP and TCP.
    pub async fn sent_to_observed(&self) -> Result<f64> {
        let counter = self.server.run("nft list counter ip bench sent").await?;
        let bytes = counter
            .split_whitespace()
            .skip_while(|word| *word != "bytes")
            .nth(1);
        Ok(bytes
            .with_context(|| format!("unexpected output of nft: {counter}"))?
            .parse()?)
    }

    /// Returns the number of agents.
    pub fn size(&self) -> usize {
        self.size
    }

    /// Returns the hosts of all agents.
    pub fn agents(&self) -> &[Host] {
        &self.hosts[..self.size]
    }

    /// Returns the hosts of the agents that are measured. They are the same at each size, and have no pods.
    pub fn observed(&self) -> &[Host] {
        &self.hosts[self.workers..][..self.observed]
    }

    /// Starts `count` further agents, and waits until they are Ready.
    pub async fn join(&mut self, count: usize) -> Result<()> {
        let join = async |index: usize| {
            let host = &self.hosts[index];
            if self.no_probes {
                host.run("echo 1 >/proc/sys/net/ipv4/icmp_echo_ignore_all")
                    .await?;
            }
            let label = if index < self.workers {
                format!("--node-label {WORKER_LABEL}=")
            } else {
                String::new()
            };
            start(
                host,
                &self.binary,
                &format!("{} {label}", self.join_command),
            )
            .await
        };
        try_join_all((self.size..self.size + count).map(join)).await?;

        self.size += count;
        self.ready.wait_for(self.size).await?;
        eprintln!("{} agents are Ready", self.size);
        Ok(())
    }

    /// Kills all WireGuard processes at once. The agents start new ones, which have no sessions.
    pub fn restart_wireguard(&self) -> Result<()> {
        let daemons: Vec<Vec<u32>> = self
            .agents()
            .iter()
            .map(Host::daemons)
            .collect::<Result<_>>()?;
        for daemons in daemons {
            // The process and its helper end together.
            let pid = daemons
                .into_iter()
                .find(|pid| is_wireguard(*pid))
                .context("WireGuard does not run")?;
            kill(Pid::from_raw(pid.try_into()?), Signal::SIGKILL)?;
        }
        Ok(())
    }

    /// Fails if a node has ever become NotReady, or reports that its probes have no answer.
    pub async fn check_nodes(&self) -> Result<()> {
        let not_ready = self.ready.state().left.clone();
        ensure!(
            not_ready.is_empty(),
            "these nodes have become NotReady: {not_ready:?}"
        );

        let expected = if self.no_probes {
            "ProbesBlocked"
        } else {
            "PeersReachable"
        };
        let is_expected =
            |it: &Value| it["type"] == "PodNetworkUnreachable" && it["reason"] == expected;
        let mut connection = self.target.connect().await?;
        for host in self.agents() {
            let node = connection.get(&format!("{NODES}/{}", host.name)).await?;
            let conditions = &node["status"]["conditions"];
            let has_expected = conditions
                .as_array()
                .is_some_and(|all| all.iter().any(is_expected));
            ensure!(
                has_expected,
                "node {} does not report {expected}: {conditions}",
                host.name
            );
        }
        Ok(())
    }

    /// Prints the end of the logs of the server and of the first and last agent.
    pub async fn print_logs(&self) {
        let agents = self.agents();
        for host in [Some(&self.server), agents.first(), agents.last()]
            .into_iter()
            .flatten()
        {
            match host.run(&format!("tail -n 15 {LOG}")).await {
                Ok(log) => eprint!("log of {}:\n{log}", host.name),
                Err(error) => eprintln!("cannot read the log of {}: {error:#}", host.name),
            }
        }
    }
}
