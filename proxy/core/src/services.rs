//! Computes the frontends of a Service and their backends from its EndpointSlices.
//!
//! A [`Frontend`] is what clients connect to: a port on a cluster IP, an external IP, a load
//! balancer address or the node. Its [`BackendPool`] lists the endpoints that receive the
//! connections. The result differs between nodes, because traffic policies and topology hints
//! depend on the [`LocalNode`].

pub(crate) mod backends;
pub mod load_balancer;
pub mod localhost;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use api_typed::annotations::ALL_PORTS;
use api_typed::endpoints::HEADLESS_LABEL;
use api_typed::load_balancer::{has_local_policy, host_address, is_excluded, node_address};
use api_typed::object::Object;
use api_typed::service::{cluster_ips, ip_families};
use formats::cidr::{IpFamily, IpNet};
use k8s_openapi::api::core::v1::{Node, Service, ServiceSpec};
use k8s_openapi::api::discovery::v1::EndpointSlice;

use self::backends::{PortEndpoints, is_on_any};

/// Label with the zone of a node.
const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
/// Label of Services that another proxy implements.
const PROXY_NAME_LABEL: &str = "service.kubernetes.io/service-proxy-name";
/// Default of `sessionAffinityConfig.clientIP.timeoutSeconds`.
const DEFAULT_AFFINITY_SECONDS: u32 = 10_800;

/// Port of a frontend that stands for all ports of its address which have no other frontend. Its
/// backends have this port too, and get each connection on the port that the client has chosen.
pub const ANY_PORT: u16 = 0;

/// Transport of a frontend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[strum(serialize_all = "UPPERCASE")]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
    /// SCTP.
    Sctp,
}

impl Protocol {
    /// All protocols that a Service can have.
    pub const ALL: [Protocol; 3] = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp];

    /// Protocol number in the IP header.
    pub fn number(self) -> u8 {
        match self {
            Protocol::Tcp => 6,
            Protocol::Udp => 17,
            Protocol::Sctp => 132,
        }
    }

    /// Name in the API.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns the protocol with this name in the API; TCP by default.
    pub fn parse(name: Option<&str>) -> Option<Protocol> {
        Protocol::ALL
            .into_iter()
            .find(|protocol| protocol.name() == name.unwrap_or("TCP"))
    }
}

/// Address and port that clients connect to. A node port has the address 0.0.0.0 or `::`: all
/// addresses of the node in that family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Frontend {
    /// Service IP, external IP, address of a load balancer, or the unspecified address.
    pub address: IpAddr,
    /// Transport.
    pub protocol: Protocol,
    /// Port in host byte order, or [`ANY_PORT`].
    pub port: u16,
}

/// Address and port of an endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Backend {
    /// Address of the endpoint, normally a pod IP.
    pub address: IpAddr,
    /// Port in host byte order.
    pub port: u16,
    /// Whether the endpoint is on this node. Its replies then pass this node without masquerading.
    pub is_local: bool,
}

/// How a backend is selected for a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum SessionAffinity {
    /// At random for each connection.
    #[default]
    None,
    /// At random for the first connection of a client address (`sessionAffinity: ClientIP`). The
    /// client keeps this backend until it is removed, or until the client opens no connection for
    /// this number of seconds.
    ClientIp(u32),
}

/// How the address of a frontend is used, which decides what happens on its other ports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AddressUse {
    /// The address can have other uses, so connections to other ports are left alone.
    #[default]
    Shared,
    /// Like `Shared`, but a user has chosen the address. The frontend applies only if the node has
    /// that address, so that it cannot intercept connections to other hosts (CVE-2020-8554).
    HostIp,
    /// The address belongs to the load balancer pool, so connections to other ports are refused.
    /// Otherwise they would reach the programs of the node that announces it.
    Pool,
    /// Like `Pool`, but connections go to a socket of the announcing node instead of a backend.
    Gateway,
    /// Like `Shared`, but connections go to a socket of the proxy instead of a backend. See
    /// [`localhost`].
    Localhost,
}

/// Backends of one frontend.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackendPool {
    /// Backends without duplicates. If empty, connections are refused, or dropped if another node
    /// could serve them.
    pub backends: Vec<Backend>,
    /// Backends for connections of pods and of the node itself, to which
    /// `externalTrafficPolicy: Local` does not apply. If empty, these use `backends` too.
    pub internal_backends: Vec<Backend>,
    /// How a backend is selected for a connection.
    pub selection: SessionAffinity,
    /// Replace the client's address with the node's if the backend is on another node, so that
    /// replies return through the node that did the DNAT.
    pub masquerade: bool,
    /// Whether this address and port were allocated to one service only. Others can still claim the
    /// same address and port as an external IP or a host port, but do not get it.
    pub exclusive: bool,
    /// Networks of the clients that may connect. `None`: all.
    pub source_ranges: Option<Vec<IpNet>>,
    /// What else the address is used for.
    pub address_use: AddressUse,
}

/// All frontends of one Service on one node, with their backends.
pub type ServiceRules = BTreeMap<Frontend, BackendPool>;

/// What the rules of a node depend on, besides Services and their endpoints.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalNode {
    /// Name of the Node object.
    pub name: String,
    /// Zone, for topology hints.
    pub zone: Option<String>,
    /// Main IPv4 address, unless it is a loopback address.
    pub address: Option<Ipv4Addr>,
    /// Main address of each family on which the node serves load balancers. Empty if it serves
    /// none.
    pub load_balancer_addresses: Vec<IpAddr>,
    /// Each `InternalIP` and `ExternalIP` in the status of the Node. Empty if it serves no load
    /// balancers.
    pub listed_addresses: BTreeSet<IpAddr>,
    /// Addresses that the host has.
    pub host_addresses: BTreeSet<IpAddr>,
    /// Addresses on which the node's gateway listens. `None` if they are unknown.
    pub gateway_sockets: Option<BTreeSet<SocketAddr>>,
    /// Nodes that have stopped answering the probes of this one. Their endpoints are used only if
    /// there is no other.
    pub unreachable_nodes: BTreeSet<String>,
}

impl LocalNode {
    /// Describes the node `name`, whose object may not exist yet.
    pub fn new(name: &str, node: Option<&Node>) -> LocalNode {
        let mut local = LocalNode {
            name: name.to_owned(),
            ..LocalNode::default()
        };
        let Some(node) = node else {
            return local;
        };

        local.zone = node.label(ZONE_LABEL).map(str::to_owned);
        if let Some(IpAddr::V4(address)) = node_address(node, IpFamily::V4)
            && !address.is_loopback()
        {
            local.address = Some(address);
        }

        // The other addresses matter only if the node serves load balancers.
        if is_excluded(node) {
            return local;
        }
        local.load_balancer_addresses = IpFamily::ALL
            .into_iter()
            .filter_map(|family| host_address(node, family))
            .collect();
        if let Some(status) = &node.status
            && let Some(entries) = &status.addresses
        {
            local.listed_addresses = entries
                .iter()
                .filter(|entry| matches!(entry.type_.as_str(), "InternalIP" | "ExternalIP"))
                .filter_map(|entry| entry.address.parse().ok())
                .collect();
        }
        local
    }

    /// Returns the addresses for Gateways and load balancers: the addresses that the Node lists,
    /// unless they are behind NAT. Any other address of the host may be public without anybody
    /// having asked for that.
    pub fn served_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.listed_addresses
            .intersection(&self.host_addresses)
            .copied()
    }
}

/// Returns the backends of a Service's port on a node, for the traffic policy `Cluster`. A
/// dual-stack pod counts once: IPv6 is used only without IPv4 backends.
pub fn cluster_backends(
    port_name: &str,
    slices: &[&EndpointSlice],
    node: &LocalNode,
) -> Vec<Backend> {
    for family in IpFamily::ALL {
        let backends = PortEndpoints::new(port_name, family, slices, node).cluster_wide();
        if !backends.is_empty() {
            return backends;
        }
    }
    Vec::new()
}

/// Returns the IP families of a Service. It is served in no other one, whatever addresses it lists.
pub fn families(service: &Service) -> BTreeSet<IpFamily> {
    ip_families(service)
        .into_iter()
        .chain(cluster_ips(service).map(IpFamily::of))
        .collect()
}

/// Returns the addresses of the endpoints that are on one of `nodes`.
pub fn addresses_on(slice: &EndpointSlice, nodes: &BTreeSet<String>) -> Vec<IpAddr> {
    let endpoints = slice
        .endpoints
        .iter()
        .flatten()
        .filter(|endpoint| is_on_any(endpoint, nodes));
    addresses(endpoints.flat_map(|endpoint| &endpoint.addresses)).collect()
}

/// Computes the frontends of a Service on a node, in each of its families. Backends have the family
/// of their frontend.
///
/// Follows <https://kubernetes.io/docs/reference/networking/virtual-ips/>: traffic goes to ready
/// endpoints; if there are none, to endpoints that are terminating but still serving. If
/// `internalTrafficPolicy` or `externalTrafficPolicy` is `Local`, only endpoints on this node
/// count. Like kube-proxy, it ignores what is labeled as headless or for another proxy.
///
/// The caller must remove each frontend in [`load_balancer::bound_frontends`] that it cannot bind.
pub fn build_service_rules(
    service: &Service,
    slices: &[&EndpointSlice],
    node: &LocalNode,
) -> ServiceRules {
    let mut rules = load_balancer::closed_pool_ports(service);
    let Some(spec) = &service.spec else {
        return rules;
    };
    if spec.type_.as_deref() == Some("ExternalName") || service.label(PROXY_NAME_LABEL).is_some() {
        return rules;
    }

    let mut slices = slices.to_vec();
    slices.retain(|slice| slice.label(HEADLESS_LABEL).is_none());

    for family in families(service) {
        for port in spec.ports.iter().flatten() {
            let Some(protocol) = Protocol::parse(port.protocol.as_deref()) else {
                continue;
            };
            let Some(number) = port_number(port.port) else {
                continue;
            };

            let frontend = |address| Frontend {
                address,
                protocol,
                port: number,
            };
            let port_name = port.name.as_deref().unwrap_or_default();
            let endpoints = PortEndpoints::new(port_name, family, &slices, node);
            let external_backends = external_pool(service, spec, &endpoints);

            // Add a frontend for each external IP, load balancer address, node port and cluster IP.
            for address in addresses(spec.external_ips.iter().flatten()) {
                if family.has(address) {
                    rules
                        .entry(frontend(address))
                        .or_insert_with(|| external_backends.clone());
                }
            }
            rules.extend(load_balancer::rules(
                service,
                family,
                (protocol, number),
                &external_backends,
                node,
            ));
            if let Some(port) = port.node_port.and_then(port_number) {
                let node_port = Frontend {
                    address: family.unspecified(),
                    protocol,
                    port,
                };
                let pool = BackendPool {
                    exclusive: true,
                    ..external_backends
                };
                rules.insert(node_port, pool);
            }
            for address in cluster_ips(service).filter(|address| family.has(*address)) {
                let pool = cluster_ip_pool(service, spec, &endpoints);
                rules.insert(frontend(address), pool);
            }
        }
    }

    if has_all_ports(service) {
        for address in cluster_ips(service) {
            let endpoints = PortEndpoints::any_port(IpFamily::of(address), &slices, node);
            let pool = cluster_ip_pool(service, spec, &endpoints);
            for protocol in [Protocol::Tcp, Protocol::Udp] {
                let frontend = Frontend {
                    address,
                    protocol,
                    port: ANY_PORT,
                };
                rules.insert(frontend, pool.clone());
            }
        }
    }
    rules
}

/// Returns whether the cluster IP of a Service also forwards the ports that it does not declare.
pub fn has_all_ports(service: &Service) -> bool {
    service.annotation(ALL_PORTS) == Some("true")
}

/// Returns the backends for traffic from outside the cluster, by `externalTrafficPolicy`.
fn external_pool(service: &Service, spec: &ServiceSpec, endpoints: &PortEndpoints) -> BackendPool {
    let mut pool = BackendPool {
        selection: session_affinity(spec),
        ..BackendPool::default()
    };
    if has_local_policy(service) {
        pool.backends = endpoints.local();
        pool.internal_backends = endpoints.cluster_wide();
    } else {
        pool.backends = endpoints.cluster_wide();
        pool.masquerade = true;
    }
    pool
}

/// Returns the backends of a cluster IP, by `internalTrafficPolicy`.
fn cluster_ip_pool(
    service: &Service,
    spec: &ServiceSpec,
    endpoints: &PortEndpoints,
) -> BackendPool {
    let has_local_internal_policy = spec.internal_traffic_policy.as_deref() == Some("Local");
    let mut backends = if has_local_internal_policy {
        endpoints.local()
    } else {
        endpoints.cluster_wide()
    };

    // A Service with all ports imitates Docker, so it falls back to pods that are not ready. In
    // Docker, a container is reachable before it is healthy, and its health check may depend on
    // that.
    if backends.is_empty() && has_all_ports(service) {
        backends = endpoints.not_terminating();
        if has_local_internal_policy {
            backends.retain(|backend| backend.is_local);
        }
    }

    BackendPool {
        backends,
        exclusive: true,
        selection: session_affinity(spec),
        ..BackendPool::default()
    }
}

fn session_affinity(spec: &ServiceSpec) -> SessionAffinity {
    if spec.session_affinity.as_deref() != Some("ClientIP") {
        return SessionAffinity::None;
    }

    let config = spec
        .session_affinity_config
        .as_ref()
        .and_then(|config| config.client_ip.as_ref());
    let seconds = config.and_then(|config| u32::try_from(config.timeout_seconds?).ok());
    SessionAffinity::ClientIp(
        seconds
            .filter(|seconds| *seconds > 0)
            .unwrap_or(DEFAULT_AFFINITY_SECONDS),
    )
}

/// Parses IP addresses, and skips other values such as `None` and the empty string.
pub(crate) fn addresses<'a>(
    texts: impl Iterator<Item = &'a String>,
) -> impl Iterator<Item = IpAddr> {
    texts.filter_map(|text| text.parse().ok())
}

pub(crate) fn port_number(port: i32) -> Option<u16> {
    u16::try_from(port).ok().filter(|port| *port > 0)
}
