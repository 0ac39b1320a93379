//! What the load balancer controller writes into the status of a Service, and the nodes read from it.
//!
//! Users can change the specification and the metadata of their Services, but not the status. So a node serves only the
//! addresses and ports of the status.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use formats::cidr::IpFamily;
use k8s_openapi::api::core::v1::{LoadBalancerIngress, Node, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use crate::condition::HasConditions as _;
use crate::object::Object;

/// Type of the condition that marks `status.loadBalancer` as written by Orlop.
pub const READY_CONDITION: &str = "orlop.dev/LoadBalancerReady";
/// Label of a Service that only reserves an address and ports for a Gateway, whose own sockets serve them.
pub const GATEWAY_LABEL: &str = "orlop.dev/gateway";
/// Ports of the nodes that no Service gets, even while nothing listens on them.
pub const RESERVED_PORTS: [(i32, &str); 7] = [
    (22, "SSH"),
    (6443, "the API server"),
    (10250, "the kubelet"),
    (
        crate::replication::PORT as i32,
        "the replication of volumes",
    ),
    (10257, "the controller manager"),
    (10259, "the scheduler"),
    (51843, "WireGuard"),
];
/// Range that the API server allocates node ports from.
pub const NODE_PORTS: RangeInclusive<i32> = 30000..=32767;
/// Maximum number of ports of a Service on the addresses of the nodes. Each needs a socket on every node.
pub const MAX_PORTS: usize = 100;
/// Label of nodes that do not serve load balancers.
const EXCLUDE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// Origin of the addresses of a load balancer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressSource {
    /// Each node serves the ports on its own address.
    Nodes,
    /// One address of the pool for each IP family, which one node announces.
    Pool,
}

impl AddressSource {
    /// Returns `ipMode` of the addresses. `Proxy` tells service proxies not to intercept connections to an address,
    /// because only its node knows whether another program has the port.
    pub fn ip_mode(self) -> &'static str {
        match self {
            AddressSource::Nodes => "Proxy",
            AddressSource::Pool => "VIP",
        }
    }

    /// Returns the origin of a Service's addresses. `None` if it has none, or if another controller assigned them.
    pub fn of(service: &Service) -> Option<AddressSource> {
        ready_condition(service)?;
        let mode = ingress(service).first()?.ip_mode.as_deref()?;
        [AddressSource::Nodes, AddressSource::Pool]
            .into_iter()
            .find(|source| source.ip_mode() == mode)
    }
}

/// Returns whether a Service has the type LoadBalancer.
pub fn is_load_balancer(service: &Service) -> bool {
    service.spec.as_ref().and_then(|spec| spec.type_.as_deref()) == Some("LoadBalancer")
}

/// Returns whether a Service has the label [`GATEWAY_LABEL`].
pub fn is_gateway(service: &Service) -> bool {
    service.label(GATEWAY_LABEL).is_some()
}

/// Returns whether `externalTrafficPolicy` is `Local`.
pub fn has_local_policy(service: &Service) -> bool {
    service
        .spec
        .as_ref()
        .and_then(|spec| spec.external_traffic_policy.as_deref())
        == Some("Local")
}

/// Returns the condition [`READY_CONDITION`].
pub fn ready_condition(service: &Service) -> Option<&Condition> {
    service.condition(READY_CONDITION)
}

/// Returns `status.loadBalancer.ingress`.
pub fn ingress(service: &Service) -> &[LoadBalancerIngress] {
    let status = service
        .status
        .as_ref()
        .and_then(|status| status.load_balancer.as_ref());
    status
        .and_then(|status| status.ingress.as_deref())
        .unwrap_or_default()
}

/// Returns the address of an item of [`ingress`].
pub fn ingress_address(ingress: &LoadBalancerIngress) -> Option<IpAddr> {
    ingress.ip.as_ref()?.parse().ok()
}

/// Returns protocol and number of the ports that the controller has assigned to a Service.
pub fn assigned_ports(service: &Service) -> impl Iterator<Item = (&str, i32)> {
    let ports = ingress(service)
        .first()
        .into_iter()
        .flat_map(|ingress| ingress.ports.iter().flatten());
    ports.map(|port| (port.protocol.as_str(), port.port))
}

/// Label of a node whose first `InternalIP`s, one for each IP family of the cluster, are addresses in the overlay network,
/// which only other nodes reach.
pub const OVERLAY_LABEL: &str = "orlop.dev/overlay";

/// Returns the overlay address of a node in a family, if it has one.
pub fn overlay_address(node: &Node, family: IpFamily) -> Option<IpAddr> {
    node.label(OVERLAY_LABEL)?;
    // A node has a pod CIDR for each family of the cluster. Its host can also have an address of another family.
    let families = node
        .spec
        .as_ref()
        .and_then(|spec| spec.pod_cidrs.as_ref())
        .map_or(1, Vec::len);
    internal_ips(node)
        .take(families.max(1))
        .find(|ip| family.has(*ip))
}

/// Returns the address of a node in the network of its host. Only a host without one has its overlay address.
pub fn host_address(node: &Node, family: IpFamily) -> Option<IpAddr> {
    let overlay = overlay_address(node, family);
    internal_ips(node)
        .filter(|ip| family.has(*ip))
        .min_by_key(|ip| Some(*ip) == overlay)
}

/// Returns a node's first `InternalIP` of a family, from which it connects to pods.
pub fn node_address(node: &Node, family: IpFamily) -> Option<IpAddr> {
    internal_ips(node).find(|ip| family.has(*ip))
}

/// Returns the `InternalIP`s of a node.
pub fn internal_ips(node: &Node) -> impl Iterator<Item = IpAddr> {
    let addresses = node
        .status
        .iter()
        .flat_map(|status| status.addresses.iter().flatten());
    addresses
        .filter(|address| address.type_ == "InternalIP")
        .filter_map(|address| address.address.parse().ok())
}

/// Returns whether a node is excluded from load balancers by its label.
pub fn is_excluded(node: &Node) -> bool {
    node.label(EXCLUDE_LABEL).is_some()
}
