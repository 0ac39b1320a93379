//! `orlop agent`: node agent with container runtime, service proxy and cluster DNS in one process.
//!
//! `orlop up` starts agents with a configuration file and holds their stdin, to stop them (`stop`). On any other host the
//! agent writes the file itself when it joins a cluster (`join`).

mod agent_config;
mod cert_reload;
mod cert_renewal;
mod cluster_images;
mod disk_cache;
pub mod dns_process;
pub mod doctor;
mod external_kubelet;
mod forced_restart;
mod gateway_args;
mod gateway_config;
mod host_args;
mod host_dns;
mod host_lock;
pub mod host_networks;
mod idle_reports;
pub mod image;
mod image_services;
mod join;
pub mod kube_proxy;
mod network_observer;
mod network_policy;
mod node_address;
mod node_args;
mod node_machine;
mod pod_probes;
mod pod_routes;
mod process_cgroup;
mod reboot;
pub mod reset;
pub mod server_agent;
mod server_list;
pub mod stop;
mod stop_timeout;
mod upgrades;
pub mod wireguard_process;

use std::collections::BTreeSet;
use std::fs::File;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use api_typed::heartbeat::GatewayProgress;
use clap::Args;
use client::disk_cache::DiskCache;
use client::{Client, InformerFactory};
use futures::future::LocalBoxFuture;
use hostfs::blocking::may_block;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use nodeagent_core::lifecycle::NodeStopReason;
use runtime::{EmbeddedRuntime, EmbeddedRuntimeConfig};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{debug, error, warn};

pub use agent_config::{AgentConfig, HostAddresses, NodeKind, OwnServer};
use config::{data_dir, lock_file};
use gateway_config::{NodeGateway, Surroundings};
pub use host_args::HostArgs;
use image_services::{NodeImageServices, open_images};
use network_observer::NodeObserver;
pub use node_args::NodeArgs;
pub use nodeagent::run_cni_plugin;
use server_agent::ServerAgent;
use stop::{StopMode, StopRequests};
pub use watchdog::DISABLE_FILE as NO_WATCHDOG_FILE;
use wireguard_process::{Supervisor, WireGuard};

/// Time that the node agent has to exit while its pods continue to run. It updates the replicas of their volumes first.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Arguments of `orlop agent`.
#[derive(Args, Clone, Debug)]
pub struct AgentArgs {
    #[command(flatten)]
    join: join::JoinArgs,
    #[command(flatten)]
    node: NodeArgs,
}

impl AgentArgs {
    /// Returns the data directory.
    pub fn data_dir(&self) -> &Path {
        &self.join.data_dir
    }
}

/// Runs `orlop agent` until it gets a signal.
pub fn run(arguments: AgentArgs) -> LocalBoxFuture<'static, Result<()>> {
    Box::pin(async move {
        let AgentArgs { join, node: flags } = &arguments;
        flags.validate()?;
        forced_restart::enable()?;
        doctor::first_problem(&join.data_dir)?;
        let _lock = host_lock::take().await?;
        let path = join::prepare(join, flags).await?;
        let (file, address_changed) =
            node_address::update(&path, flags, join.join.as_deref(), None).await?;
        serve(
            path,
            file,
            flags,
            StopRequests::from_signals(Box::pin(address_changed))?,
        )
        .await
    })
}

/// Runs the agent of `orlop server`, until it gets a signal or the server has exited.
pub fn run_for_server() -> LocalBoxFuture<'static, Result<()>> {
    Box::pin(follow_server())
}

async fn follow_server() -> Result<()> {
    let agent = ServerAgent::from_environment()?;
    forced_restart::enable()?;
    let mut server_exit = Box::pin(server_agent::parent_exit());
    let preparing = async {
        doctor::first_problem(&agent.data_dir)?;
        let lock = host_lock::take().await?;
        let node =
            join::existing_node(&agent.layout())?.context("this server has no node; restart it")?;
        cert_renewal::finish_interrupted(&node.file)?;
        let path = node.path;
        let updated = node_address::update(
            &path,
            &agent.flags,
            agent.join.as_deref(),
            Some(agent.server),
        )
        .await?;
        anyhow::Ok((lock, path, updated))
    };
    let (_lock, path, (file, address_changed)) = tokio::select! {
        prepared = preparing => prepared?,
        () = &mut server_exit => return Ok(()),
    };
    let role = file.role.clone();
    let server_exit = async move {
        server_exit.await;
        server_agent::outlast_disk_failure(&role).await;
    };
    let other = Box::pin(async move {
        tokio::select! {
            mode = address_changed => mode,
            () = server_exit => StopMode::KeepContainers,
        }
    });
    serve(path, file, &agent.flags, StopRequests::from_signals(other)?).await
}

/// Runs an agent of `orlop up`, with the configuration at `path`, until that process stops it.
pub fn run_as_child(path: PathBuf) -> LocalBoxFuture<'static, Result<()>> {
    Box::pin(async move {
        let file = AgentConfig::read(&path)?;
        forced_restart::enable()?;
        let requests = StopRequests::from_parent()?;
        let flags = NodeArgs {
            host: file.host.clone().unwrap_or_default(),
            ..NodeArgs::default()
        };
        serve(path, file, &flags, requests).await
    })
}

async fn serve(
    path: PathBuf,
    file: AgentConfig,
    flags: &NodeArgs,
    mut requests: StopRequests,
) -> Result<()> {
    let client = file.connect()?;
    let shutdown = CancellationToken::new();
    tokio::spawn(client.clone().monitor_servers());
    let informers =
        InformerFactory::new(client.clone()).with_disk_cache(disk_cache::start(&file.role));

    // A duplicate must neither renew the node's certificate nor use its WireGuard key.
    let found_duplicate = tokio::select! {
        claimed = node_machine::claim(&file, &informers) => claimed?,
        mode = requests.stop() => return exit_with(Some(mode)),
    };
    let requests = requests.or_restart(found_duplicate);
    tokio::spawn(reboot::follow(file.role.clone(), informers.clone()));

    tokio::spawn(may_block(cert_reload::follow(
        file.clone(),
        client.clone(),
        shutdown.clone(),
    )));
    let renews = matches!(requests, StopRequests::Signals { .. });
    let (stepped, clock_steps) = watch::channel(());
    let renewal = cert_renewal::CertRenewal::new(file.clone(), client.clone(), renews, stepped);
    // The restart closes all connections to the former cluster.
    let mut requests = requests.or_restart(Box::pin(renewal.taken_over.clone().cancelled_owned()));
    tokio::spawn(
        shutdown
            .clone()
            .run_until_cancelled_owned(may_block(renewal.run())),
    );
    match &file.role {
        NodeKind::Hollow { names } => run_hollow(names, client, shutdown, requests).await,
        NodeKind::Embedded {
            netns, state_dir, ..
        } => {
            if netns.is_none() {
                let is_new = !runtime::has_state(state_dir);
                external_kubelet::check_unchanged(state_dir, is_new, flags.external_kubelet)?;
                if is_new {
                    host_networks::check_for_new_node(&file.networks).await?;
                }
                config::oom_score::lower_or_warn();
                let grace_period = flags.host.shutdown_grace_periods().total;
                tokio::spawn(stop_timeout::extend(grace_period));
            }
            let mut node =
                NodeProcess::open(&file, informers.disk_cache().cloned(), shutdown).await?;
            tokio::select! {
                started = node.start_wireguard(&file, flags) => started?,
                mode = requests.stop() => return exit_with(Some(mode)),
            }
            node.start(&path, &file, informers, flags, clock_steps)
                .await?;
            node.run(upgrades::follow(requests, &path, &file, client))
                .await
        }
    }
}

/// Runs simulated nodes until the process is told to stop.
async fn run_hollow(
    names: &[String],
    client: Client,
    shutdown: CancellationToken,
    mut requests: StopRequests,
) -> Result<()> {
    let hollow = nodeagent::hollow::run(names.to_vec(), client, shutdown.clone());
    tokio::select! {
        () = hollow => Ok(()),
        _ = requests.stop() => {
            shutdown.cancel();
            Ok(())
        }
    }
}

/// Running agent of a node with containers.
struct NodeProcess {
    runtime: Arc<EmbeddedRuntime>,
    netns: Option<PathBuf>,
    /// WireGuard process, and the overlay addresses. `None` in a local cluster.
    wireguard: Option<(WireGuard, Vec<IpAddr>)>,
    disk_cache: Option<DiskCache>,
    tasks: tokio::task::JoinSet<()>,
    /// Tells the node agent to stop all pods.
    stop_pods: watch::Sender<Option<NodeStopReason>>,
    /// Cancelled when the node agent has exited: then all pods have stopped.
    pods_stopped: CancellationToken,
    shutdown: CancellationToken,
    _lock: File,
}

impl NodeProcess {
    /// Locks the node's directory, and opens its container runtime.
    async fn open(
        file: &AgentConfig,
        disk_cache: Option<DiskCache>,
        shutdown: CancellationToken,
    ) -> Result<NodeProcess> {
        let NodeKind::Embedded {
            name,
            address,
            netns,
            cgroup_root,
            state_dir,
            images,
        } = &file.role
        else {
            bail!("not a node with containers");
        };
        let Some(lock) = lock_file::take(&state_dir.join(data_dir::AGENT_LOCK))? else {
            bail!(
                "{} is locked by another process; stop it first",
                state_dir.display()
            )
        };
        let runtime = EmbeddedRuntime::open(EmbeddedRuntimeConfig {
            state_dir: state_dir.clone(),
            images: open_images(
                images.clone(),
                name.clone(),
                netns.is_some().then_some(*address),
            )
            .await?,
            netns: netns.clone(),
            cgroup_root: cgroup_root.clone(),
        });
        Ok(NodeProcess {
            runtime: runtime.await?,
            netns: netns.clone(),
            wireguard: None,
            disk_cache,
            tasks: tokio::task::JoinSet::new(),
            stop_pods: watch::Sender::default(),
            pods_stopped: CancellationToken::new(),
            shutdown,
            _lock: lock,
        })
    }

    /// Starts the WireGuard process if the node has one, and waits for the overlay address.
    async fn start_wireguard(&mut self, file: &AgentConfig, flags: &NodeArgs) -> Result<()> {
        let Some((supervisor, mut wireguard)) = Supervisor::new(file, flags)? else {
            return Ok(());
        };
        self.spawn("WireGuard", supervisor.run());
        let addresses = wireguard.addresses().await?;
        self.wireguard = Some((wireguard, addresses));
        Ok(())
    }

    /// Starts all other components.
    async fn start(
        &mut self,
        path: &Path,
        file: &AgentConfig,
        informers: InformerFactory,
        flags: &NodeArgs,
        clock_steps: watch::Receiver<()>,
    ) -> Result<()> {
        let NodeKind::Embedded {
            name,
            address,
            netns,
            cgroup_root,
            state_dir,
            ..
        } = &file.role
        else {
            bail!("not a node with containers");
        };

        let host = &flags.host;
        let overlay_addresses = self
            .wireguard
            .as_ref()
            .map(|(_, addresses)| addresses.clone());
        let client = informers.client().clone();
        let network =
            pod_routes::NodeNetwork::new(file, overlay_addresses.clone(), &flags.trusted_network)?;
        let network = network.record_forwarding(state_dir).await?;
        let events = client::event_recorder::EventRecorder::new(&client, "kubelet", Some(name));
        let overlaps =
            host_networks::report(file.networks.clone(), netns.clone(), name.clone(), events);
        self.spawn("host networks", overlaps);
        let unreachable_nodes = self.spawn_pod_network(name, network, &informers);

        let settings = host.gateway.settings(state_dir, netns.clone(), cgroup_root);
        let surroundings = Surroundings {
            host_addresses: hostnet::links::watch_addresses(netns.as_deref()).await?,
            unreachable_nodes: unreachable_nodes.clone(),
            has_proxy: !flags.disable_proxy,
        };
        let gateway = NodeGateway::new(name, *address, settings, surroundings);

        let networks = &file.networks;
        let runtime = &self.runtime;
        let endpoints = gateway.endpoints();
        let lookups = Arc::<proxy::dns::LookupLog>::default();
        let policies = network_policy::enforce(
            name,
            netns.clone(),
            networks,
            &informers,
            runtime,
            endpoints,
            &lookups,
        );
        let policies = policies.await?;
        self.spawn("network policies", policies);

        let dns = host_dns::follow(host.resolv_conf.clone(), file.networks.dns_ips());
        let sources = overlay_addresses
            .iter()
            .flatten()
            .chain([address])
            .copied()
            .collect();
        let config = kube_proxy::config(
            name.clone(),
            &file.networks,
            sources,
            netns.clone(),
            dns.upstream,
        )?;
        let config = proxy::ProxyConfig {
            unreachable_nodes: unreachable_nodes.clone(),
            lookups,
            ..config
        };
        let (config, gateway_progress) = self.spawn_gateway(gateway, informers.clone(), config);
        let proxy_revision = (!flags.disable_proxy).then(|| config.synced_revision.subscribe());
        let observer = NodeObserver::new(&config, !flags.disable_proxy, state_dir);
        if flags.disable_proxy {
            let dns_process = dns_process::Supervisor::open(state_dir, cgroup_root, None)?;
            self.tasks.spawn(dns_process.run());
        } else {
            self.spawn_proxy(config, state_dir, cgroup_root, &informers)?;
        }

        let thresholds = host.eviction().hard;
        let blobs = cluster_images::connect(self.runtime.images(), state_dir, client, thresholds)?;
        self.tasks.spawn(Arc::clone(&blobs).maintain());

        let tunnels = self.spawn_server_list(path, file, &informers);
        let mut config = kubelet_config(file, flags, overlay_addresses, tunnels)?;
        config.resolv_conf = dns.resolv_conf;
        config.unreachable_nodes = unreachable_nodes;
        config.gateway_progress = gateway_progress;
        config.proxy_revision = proxy_revision;
        config.server_clock_steps = clock_steps;
        config.network_observer = Some(Arc::new(observer));
        config.pod_fence = Some(self.runtime.network().fence());
        config.image_services = Some(Arc::new(
            NodeImageServices::open(&self.runtime, blobs, state_dir).await?,
        ));
        self.spawn_node_agent(config, host, informers);

        let version = env!("CARGO_PKG_VERSION");
        let servers = &file.servers;
        tracing::info!(target: "orlop::process", version, node = name, %address, ?servers, "agent started");
        Ok(())
    }

    /// Starts to follow the list of API servers. Returns the tunnels to them.
    fn spawn_server_list(
        &mut self,
        path: &Path,
        file: &AgentConfig,
        informers: &InformerFactory,
    ) -> watch::Receiver<Vec<nodeagent::TunnelConfig>> {
        let (tunnels, receiver) = watch::channel(server_list::tunnels(file));
        let client = informers.client().clone();
        let slices = informers.get::<EndpointSlice>(client::ListScope::all());
        let wireguard = self.wireguard.clone().map(|(wireguard, _)| wireguard);
        self.tasks.spawn(server_list::follow(
            path.to_owned(),
            file.clone(),
            client,
            slices,
            tunnels,
            wireguard,
        ));
        receiver
    }

    /// Starts the node agent, with the settings of the host.
    fn spawn_node_agent(
        &mut self,
        mut config: nodeagent::KubeletConfig,
        host: &HostArgs,
        informers: InformerFactory,
    ) {
        config.shutdown_grace_periods = host.shutdown_grace_periods();
        config.pod_pids_limit = host.pod_pids_limit(self.runtime.default_pids_limit());
        config.eviction = host.eviction();
        host.set_allocatable(&mut config);
        let (measured, usage) = watch::channel(None);
        self.tasks
            .spawn(nodeagent::measure_usage(self.runtime.clone(), measured));
        config.usage = usage;
        config.port = host.kubelet_port();
        config.stop = self.stop_pods.subscribe();
        let client = informers.client().clone();
        let agent = nodeagent::run(
            config,
            client,
            informers,
            self.runtime.clone(),
            self.shutdown.clone(),
        );
        let exited = self.pods_stopped.clone().drop_guard();
        self.spawn("node agent", async move {
            let _exited = exited;
            Ok(agent.await?)
        });
    }

    /// Starts the routes to other nodes, and the probes of them. Returns the nodes that have stopped answering.
    fn spawn_pod_network(
        &mut self,
        name: &str,
        network: pod_routes::NodeNetwork,
        informers: &InformerFactory,
    ) -> watch::Receiver<BTreeSet<String>> {
        let (applied, plan) = watch::channel(Default::default());
        let (unreachable, receiver) = watch::channel(BTreeSet::new());
        let runtime = self.runtime.clone();
        self.spawn(
            "pod network",
            pod_routes::follow(network, informers.clone(), runtime.clone(), applied),
        );
        let name = name.to_owned();
        let informers = informers.clone();
        let probes = pod_probes::PodProbes {
            name,
            informers,
            runtime,
            plan,
            unreachable,
        }
        .run();
        self.spawn("node probes", probes);
        receiver
    }

    /// Starts the service proxy and the cluster DNS, with the sockets of the previous agent.
    fn spawn_proxy(
        &mut self,
        mut config: proxy::ProxyConfig,
        state_dir: &Path,
        cgroup_root: &str,
        informers: &InformerFactory,
    ) -> Result<()> {
        let dns_process = dns_process::Supervisor::open(state_dir, cgroup_root, Some(&mut config))?;
        self.tasks.spawn(dns_process.run());

        let client = informers.client().with_user_agent("kube-proxy");
        let proxy = proxy::run(config, client, informers.clone(), self.shutdown.clone());
        self.spawn("service proxy", async move { Ok(proxy.await?) });
        Ok(())
    }

    /// Starts the gateway. Returns the configuration of the service proxy with the channels to it,
    /// and the progress of the gateway.
    fn spawn_gateway(
        &mut self,
        gateway: NodeGateway,
        informers: InformerFactory,
        config: proxy::ProxyConfig,
    ) -> (proxy::ProxyConfig, watch::Receiver<GatewayProgress>) {
        let (progress, current_progress) = watch::channel(GatewayProgress::default());
        let sockets = watch::Sender::new(None);
        let config = proxy::ProxyConfig {
            gateway_sockets: sockets.subscribe(),
            gateway_ports: gateway.ports.subscribe(),
            lost_gateway_ports: gateway.lost_ports.clone(),
            ..config
        };
        self.tasks
            .spawn(gateway.run(informers, progress, sockets, self.shutdown.clone()));
        (config, current_progress)
    }

    fn spawn(
        &mut self,
        component: &'static str,
        task: impl Future<Output = Result<()>> + Send + 'static,
    ) {
        let shutdown = self.shutdown.clone();
        self.tasks.spawn(async move {
            if let Err(error) = task.await {
                error!("{component} exited: {error:#}");
                // Exit, so that the whole process is restarted: a node needs all its components.
                shutdown.cancel();
            }
        });
    }

    async fn run(mut self, mut requests: StopRequests) -> Result<()> {
        let address_changed = self
            .wireguard
            .take()
            .map(|(wireguard, address)| wireguard.address_changed(address));
        let mode = tokio::select! {
            mode = requests.stop() => Some(mode),
            Some(()) = futures::future::OptionFuture::from(address_changed) => Some(StopMode::Restart),
            () = self.shutdown.cancelled() => None,
        };
        if let Some(StopMode::StopContainers(reason)) = mode {
            if reason == NodeStopReason::ClusterStop {
                self.runtime.kill_unresponsive_containers();
            }
            self.stop_pods.send_replace(Some(reason));
            self.pods_stopped.run_until_cancelled(requests.kill()).await;
        }
        if let Some(cache) = &self.disk_cache {
            disk_cache::flush(cache).await;
        }
        self.shutdown.cancel();
        if matches!(mode, Some(StopMode::KeepContainers | StopMode::Restart)) {
            // The node agent tells the servers that it restarts. Without that, its grace period is only shorter.
            if tokio::time::timeout(EXIT_TIMEOUT, self.pods_stopped.cancelled())
                .await
                .is_err()
            {
                debug!("the node agent did not stop in time; exiting anyway");
            }
        }
        self.tasks.shutdown().await;
        let removes_node = mode == Some(StopMode::StopContainers(NodeStopReason::ClusterStop));
        self.runtime.shutdown(!removes_node).await;
        if removes_node && let Err(error) = proxy::remove(self.netns.as_deref()).await {
            warn!(
                error = &error as &dyn std::error::Error,
                "cannot remove the service rules"
            );
        }
        exit_with(mode)
    }
}

/// Returns the outcome of an agent that was stopped in this way, or (`None`) has failed.
fn exit_with(mode: Option<StopMode>) -> Result<()> {
    match mode {
        Some(StopMode::Restart) => Err(config::restart::Restart.into()),
        Some(_) => Ok(()),
        None => bail!("a node component exited unexpectedly; see the log"),
    }
}

fn kubelet_config(
    file: &AgentConfig,
    flags: &NodeArgs,
    overlay_addresses: Option<Vec<IpAddr>>,
    tunnels: watch::Receiver<Vec<nodeagent::TunnelConfig>>,
) -> Result<nodeagent::KubeletConfig> {
    let NodeKind::Embedded {
        name,
        address,
        netns,
        state_dir,
        ..
    } = &file.role
    else {
        bail!("not a node with containers")
    };
    let has_overlay = overlay_addresses.is_some();
    let mut config =
        nodeagent::KubeletConfig::new(name, state_dir, overlay_addresses.unwrap_or(vec![*address]));
    config.disk_check_file = Some(state_dir.join(data_dir::AGENT_LOCK));
    config.has_external_kubelet = flags.external_kubelet;
    config.netns = netns.clone();
    config.denies_egress = file.networks.denies_egress();
    config.cluster_dns = file.networks.dns_ips();
    config.cluster_domain = file.networks.cluster_domain.clone();
    config.labels = flags.node_label.iter().cloned().collect();
    config.external_addresses = flags.node_external_ip.clone();
    if has_overlay {
        config.labels.insert(
            api_typed::load_balancer::OVERLAY_LABEL.to_owned(),
            "true".to_owned(),
        );
        // Load balancers need an address of the host in each family of the cluster.
        let families = file
            .networks
            .families()?
            .into_iter()
            .filter(|family| !family.has(*address));
        let all =
            std::iter::once(*address).chain(families.filter_map(::config::host::default_address));
        let overlay_cidrs = file.networks.overlay_cidrs()?;
        let is_of_host =
            |ip: &IpAddr| !ip.is_loopback() && !overlay_cidrs.iter().any(|cidr| cidr.contains(ip));
        config.further_addresses.extend(all.filter(is_of_host));
        if config.external_addresses.is_empty() {
            config.external_addresses.extend(
                config
                    .further_addresses
                    .iter()
                    .filter(|ip| overlay::is_public(**ip)),
            );
        }
    }
    config.taints = flags.node_taint.clone();
    config.tunnels = tunnels;
    config.gateway_metrics = gateway::metrics;
    Ok(config)
}
