//! What a node does for a Service of type LoadBalancer: frontends, bound ports, announcements and health checks.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use api_typed::load_balancer::{
    AddressSource, assigned_ports, has_local_policy, ingress, ingress_address, is_gateway, is_load_balancer,
};
use api_typed::object::Object;
use gateway_core::addresses::{self, SOURCE_RANGES_ANNOTATION};
use ipnet::{IpNet, Ipv4Net};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};

use super::backends::{is_on, is_ready, is_serving_while_terminating};
use super::{AddressUse, BackendPool, Frontend, LocalNode, Protocol, ServiceRules, port_number};

/// Returns frontends that refuse connections, for the ports that a Service holds on an address of the pool. They apply
/// where [`rules`] has none, so the address never leads to the programs of the node that announces it.
pub(super) fn closed_pool_ports(service: &Service) -> ServiceRules {
    let mut rules = ServiceRules::new();
    if AddressSource::of(service) == Some(AddressSource::Pool) {
        let closed = BackendPool { address_use: AddressUse::Pool, exclusive: true, ..BackendPool::default() };
        for address in virtual_addresses(service) {
            rules.extend(
                ports(service).map(|(protocol, port)| (Frontend { address, protocol, port }, closed.clone())),
            );
        }
    }
    rules
}

/// Returns the frontends of a port on the addresses of the load balancer. `external` has their backends.
pub(super) fn rules(
    service: &Service,
    (protocol, port): (Protocol, u16),
    external: &BackendPool,
    node: &LocalNode,
) -> ServiceRules {
    let source = AddressSource::of(service);
    let is_assigned = source.is_none() || ports(service).any(|assigned| assigned == (protocol, port));
    if !is_load_balancer(service) || !is_assigned {
        return ServiceRules::new();
    }
    let (addresses, pool) = match (source, is_gateway(service)) {
        (Some(AddressSource::Nodes), true) => return ServiceRules::new(),
        (Some(AddressSource::Nodes), false) => (own_addresses(node), external.clone()),
        (Some(AddressSource::Pool), true) => {
            // Any user can set the label, and a program that listens on all addresses would get the connections.
            let mut addresses = virtual_addresses(service);
            addresses.retain(|address| protocol == Protocol::Tcp && gateway_may_listen(node, *address, port));
            (addresses, BackendPool { address_use: AddressUse::Gateway, ..BackendPool::default() })
        }
        (Some(AddressSource::Pool), false) => {
            (virtual_addresses(service), BackendPool { address_use: AddressUse::Pool, ..external.clone() })
        }
        (None, _) => (virtual_addresses(service), external.clone()),
    };
    let rule = |address: Ipv4Addr| {
        let source_ranges = source_ranges(service, address, node);
        let pool = BackendPool { source_ranges, exclusive: source.is_some(), ..pool.clone() };
        (Frontend { address, protocol, port }, pool)
    };
    addresses.into_iter().map(rule).collect()
}

/// Returns the IPv4 addresses on which a node serves the load balancers that have no address of their own.
fn own_addresses(node: &LocalNode) -> Vec<Ipv4Addr> {
    let Some(main) = node.load_balancer_address else { return Vec::new() };
    let others = node.served_addresses().filter_map(|address| match address {
        IpAddr::V4(address) if address != main => Some(address),
        _ => None,
    });
    std::iter::once(main).chain(others).collect()
}

fn gateway_may_listen(node: &LocalNode, address: Ipv4Addr, port: u16) -> bool {
    node.gateway_sockets.as_ref().is_none_or(|sockets| sockets.contains(&(address, port).into()))
}

/// Returns the addresses that packets still have as their destination when they arrive at a node (KEP-1860).
fn virtual_addresses(service: &Service) -> Vec<Ipv4Addr> {
    let ingress = ingress(service).iter().filter(|ingress| ingress.ip_mode.as_deref() != Some("Proxy"));
    ingress.filter_map(ingress_address).collect()
}

fn ports(service: &Service) -> impl Iterator<Item = (Protocol, u16)> {
    assigned_ports(service)
        .filter_map(|(protocol, port)| Protocol::parse(Some(protocol)).zip(port_number(port)))
}

/// Returns the networks that may connect to a load balancer; `None` if all may.
pub(crate) fn admitted_networks(service: &Service) -> Option<Vec<IpNet>> {
    let field = service.spec.as_ref()?.load_balancer_source_ranges.as_deref();
    addresses::source_ranges(field, service.annotation(SOURCE_RANGES_ANNOTATION))
}

/// Returns the networks that may connect to an address. Ranges that are invalid or for IPv6 match no client.
fn source_ranges(service: &Service, address: Ipv4Addr, node: &LocalNode) -> Option<Vec<Ipv4Net>> {
    let ipv4 = |range: IpNet| if let IpNet::V4(range) = range { Some(range) } else { None };
    let mut ranges: Vec<Ipv4Net> = admitted_networks(service)?.into_iter().filter_map(ipv4).collect();
    // Connections of the announcing node come from the address itself.
    if node.load_balancer_address.is_some_and(|own| ranges.iter().any(|range| range.contains(&own))) {
        ranges.push(address.into());
    }
    Some(ranges)
}

/// Returns the frontends on the node's own addresses. The node must bind each before it redirects connections, so that
/// it takes no port from another program.
pub fn bound_frontends(service: &Service, node: &LocalNode) -> Vec<Frontend> {
    let ports = ports_on_nodes(service);
    let on = |address| ports.iter().map(move |&(protocol, port)| Frontend { address, protocol, port });
    own_addresses(node).into_iter().flat_map(on).collect()
}

/// Returns the ports that a Service holds on the addresses of the nodes, unless it is that of a Gateway.
pub(crate) fn ports_on_nodes(service: &Service) -> Vec<(Protocol, u16)> {
    let is_on_nodes = AddressSource::of(service) == Some(AddressSource::Nodes);
    if is_on_nodes && is_load_balancer(service) && !is_gateway(service) {
        ports(service).collect()
    } else {
        Vec::new()
    }
}

/// Returns the address of the pool that the node may announce. With `externalTrafficPolicy: Local`, it needs a ready
/// endpoint, or a terminating one if no node has a ready one.
pub fn announceable_address(
    service: &Service,
    slices: &[&EndpointSlice],
    node: &LocalNode,
) -> Option<Ipv4Addr> {
    node.load_balancer_address?;
    if !is_load_balancer(service) || AddressSource::of(service) != Some(AddressSource::Pool) {
        return None;
    }
    if has_local_policy(service) && !is_gateway(service) {
        let is_usable = if endpoints(slices).any(is_ready) { is_ready } else { is_serving_while_terminating };
        endpoints(slices).find(|endpoint| is_on(endpoint, node) && is_usable(endpoint))?;
    }
    ingress(service).first().and_then(ingress_address)
}

/// Returns the frontend of `healthCheckNodePort`.
pub fn health_check_frontend(service: &Service) -> Option<Frontend> {
    let port = port_number(service.spec.as_ref()?.health_check_node_port?)?;
    let frontend = Frontend { address: Ipv4Addr::UNSPECIFIED, protocol: Protocol::Tcp, port };
    (is_load_balancer(service) && has_local_policy(service)).then_some(frontend)
}

/// Returns the number of ready endpoints on the node, which a health check reports.
pub fn local_endpoints(slices: &[&EndpointSlice], node: &LocalNode) -> usize {
    let local = endpoints(slices).filter(|endpoint| is_on(endpoint, node) && is_ready(endpoint));
    local.filter_map(|endpoint| endpoint.addresses.first()).collect::<BTreeSet<_>>().len()
}

fn endpoints<'a>(slices: &[&'a EndpointSlice]) -> impl Iterator<Item = &'a Endpoint> {
    slices.iter().flat_map(|slice| slice.endpoints.iter().flatten())
}
