//! Configures a node's pod network from the Node objects: the node's own pod CIDR, and routes to
//! the pod CIDRs of the other nodes. Also keeps the node's rules in place.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use api_typed::service_cidr::{additional_cluster_ips, additional_ranges};
use client::{InformerFactory, ListScope, SharedInformer};
use hostnet::IpFamily;
use hostnet::ruleset_monitor::RulesetMonitor;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::networking::v1::ServiceCIDR;
use nodeagent_core::pod_network::node_claim;
use pod_network::forwarding::ClosedLink;
use pod_network_core::peers::{PeerPlan, PodRoute, plan_peers};
use pod_network_core::routes::allowed_routes;
use pod_network_core::{NetworkConfig, OverlayConfig};
use runtime::EmbeddedRuntime;
use tokio::sync::watch;
use tracing::{debug, warn};

use crate::agent_config::{AgentConfig, NodeKind};

/// How often the routes are set again: the kernel removes them when a link goes down, and some network managers remove
/// routes that they did not create.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// How often the node's rules are checked. Most changes are reported earlier, but not changes in
/// `ip_tables`.
const RULES_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum time between two checks of the rules.
const RULES_CHECK_DELAY: Duration = Duration::from_millis(500);

/// What the pod network of a node needs to know of the cluster.
pub struct NodeNetwork {
    config: NetworkConfig,
    /// Network namespace of the node. `None`: the namespace of this process.
    netns: Option<PathBuf>,
    /// Network devices whose packets the host did not forward before the agent enabled it.
    closed_links: BTreeSet<ClosedLink>,
}

impl NodeNetwork {
    /// Derives the settings of the node of `file`. `overlay_addresses` is `None` if it has no WireGuard.
    ///
    /// # Errors
    /// When a CIDR of the cluster is invalid.
    pub fn new(
        file: &AgentConfig,
        overlay_addresses: Option<Vec<IpAddr>>,
        trusted_networks: &[IpNet],
    ) -> Result<NodeNetwork> {
        let NodeKind::Embedded {
            name,
            address,
            netns,
            ..
        } = &file.role
        else {
            bail!("not a node with containers")
        };
        let cluster = &file.networks;
        let node_ips = overlay_addresses.clone().unwrap_or(vec![*address]);
        let own_port = file.addresses.own_server.map(|server| server.local.port());
        let own_server = node_ips
            .iter()
            .filter_map(|ip| Some(SocketAddr::new(*ip, own_port?)));
        let overlay = OverlayConfig {
            cidrs: cluster.overlay_cidrs()?,
            host_ip: *address,
            trusted_networks: trusted_networks.to_vec(),
        };
        if !trusted_networks.is_empty()
            && !trusted_networks
                .iter()
                .any(|network| network.contains(address))
        {
            warn!(
                "--trusted-network has no effect: none contains this host's address {address}; set it with --node-ip"
            );
        }
        if !trusted_networks.is_empty() && (address.is_ipv6() || cluster.cluster_dns.is_ipv6()) {
            warn!(
                "--trusted-network has no effect: plain routes need IPv4 as the primary family of host and cluster"
            );
        }
        // A server without an agent of its own has only the address of the host.
        let servers = file
            .servers
            .iter()
            .filter_map(|server| server.parse().ok())
            .chain(own_server);
        let config = NetworkConfig {
            node_name: name.clone(),
            cluster_cidrs: cluster.pod_cidrs()?,
            service_cidrs: cluster.service_cidrs()?,
            cluster_dns: cluster.dns_ips(),
            api_servers: servers.collect(),
            overlay: overlay_addresses.map(|_| overlay),
            denies_egress: cluster.denies_egress(),
            node_ips,
        };
        Ok(NodeNetwork {
            config,
            netns: netns.clone(),
            closed_links: BTreeSet::new(),
        })
    }

    /// Records the host's settings for IP forwarding in `state_dir`, unless the node has its own network namespace.
    ///
    /// # Errors
    /// When the settings cannot be read.
    pub async fn record_forwarding(mut self, state_dir: &Path) -> Result<NodeNetwork> {
        if self.netns.is_none() {
            for cidr in &self.config.cluster_cidrs {
                let dir = state_dir.to_owned();
                let family = IpFamily::of(*cidr);
                let closed = tokio::task::spawn_blocking(move || {
                    pod_network::forwarding::record(&dir, family)
                });
                self.closed_links.extend(closed.await??);
            }
        }
        Ok(self)
    }
}

/// Watches Nodes and ServiceCIDRs and updates the pod network, until an informer stops.
/// `plan` receives what is set up.
///
/// # Errors
/// When changes of the node's rules cannot be observed.
pub async fn follow(
    network: NodeNetwork,
    informers: InformerFactory,
    runtime: Arc<EmbeddedRuntime>,
    plan: watch::Sender<PeerPlan>,
) -> Result<()> {
    let monitor =
        RulesetMonitor::open(network.netns.as_deref()).context("observing the nf_tables rules")?;
    let allowed = watch::Sender::new(None);
    tokio::select! {
        () = follow_nodes(&network, informers, &runtime, &plan, &allowed) => {}
        () = keep_routes(allowed.subscribe(), network.config.overlay.is_some(), &runtime) => {}
        () = keep_rules(monitor, &runtime) => {}
    }
    Ok(())
}

/// Keeps the plain routes in the kernel: all that are `allowed`, or with `needs_probe` only those that work.
async fn keep_routes(
    mut allowed: watch::Receiver<Option<Vec<PodRoute>>>,
    needs_probe: bool,
    runtime: &EmbeddedRuntime,
) {
    let mut probes = None;
    let mut applied = None;
    let mut applied_at = Instant::now();
    loop {
        let candidates = allowed.borrow_and_update().clone();
        let is_probing =
            needs_probe && candidates.as_ref().is_some_and(|routes| !routes.is_empty());
        if !is_probing {
            probes = None;
        } else if probes.is_none() {
            let opened = runtime.network().route_probes().await;
            probes = opened
                .inspect_err(|error| debug!(%error, "cannot probe the plain routes"))
                .ok();
        }
        let wanted = match (&mut probes, candidates) {
            (Some(probes), Some(candidates)) => Some(probes.round(&candidates).await),
            (None, Some(_)) if needs_probe => Some(Vec::new()),
            (_, candidates) => candidates,
        };
        if let Some(routes) = &wanted
            && (wanted != applied || applied_at.elapsed() >= CHECK_INTERVAL)
        {
            if let Err(error) = runtime.network().set_routes(routes).await {
                warn!(%error, "cannot set the routes to the pods of other nodes, will retry");
            }
            (applied, applied_at) = (wanted, Instant::now());
        }
        if probes.is_none() {
            // The caller has the sender.
            let _ = tokio::time::timeout(CHECK_INTERVAL, allowed.changed()).await;
        }
    }
}

/// Restores rules that other programs remove, for example when a firewall reloads.
async fn keep_rules(mut monitor: RulesetMonitor, runtime: &EmbeddedRuntime) {
    loop {
        tokio::select! {
            () = tokio::time::sleep(RULES_CHECK_INTERVAL) => {}
            Ok(()) = monitor.changed() => {}
        }
        if let Err(error) = runtime.network().restore().await {
            warn!(%error, "cannot check the pod network, will retry");
        }
        tokio::time::sleep(RULES_CHECK_DELAY).await;
    }
}

async fn follow_nodes(
    network: &NodeNetwork,
    informers: InformerFactory,
    runtime: &EmbeddedRuntime,
    plan: &watch::Sender<PeerPlan>,
    allowed: &watch::Sender<Option<Vec<PodRoute>>>,
) {
    let nodes: SharedInformer<Node> = informers.get(ListScope::peers());
    let service_cidrs: SharedInformer<ServiceCIDR> = informers.get(ListScope::all());
    let mut cidr_changes = service_cidrs.subscribe();
    // With an incomplete cache, routes to existing nodes would be removed.
    nodes.synced().await;
    // The pod network must start without the ServiceCIDRs too. But the firewall lets other hosts reach a cluster IP that
    // it does not know, so the Services replace them until they arrive. Until either is known, the existing rules stay.
    let mut services = None;
    if tokio::time::timeout(proxy::SERVICE_CIDR_WAIT, service_cidrs.synced())
        .await
        .is_err()
    {
        debug!("the ServiceCIDRs are not synced yet; using the IPs of the Services");
        let informer: SharedInformer<Service> = informers.get(ListScope::all());
        let service_changes = informer.subscribe();
        informer.synced().await;
        services = Some((informer, service_changes));
    }
    let mut changes = nodes.subscribe();
    let mut check = tokio::time::interval(CHECK_INTERVAL);
    let mut applied = None::<PeerPlan>;
    let mut ranges = Vec::<IpNet>::new();
    loop {
        let due = tokio::select! {
            change = changes.next() => match change {
                Some(_) => false,
                None => return,
            },
            Some(_) = cidr_changes.next() => true,
            Some(_) = async { services.as_mut()?.1.next().await } => false,
            _ = check.tick() => true,
        };
        while changes.try_next().is_some() {}
        if service_cidrs.is_synced() {
            services = None;
        }
        let additional = if let Some((informer, service_changes)) = &mut services {
            while service_changes.try_next().is_some() {}
            additional_cluster_ips(informer.store().iter(), &network.config.service_cidrs)
        } else {
            additional_ranges(service_cidrs.store().iter(), &network.config.service_cidrs)
        };
        if additional != ranges {
            (applied, ranges) = (None, additional);
        }
        let mut config = network.config.clone();
        config.service_cidrs.extend(&ranges);
        let claims = Vec::from_iter(nodes.store().iter().map(node_claim));
        let desired = plan_peers(&config, claims.clone());
        let routes = allowed_routes(&config, &desired, &claims);
        if applied.as_ref() == Some(&desired) && allowed.borrow().as_ref() == Some(&routes) && !due
        {
            continue;
        }
        if applied
            .as_ref()
            .is_none_or(|applied| applied.rejected != desired.rejected)
        {
            for (node, reason) in &desired.rejected {
                warn!("no route to the pods of node {node}: {reason}");
            }
        }
        if let Err(error) = runtime
            .network()
            .set_firewall(&config, &routes, &network.closed_links)
            .await
        {
            warn!(%error, "cannot set up the firewall rules of the pod network, will retry");
            continue;
        }
        if let Err(error) = runtime.network().set_pod_cidrs(&desired.own_cidrs).await {
            warn!(%error, "cannot set up the pod network, will retry");
            continue;
        }
        allowed.send_replace(Some(routes));
        // A peer whose route cannot be set is then reported as unreachable.
        plan.send_replace(desired.clone());
        applied = Some(desired);
    }
}
