//! Gateways as peers of policies (docs/adr/041-gateway-limits.md).
//!
//! Policies select a gateway as if it were a pod with [`GATEWAY_LABEL`] in [`GATEWAY_NAMESPACE`].
//!
//! The filter recognizes the local gateway by its user ID. It recognizes the gateway of another
//! node by its *identity*, a source address that nothing else uses. The node's address would not
//! do, because it is also the source of masqueraded connections to node ports.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use api_typed::load_balancer::node_address;
use api_typed::object::Object;
use formats::cidr::{IpFamily, IpNet, nth};
use k8s_openapi::api::core::v1::Node;

/// Namespace of the pod that a gateway counts as.
pub const GATEWAY_NAMESPACE: &str = "kube-system";
/// Label of that pod.
pub const GATEWAY_LABEL: (&str, &str) = ("app.kubernetes.io/name", "orlop-gateway");

/// Gateways of the cluster, as one node sees them.
#[derive(Clone, Debug, Default)]
pub struct Gateways {
    /// This node, once it has a pod CIDR.
    pub local: Option<GatewayNode>,
    /// The other nodes.
    pub remote: Vec<GatewayNode>,
    /// Endpoints to which the gateways send requests.
    pub endpoints: BTreeSet<SocketAddr>,
}

/// Addresses from which the gateway of a node connects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GatewayNode {
    /// Pod CIDR of the node.
    pub pod_cidr: IpNet,
    /// Main address of the node.
    pub address: Option<IpAddr>,
}

// === impl Gateways ===

impl Gateways {
    /// Describes the gateways of `nodes` for the node `own_name`. Pod CIDRs outside `cluster_cidr`
    /// are ignored.
    pub fn new<'a>(
        nodes: impl Iterator<Item = &'a Node>,
        own_name: &str,
        cluster_cidr: IpNet,
        endpoints: BTreeSet<SocketAddr>,
    ) -> Gateways {
        let mut gateways = Gateways {
            endpoints,
            ..Gateways::default()
        };
        for node in nodes {
            let gateway = GatewayNode::from_node(node, IpFamily::of(cluster_cidr))
                .filter(|gateway| cluster_cidr.contains(&gateway.pod_cidr));
            if node.name() == own_name {
                gateways.local = gateway;
            } else if let Some(gateway) = gateway {
                gateways.remote.push(gateway);
            }
        }
        gateways
    }
}

// === impl GatewayNode ===

impl GatewayNode {
    /// Returns `None` if the node has no pod CIDR of this family.
    pub fn from_node(node: &Node, family: IpFamily) -> Option<GatewayNode> {
        let spec = node.spec.as_ref()?;
        let cidrs = spec.pod_cidr.iter().chain(spec.pod_cidrs.iter().flatten());
        let pod_cidr = cidrs
            .filter_map(|cidr| cidr.parse::<IpNet>().ok())
            .find(|cidr| family.has(*cidr))?;
        Some(GatewayNode {
            pod_cidr,
            address: node_address(node, family),
        })
    }

    /// Returns the source address that identifies the gateway: the first one of the pod CIDR, which
    /// no pod gets.
    pub fn identity(&self) -> IpAddr {
        self.pod_cidr.network()
    }

    /// Whether IP blocks contain an address of the gateway: its identity, or one from which the
    /// node itself connects.
    pub(super) fn is_in(&self, ranges: &[RangeInclusive<IpAddr>]) -> bool {
        let addresses = [
            Some(self.identity()),
            self.pod_network_address(),
            self.address,
        ];
        addresses
            .iter()
            .flatten()
            .any(|address| contains(ranges, address))
    }

    /// Returns the node's own address in its pod CIDR.
    fn pod_network_address(&self) -> Option<IpAddr> {
        nth(self.pod_cidr, 1)
    }

    /// Whether the gateway needs source NAT to its identity in order to pass these IP blocks.
    ///
    /// Without NAT, its packets come from one of two addresses of the node, depending on whether
    /// they go through a tunnel. NAT is needed if the blocks allow the gateway, but not both
    /// addresses.
    pub(super) fn needs_identity_for(&self, ranges: &[RangeInclusive<IpAddr>]) -> bool {
        let sources = [self.pod_network_address(), self.address];
        let allows_all_sources = sources
            .iter()
            .all(|source| source.is_some_and(|address| contains(ranges, &address)));
        self.is_in(ranges) && !allows_all_sources
    }
}

fn contains(ranges: &[RangeInclusive<IpAddr>], address: &IpAddr) -> bool {
    ranges.iter().any(|range| range.contains(address))
}
