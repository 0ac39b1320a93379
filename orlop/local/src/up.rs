//! `orlop up`: runs a local cluster on this host until Ctrl-C.

mod control_plane;
mod load_balancer;
mod nodes;
mod pool_routes;
mod servers;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, ValueEnum};
use client::core::reflector::CacheChange;
use client::{Client, InformerFactory, ListScope};
use futures::future::LocalBoxFuture;
use hostnet::Ipv4Net;
use hostnet::ruleset_monitor::RulesetMonitor;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Node;
use nodeagent_core::node_readiness::is_ready_since;
use pod_network::local_network::{self, LocalNetwork, LocalNetworkConfig};

use crate::stop_signals::StopSignals;
use crate::timeouts;
use agent_process::HostArgs;
use agent_process::doctor;
use config::cluster_network::ClusterNetwork;
use config::data_dir::{self, DataDir};
use config::lock_file;
use control_plane::LocalControlPlane;
use nodes::AgentSupervisor;
use server_process::control_plane_args::ControlPlaneArgs;
use server_process::server_config::ServerConfig;
use servers::ServerSupervisor;

/// Time to wait for processes of a killed `orlop up` to exit. Longer than their own stop timeout.
const LEFTOVER_EXIT_TIMEOUT: Duration = Duration::from_secs(30);
/// How often the host's rules for the nodes are checked. Most changes are reported earlier, but not
/// changes in `ip_tables`.
const RULES_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum time between two checks.
const RULES_CHECK_DELAY: Duration = Duration::from_millis(500);
/// Time to wait for all nodes to become Ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Time after which the user learns how to kill containers that have not stopped yet.
const STOP_HINT_DELAY: Duration = Duration::from_secs(2);

/// Arguments of `orlop up`.
#[derive(Args, Clone, Debug)]
pub struct UpArgs {
    /// Number of nodes
    #[arg(long, default_value_t = 1)]
    pub nodes: usize,
    /// Number of control plane servers (1 to 7). With more than one, each runs as a separate process
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=7))]
    pub servers: u8,
    /// Data directory. Starting again with the same directory resumes the cluster. Default: /var/lib/orlop, or
    /// ~/.local/state/orlop for simulated nodes without root
    #[arg(long, value_name = "DIR", env = data_dir::DATA_DIR_VARIABLE)]
    pub data_dir: Option<PathBuf>,
    /// API server port
    #[arg(long, default_value_t = 6443)]
    pub port: u16,
    /// Container runtime: embedded (real containers) or hollow (simulated containers for scale tests, like kubemark)
    #[arg(long, value_enum, hide_possible_values = true, default_value_t = RuntimeKind::Embedded)]
    pub runtime: RuntimeKind,
    /// Flags for the nodes' agents.
    #[command(flatten)]
    pub host: HostArgs,
    /// Flags of the control plane.
    #[command(flatten)]
    pub plane: ControlPlaneArgs,
}

/// Container runtime of the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum RuntimeKind {
    /// Run real containers.
    Embedded,
    /// Simulate containers, for scale tests.
    Hollow,
}

/// Running cluster in this process and its child processes.
pub struct LocalCluster {
    /// Layout of the data directory.
    pub(crate) layout: DataDir,
    /// Lock of the data directory.
    _lock: File,
    plane: LocalControlPlane,
    /// Supervisor of the nodes' agents.
    pub(crate) nodes: AgentSupervisor,
    /// Network of the nodes. Hollow nodes have none.
    pub(crate) local_network: Option<LocalNetwork>,
    started: Instant,
}

// === impl UpArgs ===

impl UpArgs {
    /// Returns whether the cluster has containers or network namespaces.
    pub fn needs_root(&self) -> bool {
        self.runtime == RuntimeKind::Embedded || self.servers > 1
    }

    /// Returns the data directory. Only root can write to the usual one, so other users have one of their own
    /// (<https://specifications.freedesktop.org/basedir-spec/latest/>).
    fn data_dir(&self) -> PathBuf {
        let configured = std::env::var_os("XDG_STATE_HOME")
            .map(PathBuf::from)
            .filter(|path| path.is_absolute());
        let state_home = configured.or_else(|| Some(std::env::home_dir()?.join(".local/state")));
        match (&self.data_dir, state_home) {
            (Some(dir), _) => dir.clone(),
            (None, Some(home)) if !nix::unistd::geteuid().is_root() => home.join("orlop"),
            (None, _) => data_dir::DATA_DIR.into(),
        }
    }
}

/// Runs `orlop up`.
pub fn run(arguments: UpArgs) -> LocalBoxFuture<'static, Result<()>> {
    Box::pin(run_cluster(arguments))
}

async fn run_cluster(arguments: UpArgs) -> Result<()> {
    let mut signals = StopSignals::new()?;
    let cluster = LocalCluster::start(&arguments).await?;

    let ready = async {
        match cluster.wait_until_ready().await {
            Ok(line) => {
                println!("{line}");
                eprintln!("then open its web page with: orlop ui");
            }
            Err(error) => eprintln!("error: {error:#}"),
        }
        if crate::sudo::was_used() {
            eprintln!(
                "only root can read the kubeconfig; to use the cluster as your user, run:\n  \
                 sudo install -o \"$(id -u)\" -m 600 {} ~/orlop.kubeconfig\n  export KUBECONFIG=~/orlop.kubeconfig",
                cluster.layout.kubeconfig().display()
            );
        }
        std::future::pending::<()>().await;
    };

    let mut failed = false;
    tokio::select! {
        () = signals.recv() => {}
        () = ready => {}
        () = reconcile_host_rules(cluster.local_network.as_ref(), arguments.port) => {}
        () = cluster.plane.failed() => failed = true,
    }

    stop(cluster, &mut signals).await?;
    ensure!(
        !failed,
        "a control plane component exited unexpectedly; see the log"
    );
    Ok(())
}

/// Stops the cluster. A second signal kills the containers that have not stopped yet.
async fn stop(cluster: LocalCluster, signals: &mut StopSignals) -> Result<()> {
    // Fails if the terminal was closed.
    let print = |message: &str| drop(writeln!(std::io::stderr(), "{message}"));
    print("stopping");

    let kill = cluster.nodes.kill_token();
    let stopped = cluster.stop();
    let hint = tokio::time::sleep(STOP_HINT_DELAY);
    tokio::pin!(stopped, hint);

    loop {
        tokio::select! {
            result = &mut stopped => return result,
            () = signals.recv() => kill.cancel(),
            () = &mut hint, if !hint.is_elapsed() => {
                print("waiting for containers to stop; press Ctrl-C again to kill them");
            }
        }
    }
}

impl LocalCluster {
    /// Checks the host, then starts control plane and nodes. Cleans up if something fails.
    pub async fn start(arguments: &UpArgs) -> Result<LocalCluster> {
        let started = Instant::now();
        let names: Vec<String> = (1..=arguments.nodes)
            .map(|number| format!("node-{number}"))
            .collect();
        let servers: Vec<String> = match arguments.servers {
            1 => Vec::new(),
            several => (1..=several)
                .map(|number| format!("server-{number}"))
                .collect(),
        };
        let embedded = arguments.runtime == RuntimeKind::Embedded;

        // Check the host and the data directory before anything is created.
        let data_dir = arguments.data_dir();
        if arguments.needs_root() {
            doctor::first_problem(&data_dir)?;
        }
        check_port(arguments.port)?;
        let layout = DataDir::prepare(&data_dir)?;
        let Some(lock) = lock_file::take(&layout.lock())? else {
            bail!(
                "another cluster is running in {}; stop it first, or choose another directory with --data-dir",
                layout.root().display()
            );
        };
        if layout.restore_marker().exists() && !layout.server().exists() {
            bail!(
                "the restore into {} was interrupted; run `orlop backup restore` again",
                layout.root().display()
            );
        }

        // Separate servers and nodes with containers each need a network namespace.
        let restored = ServerConfig::read(&layout)?.and_then(|file| file.networks.restored);
        let networks = ClusterNetwork {
            restored,
            ..ClusterNetwork::for_nodes(names.len())
        };
        check_server_count(&layout, servers.len())?;
        let mut members = servers.clone();
        if embedded {
            members.extend(names.iter().cloned());
        }
        let local_network = if members.is_empty() {
            None
        } else {
            Some(create_network(&layout, &members, &networks, arguments.port).await?)
        };

        let running = start_components(
            arguments,
            &layout,
            &networks,
            local_network.as_ref(),
            servers.len(),
            names,
        )
        .await;
        if let (Err(_), Some(local_network)) = (&running, &local_network) {
            delete_network(local_network).await;
        }
        let (plane, nodes) = running?;
        Ok(LocalCluster {
            layout,
            _lock: lock,
            plane,
            nodes,
            local_network,
            started,
        })
    }

    /// Waits until all nodes are Ready. Returns a message for the user.
    pub async fn wait_until_ready(&self) -> Result<String> {
        let count = self.nodes.names().len();
        // In a resumed cluster, the stored status of nodes can still be Ready: only heartbeats since the start count.
        let since = Timestamp::now()
            - self
                .started
                .elapsed()
                .try_into()
                .unwrap_or(SignedDuration::ZERO);
        let since = since.as_second();

        let informers = InformerFactory::new(self.administrator()?);
        let nodes = informers.get::<Node>(ListScope::all());
        let mut changes = nodes.subscribe();

        let all = async {
            let mut ready = BTreeSet::new();
            while ready.len() < count {
                match changes.next().await {
                    Some(CacheChange::Applied { new, .. }) if is_ready_since(&new, since) => {
                        ready.insert(new.metadata.name.clone());
                    }
                    Some(
                        CacheChange::Applied { new: node, .. }
                        | CacheChange::Deleted { last: node },
                    ) => {
                        ready.remove(&node.metadata.name);
                    }
                    Some(CacheChange::Synced | CacheChange::Relisted { .. }) => {}
                    None => break,
                }
            }
        };

        if tokio::time::timeout(timeouts::scaled(READY_TIMEOUT), all)
            .await
            .is_err()
        {
            let ready = nodes
                .store()
                .iter()
                .filter(|node| is_ready_since(node, since))
                .count();
            bail!(
                "only {ready} of {count} nodes are Ready after {} s; on a slow host, set {}=10",
                timeouts::scaled(READY_TIMEOUT).as_secs(),
                timeouts::VARIABLE
            );
        }

        let nodes = if count == 1 {
            "1 node is".to_owned()
        } else {
            format!("{count} nodes are")
        };
        Ok(format!(
            "{nodes} ready after {:.1} s; use it with: export KUBECONFIG={}",
            self.started.elapsed().as_secs_f64(),
            self.layout.kubeconfig().display()
        ))
    }

    /// Returns a client with administrator rights.
    ///
    /// # Errors
    /// When its certificate cannot be issued.
    pub fn administrator(&self) -> Result<Client> {
        self.plane.administrator()
    }

    /// Stops and removes everything except the data directory.
    pub async fn stop(self) -> Result<()> {
        self.nodes.stop().await;
        self.plane.stop().await;
        if let Some(local_network) = &self.local_network {
            delete_network(local_network).await;
        }
        Ok(())
    }
}

/// Starts the control plane, with this number of separate server processes, and then the nodes `names`.
async fn start_components(
    arguments: &UpArgs,
    layout: &DataDir,
    networks: &ClusterNetwork,
    local_network: Option<&LocalNetwork>,
    subprocesses: usize,
    names: Vec<String>,
) -> Result<(LocalControlPlane, AgentSupervisor)> {
    let namespaces = local_network.map_or(&[][..], |local_network| &local_network.nodes);
    let (server_namespaces, node_namespaces) = namespaces.split_at(subprocesses);
    // Separate servers would only log an invalid policy, and be restarted.
    arguments.plane.audit.options()?;
    if let Some(local_network) = local_network {
        pool_routes::add(local_network, &arguments.plane.services.load_balancer).await?;
    }

    let plane = if subprocesses == 0 {
        LocalControlPlane::in_process(layout, local_network, arguments, networks).await?
    } else {
        anyhow::ensure!(
            !arguments.plane.audit.uses_stdout(),
            "with --servers, --audit-log-path must be a file"
        );
        LocalControlPlane::Subprocesses(
            ServerSupervisor::start(layout, server_namespaces, arguments).await?,
        )
    };

    let nodes = match arguments.runtime {
        RuntimeKind::Embedded => {
            AgentSupervisor::embedded(layout, &plane, node_namespaces, networks, &arguments.host)
        }
        RuntimeKind::Hollow => {
            AgentSupervisor::hollow(layout, &plane, names, networks, &arguments.host)
        }
    };
    match nodes {
        Ok(nodes) => Ok((plane, nodes)),
        Err(error) => {
            plane.stop().await;
            Err(error)
        }
    }
}

/// Fails if the cluster in the data directory was created with more servers, or with one in-process server instead of
/// separate ones. `subprocesses` is the number of separate server processes.
fn check_server_count(layout: &DataDir, subprocesses: usize) -> Result<()> {
    let existing =
        std::fs::read_dir(layout.servers()).map_or(0, |servers| servers.flatten().count());
    let root = layout.root().display();

    if subprocesses > 0 && layout.store().exists() {
        bail!(
            "the cluster in {root} has one server; start it without --servers, or choose another directory with --data-dir"
        );
    }
    ensure!(
        existing <= subprocesses,
        "the cluster in {root} has {existing} servers; start it with --servers {existing}, or choose another directory with --data-dir"
    );

    Ok(())
}

fn check_port(port: u16) -> Result<()> {
    match TcpListener::bind((Ipv4Addr::LOCALHOST, port)) {
        Ok(_) => Ok(()),
        Err(error) => {
            bail!("cannot listen on 127.0.0.1:{port}: {error}; choose another port with --port")
        }
    }
}

/// Creates the bridge, the network namespaces and the host's rules for them.
async fn create_network(
    layout: &DataDir,
    names: &[String],
    networks: &ClusterNetwork,
    port: u16,
) -> Result<LocalNetwork> {
    let root = layout.clone();
    tokio::task::spawn_blocking(move || clear_leftovers(&root)).await??;

    let config = LocalNetworkConfig {
        cluster: layout.cluster(),
        nodes: names.to_vec(),
        service_cidr: *networks
            .service_cidrs()?
            .first()
            .context("the cluster has no service CIDR")?,
        state_dir: layout.root().to_owned(),
    };

    let local_network = local_network::up(&config).await?;
    if let Err(error) = install_masquerade(&local_network) {
        delete_network(&local_network).await;
        return Err(error).context("installing the masquerade rules");
    }
    local_network::firewall_exceptions(&local_network, port)
        .restore()
        .await;
    Ok(local_network)
}

fn install_masquerade(local_network: &LocalNetwork) -> Result<()> {
    let cidr = Ipv4Net::new(local_network.bridge_ip, local_network.prefix)?;
    Ok(proxy::masquerade::install(&local_network.bridge, cidr)?)
}

/// Restores the masquerade rules and the exceptions in other firewalls when another program removes them, for example
/// with `nft flush ruleset`.
async fn reconcile_host_rules(local_network: Option<&LocalNetwork>, port: u16) {
    let Some(local_network) = local_network else {
        return std::future::pending().await;
    };
    let exceptions = local_network::firewall_exceptions(local_network, port);
    let mut monitor = RulesetMonitor::open(None).ok();

    loop {
        let changed = async { Some(monitor.as_mut()?.changed().await) };
        tokio::select! {
            () = tokio::time::sleep(RULES_CHECK_INTERVAL) => {}
            Some(Ok(())) = changed => {}
        }

        exceptions.restore().await;
        let result = match proxy::masquerade::is_installed(&local_network.bridge) {
            Ok(false) => install_masquerade(local_network),
            other => other.map(drop).map_err(Into::into),
        };
        if let Err(error) = result {
            tracing::warn!("nodes may have no access to external networks: {error:#}");
        }
        tokio::time::sleep(RULES_CHECK_DELAY).await;
    }
}

/// Waits until the processes of a killed `orlop up` have exited, and removes what its agents left on this host. Safe
/// because this process holds the lock of the data directory.
fn clear_leftovers(layout: &DataDir) -> Result<()> {
    for server in dir_entries(&layout.servers())? {
        lock_file::wait(&DataDir::new(server).lock(), LEFTOVER_EXIT_TIMEOUT)?;
    }
    for node in dir_entries(&layout.nodes())? {
        lock_file::wait(&node.join(data_dir::AGENT_LOCK), LEFTOVER_EXIT_TIMEOUT)?;
        runtime::purge(&node)?;
    }
    Ok(())
}

/// Returns the entries of a directory; none if it does not exist.
fn dir_entries(path: &Path) -> Result<Vec<PathBuf>> {
    let entries =
        atomic_file::entries(path).with_context(|| format!("reading {}", path.display()))?;
    Ok(entries.iter().map(std::fs::DirEntry::path).collect())
}

async fn delete_network(local_network: &LocalNetwork) {
    if let Err(error) = proxy::masquerade::remove(&local_network.bridge) {
        eprintln!("warning: cannot remove the masquerade rules: {error}");
    }
    if let Err(error) = local_network::down(local_network).await {
        eprintln!("warning: cannot remove the network of the nodes: {error}");
    }
}
