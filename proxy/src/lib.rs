//! Service proxy and cluster DNS of one node.
//!
//! [`run`] turns changes of Services and EndpointSlices into nftables transactions and DNS records,
//! which `proxy-core` computes. It then publishes the resource version that is in effect on this
//! node. For load balancers, it also binds ports, announces addresses and answers health checks.

pub mod dns;
pub mod masquerade;
pub mod network_policy;
pub mod sync_status;

mod announcer;
mod conntrack;
mod handshakes;
mod health_check;
mod load_balancers;
mod localhost_proxy;
mod neighbour_socket;
mod nft_rules;
mod port_conflicts;
mod proxier;
mod service_device;
mod sync_metrics;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::mem::take;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api_typed::load_balancer::is_gateway;
use api_typed::object::{Object, ObjectKey};
use api_typed::service_cidr::additional_ranges;
use arc_swap::ArcSwap;
use client::event_recorder::EventRecorder;
use client::{Client, InformerFactory, ListScope, SharedInformer};
use client_core::event_correlator::EventType;
use client_core::reflector::CacheChange;
use formats::cidr::{IpFamily, IpNet};
use futures::future::BoxFuture;
use hostnet::NetError;
use hostnet::links::Netlink;
use hostnet::nfnetlink::NetlinkError;
use hostnet::ruleset_monitor::RulesetMonitor;
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use proxy_core::changes::{BY_SERVICE, affected_objects, service_of, slice_key};
use proxy_core::port_owners::{GatewayPorts, PortOwners};
use proxy_core::services::localhost::add_localhost_rules;
use proxy_core::services::{LocalNode, addresses_on, build_service_rules};
use proxy_core::zone::{ClusterZone, DNS_SERVICE};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

pub use crate::conntrack::set_conntrack_timeouts;
use crate::handshakes::AppliedChange;
use crate::load_balancers::LoadBalancers;
pub use crate::localhost_proxy::LocalhostProxy;
pub use crate::neighbour_socket::NeighbourSocket;
pub use crate::nft_rules::ClusterCidrs;
use crate::port_conflicts::ConflictReporter;
pub use crate::port_conflicts::warning_event;
pub use crate::proxier::Proxier;
use crate::service_device::AdditionalRoutes;
use crate::sync_metrics::TriggerTimes;

/// Delay before a failed update is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval of the check that the kernel still has the service rules.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum time to wait for the ports of the gateway at the start.
const GATEWAY_WAIT: Duration = Duration::from_secs(2);
/// Maximum time to wait for the ServiceCIDRs at the start.
pub const SERVICE_CIDR_WAIT: Duration = Duration::from_secs(2);

/// Configuration of a node's proxy.
#[derive(Clone, Debug)]
pub struct ProxyConfig {
    /// Name of the Node object.
    pub node_name: String,
    /// Network namespace of the node. `None` means the namespace of this process.
    pub netns: Option<PathBuf>,
    /// Addresses of the node. The first of each family is the source address of its connections to
    /// services.
    pub node_addresses: Vec<IpAddr>,
    /// Addresses of each IP family of the cluster.
    pub cidrs: Vec<ClusterCidrs>,
    /// Sockets on the DNS port of each family. If there are none, the proxy binds them.
    pub dns_sockets: Vec<Arc<dns::DnsSockets>>,
    /// Receives each state of the zone, once the Services are known.
    pub published_zone: tokio::sync::watch::Sender<Option<Arc<ClusterZone>>>,
    /// Receives the lookups of pods.
    pub lookups: Arc<dns::LookupLog>,
    /// Cluster domain, for instance `cluster.local`.
    pub domain: String,
    /// DNS servers for names outside the cluster. Can change at any time. `None`: no such name
    /// exists, not even in a stub domain.
    pub upstream: Option<tokio::sync::watch::Receiver<Vec<SocketAddr>>>,
    /// Receives the highest resource version of EndpointSlices that the service rules have.
    pub synced_revision: tokio::sync::watch::Sender<u64>,
    /// Addresses on which the node's gateway listens.
    pub gateway_sockets: tokio::sync::watch::Receiver<GatewaySockets>,
    /// Users of the gateway's ports. The first change says that they are known.
    pub gateway_ports: tokio::sync::watch::Receiver<GatewayPorts>,
    /// Receives a message for each Ingress or Gateway that does not get its port.
    pub lost_gateway_ports: tokio::sync::watch::Sender<Vec<String>>,
    /// Nodes that have stopped answering the probes of this node.
    pub unreachable_nodes: tokio::sync::watch::Receiver<BTreeSet<String>>,
}

/// Addresses on which a gateway listens. `None` until it has started, and if it belongs to another
/// process.
pub type GatewaySockets = Option<BTreeSet<SocketAddr>>;

/// Error of the service proxy.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A socket could not be opened in the node's network namespace.
    #[error("cannot open {socket} in the node's network namespace")]
    Open {
        /// Name of the socket.
        socket: &'static str,
        /// Cause.
        #[source]
        source: io::Error,
    },
    /// The service device could not be changed.
    #[error("cannot set up or remove the service device")]
    ServiceDevice(#[source] NetError),
    /// The addresses of the host could not be read.
    #[error("cannot read the addresses of the host")]
    Addresses(#[source] NetError),
    /// The service rules could not be changed.
    #[error("cannot change the service rules")]
    Install(#[source] NetlinkError),
}

/// Keeps service rules and DNS records up to date until `shutdown`. The rules stay in the kernel,
/// so that services keep working while the process restarts; [`remove`] deletes them.
///
/// # Errors
/// If the start fails. Later failures are logged and retried.
pub fn run(
    config: ProxyConfig,
    client: Client,
    informers: InformerFactory,
    shutdown: CancellationToken,
) -> BoxFuture<'static, Result<(), Error>> {
    Box::pin(run_proxy(config, client, informers, shutdown))
}

async fn run_proxy(
    config: ProxyConfig,
    client: Client,
    informers: InformerFactory,
    shutdown: CancellationToken,
) -> Result<(), Error> {
    // Prepare the kernel for each IP family.
    let links = open_links(config.netns.as_deref())?;
    let mut proxiers = Vec::new();
    for cidrs in &config.cidrs {
        let proxier = Proxier::open(config.netns.as_deref(), *cidrs)?;
        proxier.redirect_dns().await.map_err(Error::Install)?;
        proxiers.push(proxier);

        let source = cidrs.family().first(&config.node_addresses);
        service_device::ensure_device(&links, cidrs.services, cidrs.dns, source)
            .await
            .map_err(Error::ServiceDevice)?;
    }
    let ruleset_monitor =
        RulesetMonitor::open(config.netns.as_deref()).map_err(|source| Error::Open {
            socket: "a netfilter netlink socket",
            source,
        })?;

    // Start the DNS server. It holds queries back until the first sync fills the zone.
    let zone = Arc::new(ArcSwap::from_pointee(ClusterZone::new_unsynced(
        &config.domain,
    )));
    let dns_server = serve_dns(&config, &zone).map_err(|source| Error::Open {
        socket: "the DNS port",
        source,
    })?;

    let events = EventRecorder::new(&client, "kube-proxy", Some(&config.node_name));
    let host_addresses = hostnet::links::watch_addresses(config.netns.as_deref())
        .await
        .map_err(Error::Addresses)?;

    let conntrack_socket = proxier::open_socket(config.netns.as_deref())?;
    let (applied_changes, changes) = tokio::sync::mpsc::unbounded_channel();
    let publishing =
        handshakes::publish_revisions(conntrack_socket, changes, config.synced_revision);

    let families = config.cidrs.iter().map(ClusterCidrs::family);
    let mut proxy = ProxyServer {
        host_addresses,
        gateway_ports: config.gateway_ports,
        port_owners: PortOwners::default(),
        conflicts: ConflictReporter {
            node_name: config.node_name.clone(),
            events: events.clone(),
            gateway_conflict_messages: config.lost_gateway_ports,
            reported: BTreeMap::new(),
        },
        services: informers.get(ListScope::all()),
        slices: informers.get(ListScope::all()),
        pods: informers.get(ListScope::fields(format!(
            "spec.nodeName={}",
            config.node_name
        ))),
        nodes: informers.get(ListScope::name(&config.node_name)),
        service_cidrs: informers.get(ListScope::all()),
        configured_ranges: config.cidrs.iter().map(|cidrs| cidrs.services).collect(),
        routes: AdditionalRoutes::new(links, &config.cidrs, config.node_addresses),
        node: LocalNode::new(&config.node_name, None),
        gateway_sockets: config.gateway_sockets,
        unreachable_nodes: config.unreachable_nodes,
        load_balancers: LoadBalancers::new(
            config.node_name,
            config.netns.clone(),
            events.clone(),
            families,
        ),
        events,
        proxiers,
        published_zone: config.published_zone,
        ruleset_monitor,
        zone,
        applied_changes,
    };
    proxy.slices.add_index(BY_SERVICE, service_of);

    let result = tokio::select! {
        result = proxy.sync_loop(config.netns.as_deref()) => result,
        () = publishing => Ok(()),
        () = shutdown.cancelled() => Ok(()),
    };
    drop(dns_server);
    result
}

fn serve_dns(config: &ProxyConfig, zone: &Arc<ArcSwap<ClusterZone>>) -> io::Result<dns::DnsServer> {
    let mut sockets = config.dns_sockets.clone();
    if sockets.is_empty() {
        for cidrs in &config.cidrs {
            sockets.push(Arc::new(dns::DnsSockets::bind(
                cidrs.dns,
                config.netns.as_deref(),
            )?));
        }
    }
    dns::serve(
        &sockets,
        zone.clone(),
        config.upstream.clone(),
        config.lookups.clone(),
    )
}

/// Removes the service rules, the rules of NetworkPolicies and the service device in the network
/// namespace at `netns`.
///
/// # Errors
/// If the namespace cannot be entered or the kernel rejects the change.
pub fn remove(netns: Option<&Path>) -> BoxFuture<'_, Result<(), Error>> {
    Box::pin(async move {
        let socket = proxier::open_socket(netns)?;
        for family in IpFamily::ALL {
            nft_rules::remove(&socket, family).map_err(Error::Install)?;
            network_policy::remove(&socket, family).map_err(Error::Install)?;
        }

        open_links(netns)?
            .delete_link(service_device::DEVICE)
            .await
            .map_err(Error::ServiceDevice)
    })
}

/// Creates the service device in the network namespace at `netns`: it has the address of the
/// cluster DNS and the route to the service CIDR. Connections of the node itself get the source
/// address `node`.
///
/// # Errors
/// If the namespace cannot be entered or the kernel rejects the change.
pub async fn create_service_device(
    netns: &Path,
    services: IpNet,
    dns: IpAddr,
    node: Option<IpAddr>,
) -> Result<(), Error> {
    service_device::ensure_device(&open_links(Some(netns))?, services, dns, node)
        .await
        .map_err(Error::ServiceDevice)
}

fn open_links(netns: Option<&Path>) -> Result<Netlink, Error> {
    Netlink::open(netns).map_err(Error::ServiceDevice)
}

/// State of the loop that keeps the service rules and the DNS zone up to date.
struct ProxyServer {
    services: SharedInformer<Service>,
    slices: SharedInformer<EndpointSlice>,
    /// Pods of this node.
    pods: SharedInformer<Pod>,
    /// The Node of this node.
    nodes: SharedInformer<Node>,
    service_cidrs: SharedInformer<ServiceCIDR>,
    configured_ranges: Vec<IpNet>,
    routes: AdditionalRoutes,
    node: LocalNode,
    gateway_sockets: tokio::sync::watch::Receiver<GatewaySockets>,
    unreachable_nodes: tokio::sync::watch::Receiver<BTreeSet<String>>,
    host_addresses: tokio::sync::watch::Receiver<BTreeSet<IpAddr>>,
    gateway_ports: tokio::sync::watch::Receiver<GatewayPorts>,
    port_owners: PortOwners,
    conflicts: ConflictReporter,
    load_balancers: LoadBalancers,
    events: EventRecorder,
    /// One for each IP family of the cluster.
    proxiers: Vec<Proxier>,
    published_zone: tokio::sync::watch::Sender<Option<Arc<ClusterZone>>>,
    ruleset_monitor: RulesetMonitor,
    zone: Arc<ArcSwap<ClusterZone>>,
    applied_changes: tokio::sync::mpsc::UnboundedSender<AppliedChange>,
}

impl ProxyServer {
    /// Applies changes as they arrive, together if several are waiting.
    ///
    /// The rules of a previous process stay until the caches are synced: until then they are the
    /// best available.
    async fn sync_loop(&mut self, netns: Option<&Path>) -> Result<(), Error> {
        let mut services = self.services.subscribe();
        let mut slices = self.slices.subscribe();
        let mut pods = self.pods.subscribe();
        let mut nodes = self.nodes.subscribe();
        let mut service_cidrs = self.service_cidrs.subscribe();
        tokio::join!(
            self.services.synced(),
            self.slices.synced(),
            self.pods.synced(),
            self.nodes.synced()
        );

        // Fail immediately if the kernel lacks a feature that the rules need.
        for proxier in &self.proxiers {
            proxier
                .check_kernel_support()
                .await
                .map_err(Error::Install)?;
        }
        set_conntrack_timeouts(netns);
        let mut check_timer = tokio::time::interval(CHECK_INTERVAL);

        // Wait for the gateway's ports, or a younger pod could take them for a moment. Without a
        // gateway, the channel is closed and the wait ends at once.
        if tokio::time::timeout(GATEWAY_WAIT, self.gateway_ports.changed())
            .await
            .is_err()
        {
            debug!("the ports of the gateway are not known yet; starting without them");
        }
        if tokio::time::timeout(SERVICE_CIDR_WAIT, self.service_cidrs.synced())
            .await
            .is_err()
        {
            debug!("the ServiceCIDRs are not known yet; applying them when they arrive");
        }

        let mut changes = ChangeTracker {
            gateway_ports_changed: true,
            ..ChangeTracker::default()
        };
        loop {
            // Collect all waiting changes. The Node and the ServiceCIDRs are read from their
            // caches.
            while let Some(change) = services.try_next() {
                changes.add_service(&change);
            }
            while let Some(change) = slices.try_next() {
                changes.add_slice(&change);
            }
            while let Some(change) = pods.try_next() {
                changes.add_pod(&change);
            }
            while nodes.try_next().is_some() || service_cidrs.try_next().is_some() {}
            self.update_service_ranges().await;
            changes.services.extend(self.update_node());
            changes.services.extend(self.update_unreachable_nodes());
            self.update_port_owners(&mut changes);

            // Apply the changes, and publish the revision that is now in effect.
            let synced_revision = changes.latest_revision;
            let is_applied = self
                .sync_proxy_rules(take(&mut changes.services), take(&mut changes.pods))
                .await;
            if !is_applied {
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            }
            changes
                .trigger_times
                .record_programmed(jiff::Timestamp::now());
            self.report_applied(synced_revision);

            // Wait for the next change. A subscription ends when its informer stops.
            tokio::select! {
                change = services.next() => match change {
                    Some(change) => changes.add_service(&change),
                    None => return Ok(()),
                },
                change = slices.next() => match change {
                    Some(change) => changes.add_slice(&change),
                    None => return Ok(()),
                },
                change = pods.next() => match change {
                    Some(change) => changes.add_pod(&change),
                    None => return Ok(()),
                },
                change = nodes.next() => if change.is_none() { return Ok(()) },
                change = service_cidrs.next() => if change.is_none() { return Ok(()) },
                Ok(()) = self.gateway_sockets.changed() => {}
                Ok(()) = self.gateway_ports.changed() => changes.gateway_ports_changed = true,
                Ok(()) = self.host_addresses.changed() => {}
                Ok(()) = self.unreachable_nodes.changed() => {}
                waiting = self.load_balancers.retry_due() => changes.services.extend(waiting),
                _ = check_timer.tick() => {
                    self.conflicts.report(self.port_owners.conflicts());
                    self.check_rules().await;
                }
                // If the monitor fails, the timer still checks the rules.
                Ok(()) = self.ruleset_monitor.changed() => self.check_rules().await,
            }
        }
    }

    /// Passes a revision that is in effect on to [`handshakes::publish_revisions`].
    fn report_applied(&mut self, revision: u64) {
        let proxiers = self.proxiers.iter_mut();
        let removed_backends = proxiers.flat_map(Proxier::take_removed_backends).collect();
        // Error ignored: the receiver lives as long as the sync loop.
        let _ = self.applied_changes.send(AppliedChange {
            revision,
            removed_backends,
        });
    }

    /// Sets the routes of the additional ServiceCIDRs, and hands their ranges to the next sync.
    async fn update_service_ranges(&mut self) {
        // Until they are known, the routes of the previous process stay.
        if !self.service_cidrs.is_synced() {
            return;
        }

        let cidrs = self.service_cidrs.store();
        let ranges = additional_ranges(cidrs.iter(), &self.configured_ranges);
        if let Err(error) = self.routes.set(&ranges).await {
            warn!(
                error = &error as &dyn std::error::Error,
                "cannot set the routes to ServiceCIDRs, will retry"
            );
        }
        for proxier in &mut self.proxiers {
            proxier.set_additional_ranges(ranges.clone());
        }
    }

    /// Records who wants which port of the node. After a change, adds all users of ports to
    /// `changes`.
    fn update_port_owners(&mut self, changes: &mut ChangeTracker) {
        let mut has_changed = take(&mut changes.gateway_ports_changed);
        if has_changed {
            self.port_owners
                .set_gateway(self.gateway_ports.borrow_and_update().clone());
        }

        let services = self.services.store();
        let pods = self.pods.store();
        for key in &changes.services {
            has_changed |= self
                .port_owners
                .set_service(key.clone(), services.get(key), &self.node);
        }
        for key in &changes.pods {
            has_changed |= self.port_owners.set_pod(key.clone(), pods.get(key));
        }

        if has_changed {
            changes.services.extend(self.load_balancers.services());
            changes.pods.extend(self.port_owners.pods().cloned());
            self.conflicts.report(self.port_owners.conflicts());
        }
    }

    /// Reads the Node object of this node and the sockets of its gateway. Returns the Services that
    /// a change affects.
    fn update_node(&mut self) -> Vec<ObjectKey> {
        let name = &self.node.name;
        let node = LocalNode::new(name, self.nodes.store().get_by_name("", name));
        let node = LocalNode {
            host_addresses: self.host_addresses.borrow_and_update().clone(),
            ..node
        };
        let mut previous = std::mem::replace(&mut self.node, node);
        self.node
            .unreachable_nodes
            .clone_from(&previous.unreachable_nodes);

        // The gateway's sockets affect only the Services of Gateways. Leave them out of the first
        // comparison: at that point they are `None` on both sides.
        let previous_sockets = previous.gateway_sockets.take();
        let affects_all = previous != self.node;
        self.node.gateway_sockets = self.gateway_sockets.borrow_and_update().clone();
        if !affects_all && previous_sockets == self.node.gateway_sockets {
            return Vec::new();
        }

        let services = self.services.store();
        let affected = services
            .iter()
            .filter(|service| affects_all || is_gateway(service));
        affected.map(Object::key).collect()
    }

    /// Reads the results of the probes. Returns the Services with endpoints on a node whose state
    /// has changed.
    fn update_unreachable_nodes(&mut self) -> Vec<ObjectKey> {
        let current = self.unreachable_nodes.borrow_and_update().clone();
        let previous = std::mem::replace(&mut self.node.unreachable_nodes, current.clone());
        if previous == current {
            return Vec::new();
        }

        let lost: BTreeSet<String> = current.difference(&previous).cloned().collect();
        let changed: BTreeSet<String> = current.symmetric_difference(&previous).cloned().collect();
        let slices = self.slices.store();
        for proxier in &mut self.proxiers {
            proxier.redirect_connection_attempts(
                slices.iter().flat_map(|slice| addresses_on(slice, &lost)),
            );
        }

        let affected = slices
            .iter()
            .filter(|slice| !addresses_on(slice, &changed).is_empty());
        affected.filter_map(slice_key).collect()
    }

    /// Checks that the kernel still has the service rules. If not, the next
    /// [`ProxyServer::sync_proxy_rules`] restores them.
    async fn check_rules(&mut self) {
        for proxier in &mut self.proxiers {
            match proxier.check().await {
                Ok(()) if proxier.is_synced() => {}
                Ok(()) => warn!(
                    "service rules were removed or replaced by another program, restoring them"
                ),
                Err(error) => {
                    warn!(
                        error = &error as &dyn std::error::Error,
                        "cannot check the service rules"
                    );
                }
            }
        }
    }

    /// Applies changed services and pods. Returns `false` on failure; then it must be called again,
    /// even without new changes.
    async fn sync_proxy_rules(
        &mut self,
        changed_services: BTreeSet<ObjectKey>,
        changed_pods: BTreeSet<ObjectKey>,
    ) -> bool {
        if changed_services.is_empty()
            && changed_pods.is_empty()
            && self.proxiers.iter().all(Proxier::is_synced)
        {
            return true;
        }

        let start = Instant::now();
        let services = self.services.store();
        let slices = self.slices.store();
        let local_pods = self.pods.store();

        // Release ports before binding any, because a port can move from one Service to another.
        for key in &changed_services {
            self.load_balancers
                .release(key, services.get(key), &self.node);
        }

        // Compute the DNS records and the rules of each changed Service.
        let mut zone = ClusterZone::clone(&self.zone.load());
        let mut updates = Vec::with_capacity(changed_services.len());
        for key in changed_services {
            let service_key = format!("{}/{}", key.namespace, key.name);
            let service_slices: Vec<_> = slices.by_index(BY_SERVICE, &service_key).collect();
            let service = services.get_shared(&key);
            let service = service.as_ref();
            let mut slice_refs = service_slices.iter().copied();
            zone.set(
                &key.namespace,
                &key.name,
                service.map(|service| (service.as_ref(), &mut slice_refs as _)),
            );

            let mut rules = service
                .map(|service| build_service_rules(service, &service_slices, &self.node))
                .unwrap_or_default();
            if let Some(service) = service {
                add_localhost_rules(&mut rules, service, &self.node);
                let unavailable_frontends = self.load_balancers.serve(
                    service,
                    &service_slices,
                    &self.node,
                    &self.port_owners,
                );
                for unavailable in unavailable_frontends {
                    rules.remove(&unavailable);
                }
            }
            updates.push((service_key, rules));
        }

        // Report new problems of the custom DNS records, and publish the zone.
        let (dns_namespace, dns_name) = DNS_SERVICE;
        if zone.custom().problems != self.zone.load().custom().problems
            && let Some(service) = services.get_by_name(dns_namespace, dns_name)
        {
            for problem in &zone.custom().problems {
                self.events.event(
                    service,
                    EventType::Warning,
                    "InvalidDNSConfig",
                    problem.clone(),
                );
            }
        }
        for key in &changed_pods {
            zone.set_pod(&key.namespace, &key.name, local_pods.get(key));
        }
        zone.mark_synced();
        self.zone.store(Arc::new(zone));
        self.published_zone
            .send_replace(Some(self.zone.load_full()));

        for key in changed_pods {
            let rules = local_pods
                .get(&key)
                .map(|pod| self.port_owners.host_port_rules(pod));
            // This key cannot collide with the key of a Service, which has only one slash.
            let rules_key = format!("pod/{}/{}", key.namespace, key.name);
            updates.push((rules_key, rules.unwrap_or_default()));
        }

        let result = proxier::apply_all(&mut self.proxiers, updates).await;
        sync_metrics::record_sync(start.elapsed(), result.is_ok());
        if let Err(error) = &result {
            warn!(
                error = error as &dyn std::error::Error,
                "failed to apply service rules, will retry"
            );
        }
        result.is_ok()
    }
}

/// Changes that are not applied yet.
#[derive(Default)]
struct ChangeTracker {
    services: BTreeSet<ObjectKey>,
    pods: BTreeSet<ObjectKey>,
    /// Whether the users of the gateway's ports have changed.
    gateway_ports_changed: bool,
    /// Highest resource version of the EndpointSlices received so far. Services do not count,
    /// because their watch can be ahead.
    latest_revision: u64,
    trigger_times: TriggerTimes,
}

impl ChangeTracker {
    fn add_service(&mut self, change: &CacheChange<Service>) {
        for service in affected_objects(change) {
            self.services.insert(service.key());
        }
    }

    fn add_slice(&mut self, change: &CacheChange<EndpointSlice>) {
        self.trigger_times.add(change);
        for slice in affected_objects(change) {
            self.services.extend(slice_key(slice));
            self.latest_revision = self.latest_revision.max(slice.revision().unwrap_or(0));
        }
    }

    fn add_pod(&mut self, change: &CacheChange<Pod>) {
        self.pods.extend(affected_objects(change).map(Object::key));
    }
}

/// Returns the protocol number of ICMP in a family.
fn icmp_protocol(family: IpFamily) -> u8 {
    if family == IpFamily::V4 {
        nix::libc::IPPROTO_ICMP as u8
    } else {
        hostnet::ndp::ICMPV6
    }
}
