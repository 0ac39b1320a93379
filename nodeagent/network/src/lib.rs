//! Pod network of one node, like Calico and the CNI plugins ptp and host-local: each pod has a veth
//! pair and an address without neighbours (/32, /128), and the node routes all its packets.
//!
//! The pod's default route leads to a link-local gateway. Both ends know each other's MAC address,
//! so there is no ARP. Because packets between two pods of a node are routed and not bridged, they
//! pass the service rules on every host; a bridge would need the kernel module `br_netfilter` for
//! that.
//!
//! Pods of other nodes are reached through the device of the WireGuard process, which sets its
//! routes itself. Plain routes are for local clusters and trusted networks.
//!
//! [`pod_network_core`] decides on peers, routes and addresses. A pod has one address of each IP family
//! of the cluster.

mod cluster_filter;
pub mod docker_dns;
mod fence;
mod firewall;
pub mod forwarding;
mod lan;
pub mod local_network;
mod probes;
mod routes;
mod source_filter;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::BoxFuture;
use hostnet::firewall::FirewallExceptions;
use hostnet::links::{Mac, Netlink, VethEnd};
use hostnet::{IpFamily, NetError};
use pod_network_core::firewall::pod_traffic;
use pod_network_core::host_networks::HostNetwork;
use pod_network_core::ipam::{Exhausted, HostLocalIpam, node_address};
use pod_network_core::peers::PodRoute;
use pod_network_core::probes::{Peer, ProbeReport};
use pod_network_core::{IpNet, NetworkConfig};
use tokio::sync::{Mutex, RwLock, watch};

use cluster_filter::{ClusterFilter, FilterConfig};
use fence::Fence;
use forwarding::ClosedLink;
use source_filter::{PodAddress, SourceFilter};

pub use lan::Lan;
pub use routes::RouteProbes;

/// Routing protocol number that marks the routes of this module.
const ROUTE_PROTOCOL: u8 = 79;

/// Gateways of all pods.
const GATEWAY_V4: IpAddr = IpAddr::V4(Ipv4Addr::new(169, 254, 1, 1));
const GATEWAY_V6: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1));
/// MAC address of the node's end of each veth pair.
const GATEWAY_MAC: Mac = [0x0a, 0x58, 169, 254, 1, 1];

/// Error of the pod network.
#[derive(Debug, Clone, thiserror::Error)]
pub enum NetworkError {
    /// The node has no pod CIDR yet.
    #[error("network is not ready: the node has no pod CIDR yet")]
    NoPodCidr,
    /// All pod IPs of the node are in use.
    #[error(transparent)]
    Exhausted(#[from] Exhausted),
    /// A network operation failed.
    #[error(transparent)]
    Kernel(#[from] NetError),
}

/// Pod that is connected, for example by an earlier agent.
#[derive(Clone, Debug)]
pub struct ExistingPod {
    /// Id of the sandbox.
    pub sandbox: String,
    /// UID of the pod.
    pub uid: String,
    /// Pod IPs.
    pub ips: Vec<IpAddr>,
}

/// Pod network of one node.
pub struct PodNetwork {
    netns: Option<PathBuf>,
    netlink: Netlink,
    /// Pod CIDRs, the primary one first. Empty until the node has them.
    pod_cidrs: RwLock<Vec<IpNet>>,
    ipam: parking_lot::Mutex<HostLocalIpam>,
    /// Pods of an earlier agent, until [`PodNetwork::set_pod_cidrs`] has connected them again.
    existing: parking_lot::Mutex<Vec<ExistingPod>>,
    /// Locked while the addresses are read from `ipam` and written to the kernel.
    source_filter: Arc<Mutex<SourceFilter>>,
    /// Further interfaces of the pods.
    pub lan: Lan,
    cluster_filter: Mutex<ClusterFilter>,
    fence: Arc<Fence>,
    firewall: RwLock<Option<FirewallExceptions>>,
    /// Whether [`PodNetwork::answer_probes`] was called.
    answers_probes: AtomicBool,
}

// === impl PodNetwork ===

impl PodNetwork {
    /// Opens the pod network in the node's network namespace (`None`: the current one).
    pub fn open(
        netns: Option<&Path>,
        existing: Vec<ExistingPod>,
    ) -> BoxFuture<'_, Result<PodNetwork, NetworkError>> {
        Box::pin(async move {
            let used = existing
                .iter()
                .flat_map(|pod| pod.ips.iter().map(|ip| (*ip, pod.sandbox.clone())));
            let ipam = HostLocalIpam::new(used);
            let links = Vec::from_iter(
                existing
                    .iter()
                    .map(|pod| (link_name(&pod.sandbox), pod.uid.clone())),
            );
            let source_filter = Arc::new(Mutex::new(SourceFilter::open(netns)?));

            Ok(PodNetwork {
                netns: netns.map(Path::to_owned),
                netlink: Netlink::open(netns)?,
                pod_cidrs: RwLock::default(),
                ipam: parking_lot::Mutex::new(ipam),
                existing: parking_lot::Mutex::new(existing),
                lan: Lan::new(netns, Arc::clone(&source_filter)),
                source_filter,
                cluster_filter: Mutex::new(ClusterFilter::open(netns)?),
                fence: Arc::new(Fence::open(netns, &links)?),
                firewall: RwLock::new(None),
                answers_probes: AtomicBool::new(false),
            })
        })
    }

    /// Prepares the node for pods with addresses of `cidrs`, at most one for each IP family, and
    /// connects the pods of an earlier agent. Idempotent. Does nothing without a CIDR.
    pub fn set_pod_cidrs<'a>(
        &'a self,
        cidrs: &'a [IpNet],
    ) -> BoxFuture<'a, Result<(), NetworkError>> {
        Box::pin(async move {
            let mut current = self.pod_cidrs.write().await;
            if cidrs.is_empty() || *current == cidrs {
                return Ok(());
            }

            enable_forwarding(self.netns.as_deref(), cidrs)?;
            self.restore_source_filter().await?;

            // Reconnect the pods that were already running.
            let existing = std::mem::take(&mut *self.existing.lock());
            for pod in existing {
                if let Err(error) = self
                    .connect_node_end(cidrs, &link_name(&pod.sandbox), &pod.ips)
                    .await
                {
                    tracing::warn!(sandbox = pod.sandbox, %error, "cannot connect a running pod to the network again");
                }
            }

            self.ensure_probe_device(cidrs).await?;
            *current = cidrs.to_vec();
            Ok(())
        })
    }

    /// Returns the guard of the pods that have replicated volumes.
    pub fn fence(&self) -> Arc<dyn cri::fence::PodFence> {
        self.fence.clone()
    }

    /// Returns whether the node has pod CIDRs, so that pods can be connected.
    pub async fn is_ready(&self) -> bool {
        self.pod_cidrs().await.is_ok()
    }

    async fn pod_cidrs(&self) -> Result<Vec<IpNet>, NetworkError> {
        let cidrs = self.pod_cidrs.read().await.clone();
        if cidrs.is_empty() {
            Err(NetworkError::NoPodCidr)
        } else {
            Ok(cidrs)
        }
    }

    /// Returns the pod CIDR of the primary IP family, which probes use.
    async fn primary_cidr(&self) -> Result<IpNet, NetworkError> {
        self.pod_cidrs
            .read()
            .await
            .first()
            .copied()
            .ok_or(NetworkError::NoPodCidr)
    }

    /// Allocates the pod IPs of a sandbox, one of each pod CIDR. None of them is in `reserved`.
    pub async fn allocate_ips(
        &self,
        sandbox: &str,
        reserved: &BTreeSet<IpAddr>,
    ) -> Result<Vec<IpAddr>, NetworkError> {
        let cidrs = self.pod_cidrs().await?;
        Ok(self.ipam.lock().allocate(&cidrs, sandbox, reserved)?)
    }

    /// Allocates exactly the pod IPs `ips`. Returns `false` if they are in use, in `reserved`, or
    /// outside this node's pod CIDRs.
    pub async fn claim_ips(
        &self,
        sandbox: &str,
        ips: &[IpAddr],
        reserved: &BTreeSet<IpAddr>,
    ) -> bool {
        let Ok(cidrs) = self.pod_cidrs().await else {
            return false;
        };
        self.ipam.lock().claim(&cidrs, sandbox, ips, reserved)
    }

    /// Connects a pod's network namespace `netns`. `inside` is a netlink socket in that namespace.
    /// `ips` are from [`PodNetwork::allocate_ips`]; without any, the pod gets only its loopback
    /// interface.
    pub fn add_pod<'a>(
        &'a self,
        sandbox: &'a str,
        pod_uid: &'a str,
        netns: &'a Path,
        inside: &'a Netlink,
        ips: &'a [IpAddr],
    ) -> BoxFuture<'a, Result<(), NetworkError>> {
        Box::pin(async move {
            if ips.is_empty() {
                return Ok(inside.up(1).await?);
            }

            let cidrs = self.pod_cidrs().await?;
            let link = link_name(sandbox);
            // The filters come first: the pod must not send a single packet without them.
            hostfs::blocking::run(|| self.fence.add(&link, pod_uid))?;
            for ip in ips {
                self.allow_source((link.clone(), *ip)).await?;
            }

            // Create the veth pair, with one end in the pod's network namespace.
            let file =
                File::open(netns).map_err(NetError::of("open the pod's network namespace"))?;
            let node_end = VethEnd {
                name: &link,
                mac: Some(GATEWAY_MAC),
            };
            let pod_end = VethEnd {
                name: "eth0",
                mac: Some(mac(ips)),
            };
            self.netlink
                .add_veth(node_end, None, pod_end, file.as_raw_fd())
                .await?;

            self.connect_node_end(&cidrs, &link, ips).await?;
            Ok(connect_pod_end(inside, ips).await?)
        })
    }

    /// Configures the node's end of a pod's veth pair. Idempotent. Does nothing if the device does
    /// not exist.
    async fn connect_node_end(
        &self,
        cidrs: &[IpNet],
        link: &str,
        ips: &[IpAddr],
    ) -> Result<(), NetworkError> {
        let Some(index) = self.netlink.index_of(link).await? else {
            return Ok(());
        };
        self.netlink.set_routed(index, GATEWAY_MAC).await?;
        route_loopback(self.netns.as_deref(), link);

        for cidr in cidrs {
            // All devices have the same address: it is the source of the node's own connections to
            // its pods.
            self.netlink
                .add_address(index, node_address(*cidr)?, cidr.max_prefix_len())
                .await?;
        }

        for ip in ips {
            self.netlink.set_neighbour(index, *ip, mac(ips)).await?;
            self.netlink
                .set_host_route(index, *ip, ROUTE_PROTOCOL)
                .await?;
        }
        Ok(())
    }

    async fn allow_source(&self, pod: PodAddress) -> Result<(), NetError> {
        let mut filter = self.source_filter.lock().await;
        match filter.add(&pod).await {
            Ok(()) => Ok(()),
            // Another program may have removed the table. The pod has an IP already, so it is
            // included.
            Err(error) => {
                tracing::debug!(%error, "cannot add a pod to the source filter; replacing the table");
                filter.replace(self.pod_addresses()).await
            }
        }
    }

    async fn restore_source_filter(&self) -> Result<(), NetError> {
        let mut filter = self.source_filter.lock().await;
        filter.replace(self.pod_addresses()).await
    }

    /// Returns the addresses of the pods. The source filter drops all other packets.
    fn pod_addresses(&self) -> Vec<PodAddress> {
        self.ipam
            .lock()
            .allocated()
            .map(|(ip, sandbox)| (link_name(sandbox), ip))
            .collect()
    }

    /// Disconnects a pod and releases its IPs.
    pub fn delete_pod<'a>(&'a self, sandbox: &'a str) -> BoxFuture<'a, Result<(), NetworkError>> {
        Box::pin(async move {
            let link = link_name(sandbox);
            self.netlink.delete_link(&link).await?;
            hostfs::blocking::run(|| self.fence.delete(&link));
            let mut filter = self.source_filter.lock().await;
            let mut ips = self.ipam.lock().release(sandbox);
            ips.extend(
                filter
                    .secondary
                    .iter()
                    .filter(|(other, _)| *other == link)
                    .map(|(_, ip)| *ip),
            );
            for ip in ips {
                filter.delete(&(link.clone(), ip)).await?;
            }
            Ok(())
        })
    }

    /// Makes the other firewalls on this node accept the traffic of the cluster, which may have the
    /// plain `routes`. Of the packets from `closed_links`, the node forwards no others: see
    /// [`forwarding::record`]. It must come before [`PodNetwork::set_pod_cidrs`], which enables IP
    /// forwarding. Idempotent.
    pub fn set_firewall<'a>(
        &'a self,
        config: &'a NetworkConfig,
        routes: &'a [PodRoute],
        closed_links: &'a BTreeSet<ClosedLink>,
    ) -> BoxFuture<'a, Result<(), NetworkError>> {
        Box::pin(async move {
            let links = self.netlink.links().await?;
            let trusted_link = match config.overlay.as_ref().map(|overlay| overlay.host_ip) {
                Some(host_ip) if !routes.is_empty() => {
                    self.netlink.link_with_address(host_ip).await?
                }
                _ => None,
            };

            for family in IpFamily::ALL {
                if let Some(filter) =
                    FilterConfig::new(family, config, routes, closed_links, &links, trusted_link)
                {
                    self.cluster_filter.lock().await.set(filter).await?;
                }
            }

            let exceptions = firewall::exceptions(self.netns.as_deref(), &pod_traffic(config));
            let mut firewall = self.firewall.write().await;
            if firewall
                .as_ref()
                .is_none_or(|current| !current.has_rules_of(&exceptions))
            {
                firewall.insert(exceptions).restore().await;
            }
            Ok(())
        })
    }

    /// Restores what other programs have removed: rules, routes to pods, IP forwarding.
    pub fn restore(&self) -> BoxFuture<'_, Result<(), NetworkError>> {
        Box::pin(self.restore_rules())
    }

    async fn restore_rules(&self) -> Result<(), NetworkError> {
        // A failure must not keep the other rules from being restored.
        let fenced = hostfs::blocking::run(|| self.fence.restore());
        let Ok(cidrs) = self.pod_cidrs().await else {
            return Ok(fenced?);
        };
        if !self.source_filter.lock().await.is_intact().await? {
            tracing::warn!(
                "the rules for pods were removed or replaced by another program, restoring them"
            );
            self.restore_source_filter().await?;
        }
        self.cluster_filter.lock().await.restore().await?;
        if let Some(firewall) = &*self.firewall.read().await {
            firewall.restore().await;
        }
        enable_forwarding(self.netns.as_deref(), &cidrs)?;

        let routes = self.netlink.routes(ROUTE_PROTOCOL).await?;
        let pods = self.pod_addresses();
        for (link, ip) in &pods {
            if !routes
                .iter()
                .any(|route| route.to == IpNet::from(*ip) && route.gateway.is_none())
            {
                let ips = Vec::from_iter(
                    pods.iter()
                        .filter(|(other, _)| other == link)
                        .map(|(_, ip)| *ip),
                );
                self.connect_node_end(&cidrs, link, &ips).await?;
            }
        }
        self.ensure_probe_device(&cidrs).await?;
        Ok(fenced?)
    }

    /// Probes `peers` until their sender is dropped. Returns the results.
    pub fn start_probes(
        &self,
        peers: watch::Receiver<BTreeMap<String, Peer>>,
    ) -> BoxFuture<'_, Result<watch::Receiver<ProbeReport>, NetworkError>> {
        Box::pin(
            async move { probes::start(self.netns.as_deref(), self.primary_cidr().await?, peers) },
        )
    }

    /// Lets the kernel answer the probes of other nodes, also without an agent, until the host
    /// reboots.
    pub fn answer_probes(&self) -> BoxFuture<'_, Result<(), NetworkError>> {
        Box::pin(async move {
            self.answers_probes.store(true, Ordering::Relaxed);
            self.ensure_probe_device(&self.pod_cidrs().await?).await
        })
    }

    async fn ensure_probe_device(&self, cidrs: &[IpNet]) -> Result<(), NetworkError> {
        for cidr in cidrs {
            probes::ensure_device(
                &self.netlink,
                *cidr,
                self.answers_probes.load(Ordering::Relaxed),
            )
            .await?;
        }
        Ok(())
    }

    /// Returns the probes for routes through trusted networks.
    pub fn route_probes(&self) -> BoxFuture<'_, Result<RouteProbes, NetworkError>> {
        Box::pin(
            async move { RouteProbes::open(self.netns.as_deref(), self.primary_cidr().await?) },
        )
    }

    /// Replaces the plain routes to other nodes' pods. A route that cannot be set does not affect
    /// the others, and a route of another program to the same network is left alone.
    pub fn set_routes<'a>(
        &'a self,
        wanted: &'a [PodRoute],
    ) -> BoxFuture<'a, Result<(), NetworkError>> {
        Box::pin(async move {
            let installed = routes::installed(&self.netlink).await?;
            let foreign = routes::foreign(&self.netlink).await?;
            let foreign = BTreeSet::from_iter(foreign.iter().map(|network| network.cidr));
            let wanted = BTreeSet::from_iter(
                wanted
                    .iter()
                    .copied()
                    .filter(|route| !foreign.contains(&route.cidr)),
            );
            let installed = BTreeSet::from_iter(installed);

            // Attempt every change, and return the first error.
            let mut outcome = Ok(());
            for route in installed.difference(&wanted) {
                outcome = outcome.and(
                    self.netlink
                        .delete_route(route.cidr, route.via, ROUTE_PROTOCOL)
                        .await,
                );
            }
            for route in wanted.difference(&installed) {
                outcome = outcome.and(
                    self.netlink
                        .add_route(route.cidr, route.via, ROUTE_PROTOCOL)
                        .await,
                );
            }
            Ok(outcome?)
        })
    }

    /// Removes everything but the pods' devices.
    pub fn remove(&self) -> BoxFuture<'_, Result<(), NetworkError>> {
        Box::pin(async move {
            self.pod_cidrs.write().await.clear();
            *self.firewall.write().await = None;
            self.source_filter.lock().await.remove().await?;
            self.cluster_filter.lock().await.remove().await?;
            hostfs::blocking::run(|| self.fence.remove())?;
            remove_exceptions_and_routes(self.netns.as_deref(), &self.netlink).await
        })
    }
}

/// Returns the addresses and routes in a network namespace (`None`: the current one) that are not
/// Orlop's.
pub fn host_networks(
    netns: Option<&Path>,
) -> BoxFuture<'_, Result<Vec<HostNetwork>, NetworkError>> {
    Box::pin(async move { Ok(routes::foreign(&Netlink::open(netns)?).await?) })
}

/// Removes the pod interfaces, routes and rules that an earlier agent has left in the node's
/// network namespace.
pub fn remove_leftovers(netns: Option<&Path>) -> BoxFuture<'_, Result<(), NetworkError>> {
    Box::pin(async move {
        let netlink = Netlink::open(netns)?;
        for link in netlink.links().await? {
            if is_pod_link(&link.name) {
                netlink.delete_link(&link.name).await?;
            }
        }
        SourceFilter::open(netns)?.remove().await?;
        ClusterFilter::open(netns)?.remove().await?;
        Fence::open(netns, &[])?.remove()?;
        remove_exceptions_and_routes(netns, &netlink).await
    })
}

async fn remove_exceptions_and_routes(
    netns: Option<&Path>,
    netlink: &Netlink,
) -> Result<(), NetworkError> {
    for route in routes::installed(netlink).await? {
        netlink
            .delete_route(route.cidr, route.via, ROUTE_PROTOCOL)
            .await?;
    }
    netlink.delete_link(probes::DEVICE).await?;
    let firewall = firewall::exceptions(netns, &[]);
    let removed = tokio::task::spawn_blocking(move || firewall.remove()).await;
    Ok(removed.map_err(NetError::of("remove the rules in other firewalls"))??)
}

/// Size in bytes of the IPv6 packets that each link carries (RFC 8200, section 5).
const IPV6_MIN_MTU: u32 = 1280;

/// Configures the pod's end of its veth pair. Idempotent.
async fn connect_pod_end(inside: &Netlink, ips: &[IpAddr]) -> Result<(), NetError> {
    let eth0 = inside.index_of("eth0").await?;
    let eth0 =
        eth0.ok_or_else(|| NetError::new("connect the pod", "its interface eth0 was removed"))?;
    inside.up(1).await?;
    inside.up(eth0).await?;

    for ip in ips {
        let gateway = if ip.is_ipv4() { GATEWAY_V4 } else { GATEWAY_V6 };
        inside
            .set_only_address(eth0, *ip, IpNet::from(*ip).prefix_len())
            .await?;
        inside.set_neighbour(eth0, gateway, GATEWAY_MAC).await?;
        // A node may not fragment IPv6 packets, so the first large datagram to each other node
        // would be lost.
        inside
            .set_onlink_default_route(eth0, gateway, ip.is_ipv6().then_some(IPV6_MIN_MTU))
            .await?;
    }
    Ok(())
}

/// Enables IP forwarding for the families of `cidrs`.
fn enable_forwarding(netns: Option<&Path>, cidrs: &[IpNet]) -> Result<(), NetError> {
    let enable = || {
        cidrs
            .iter()
            .try_for_each(|cidr| forwarding::enable(IpFamily::of(*cidr)))
    };
    hostnet::netns::run_in(netns, enable)
        .flatten()
        .map_err(NetError::of("enable IP forwarding"))
}

/// Lets the node's connections to a host port on 127.0.0.1 be routed to a pod. The source filter
/// drops what the pod itself sends to such an address.
fn route_loopback(netns: Option<&Path>, link: &str) {
    let setting = format!("/proc/sys/net/ipv4/conf/{link}/route_localnet");
    // The file can be read-only, for example in a container. Everything else works without it.
    if let Err(error) = hostnet::netns::run_in(netns, || std::fs::write(&setting, "1")).flatten() {
        tracing::debug!(setting, %error, "host ports of this pod will not work on loopback addresses");
    }
}

const LINK_PREFIX: &str = "orp";

/// Returns the name of the node's end of a pod's veth pair. Linux limits interface names to 15
/// characters.
fn link_name(sandbox: &str) -> String {
    format!("{LINK_PREFIX}{}", sandbox.get(..12).unwrap_or(sandbox))
}

fn is_pod_link(name: &str) -> bool {
    name.strip_prefix(LINK_PREFIX)
        .is_some_and(|id| id.len() == 12 && id.bytes().all(|b| b.is_ascii_hexdigit()))
}

/// Returns whether a network device was created for a pod or a node.
fn is_own_link(name: &str) -> bool {
    name.starts_with("orlop-") || is_pod_link(name)
}

/// Derives a locally administered MAC address from the IPs of a pod. So a reused pod IP has the
/// same MAC address, and neighbor table entries stay valid.
fn mac(ips: &[IpAddr]) -> Mac {
    let [a, b, c, d] = match ips.iter().min() {
        Some(IpAddr::V4(ip)) => ip.octets(),
        Some(IpAddr::V6(ip)) => (ip.to_bits() as u32).to_be_bytes(),
        None => [0; 4],
    };
    [0x0a, 0x58, a, b, c, d]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_name_fits_limit_and_is_recognised() {
        let name = link_name("0123456789abcdef0123456789abcdef");
        assert_eq!(name, "orp0123456789ab");
        assert!(name.len() <= 15 && is_pod_link(&name));
        assert!(!is_pod_link("orphan0") && !is_pod_link("eth0"));
    }
}
