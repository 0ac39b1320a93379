//! Computes the frontends, bound ports, announcements and health checks of a node for a Service of
//! type LoadBalancer.
//!
//! They depend on the [`AddressSource`] of the Service:
//!
//! - `Nodes`: each node serves the ports on its own addresses, and binds them.
//! - `Pool`: the Service has a virtual address, which one node announces.
//! - No source: another implementation has written the addresses to the status.

use std::collections::BTreeSet;
use std::net::IpAddr;

use api_typed::load_balancer::{
    AddressSource, assigned_ports, has_local_policy, ingress, ingress_address, is_gateway,
    is_load_balancer,
};
use api_typed::object::Object;
use formats::cidr::{IpFamily, IpNet};
use gateway_core::addresses::{self, SOURCE_RANGES_ANNOTATION};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};

use super::backends::{is_on, is_ready, is_serving_while_terminating};
use super::{
    AddressUse, BackendPool, Frontend, LocalNode, Protocol, ServiceRules, families, port_number,
};

/// Returns frontends that refuse connections, for the ports that a Service holds on an address of
/// the pool. They apply where [`rules`] has none, so the address never leads to the programs of the
/// node that announces it.
pub(super) fn closed_pool_ports(service: &Service) -> ServiceRules {
    let mut rules = ServiceRules::new();
    if AddressSource::of(service) == Some(AddressSource::Pool) {
        let closed = BackendPool {
            address_use: AddressUse::Pool,
            exclusive: true,
            ..BackendPool::default()
        };
        for address in virtual_addresses(service) {
            for (protocol, port) in held_ports(service) {
                let frontend = Frontend {
                    address,
                    protocol,
                    port,
                };
                rules.insert(frontend, closed.clone());
            }
        }
    }
    rules
}

/// Returns the frontends of a port on the load balancer's addresses of one family. `external` has
/// their backends.
pub(super) fn rules(
    service: &Service,
    family: IpFamily,
    (protocol, port): (Protocol, u16),
    external: &BackendPool,
    node: &LocalNode,
) -> ServiceRules {
    let source = AddressSource::of(service);
    let is_assigned =
        source.is_none() || held_ports(service).any(|assigned| assigned == (protocol, port));
    if !is_load_balancer(service) || !is_assigned {
        return ServiceRules::new();
    }

    let (addresses, pool) = match source {
        // The gateway binds these ports itself, so they need no rules.
        Some(AddressSource::Nodes) if is_gateway(service) => return ServiceRules::new(),
        Some(AddressSource::Nodes) => (node_addresses(service, node), external.clone()),
        Some(AddressSource::Pool) if is_gateway(service) => {
            // Accept only ports on which the gateway listens. Any user can label a Service as a
            // Gateway's, and could otherwise reach any program that listens on all addresses.
            let mut addresses = virtual_addresses(service);
            addresses.retain(|address| {
                protocol == Protocol::Tcp && gateway_may_listen(node, *address, port)
            });
            (
                addresses,
                BackendPool {
                    address_use: AddressUse::Gateway,
                    ..BackendPool::default()
                },
            )
        }
        Some(AddressSource::Pool) => (
            virtual_addresses(service),
            BackendPool {
                address_use: AddressUse::Pool,
                ..external.clone()
            },
        ),
        None => (virtual_addresses(service), external.clone()),
    };

    let mut rules = ServiceRules::new();
    for address in addresses {
        if !family.has(address) {
            continue;
        }
        let frontend = Frontend {
            address,
            protocol,
            port,
        };
        let source_ranges = source_ranges(service, address, node);
        let pool = BackendPool {
            source_ranges,
            exclusive: source.is_some(),
            ..pool.clone()
        };
        rules.insert(frontend, pool);
    }
    rules
}

/// Returns the addresses on which a node serves a load balancer that has no address of its own.
fn node_addresses(service: &Service, node: &LocalNode) -> Vec<IpAddr> {
    let main_addresses = &node.load_balancer_addresses;
    if main_addresses.is_empty() {
        return Vec::new();
    }

    let other_addresses = node
        .served_addresses()
        .filter(|address| !main_addresses.contains(address));
    in_families(
        service,
        main_addresses.iter().copied().chain(other_addresses),
    )
}

/// Returns `true` if the gateway listens on this socket, or if its sockets are unknown.
fn gateway_may_listen(node: &LocalNode, address: IpAddr, port: u16) -> bool {
    node.gateway_sockets
        .as_ref()
        .is_none_or(|sockets| sockets.contains(&(address, port).into()))
}

/// Returns the addresses that packets still have as their destination when they arrive at a node
/// (KEP-1860).
fn virtual_addresses(service: &Service) -> Vec<IpAddr> {
    let ingress = ingress(service)
        .iter()
        .filter(|ingress| ingress.ip_mode.as_deref() != Some("Proxy"));
    in_families(service, ingress.filter_map(ingress_address))
}

fn in_families(service: &Service, addresses: impl Iterator<Item = IpAddr>) -> Vec<IpAddr> {
    let families = families(service);
    addresses
        .filter(|address| families.contains(&IpFamily::of(*address)))
        .collect()
}

fn held_ports(service: &Service) -> impl Iterator<Item = (Protocol, u16)> {
    assigned_ports(service).filter_map(|(protocol, port)| {
        let protocol = Protocol::parse(Some(protocol))?;
        Some((protocol, port_number(port)?))
    })
}

/// Returns the networks that may connect to a load balancer; `None` if all may.
pub(crate) fn admitted_networks(service: &Service) -> Option<Vec<IpNet>> {
    let spec_ranges = service
        .spec
        .as_ref()?
        .load_balancer_source_ranges
        .as_deref();
    addresses::source_ranges(spec_ranges, service.annotation(SOURCE_RANGES_ANNOTATION))
}

/// Returns the networks that may connect to an address. Ranges that are invalid or of the other
/// family match no client.
fn source_ranges(service: &Service, address: IpAddr, node: &LocalNode) -> Option<Vec<IpNet>> {
    let mut ranges = admitted_networks(service)?;
    ranges.retain(|range| IpFamily::of(address).has(*range));

    // Connections of the announcing node come from the load balancer's address, so admit that
    // address if the node is admitted.
    let is_node_admitted = node
        .load_balancer_addresses
        .iter()
        .any(|node_address| ranges.iter().any(|range| range.contains(node_address)));
    if is_node_admitted {
        ranges.push(address.into());
    }
    Some(ranges)
}

/// Returns the frontends on the node's own addresses. The node must bind each before it redirects
/// connections, so that it takes no port from another program.
pub fn bound_frontends(service: &Service, node: &LocalNode) -> Vec<Frontend> {
    let ports = ports_on_nodes(service);
    let mut frontends = Vec::new();
    for address in node_addresses(service, node) {
        for &(protocol, port) in &ports {
            frontends.push(Frontend {
                address,
                protocol,
                port,
            });
        }
    }
    frontends
}

/// Returns the ports that a Service holds on the addresses of the nodes. The Service of a Gateway
/// holds none.
pub(crate) fn ports_on_nodes(service: &Service) -> Vec<(Protocol, u16)> {
    let is_on_nodes = AddressSource::of(service) == Some(AddressSource::Nodes);
    if is_on_nodes && is_load_balancer(service) && !is_gateway(service) {
        held_ports(service).collect()
    } else {
        Vec::new()
    }
}

/// Returns the addresses of the pool that the node may announce. With
/// `externalTrafficPolicy: Local`, it needs a ready endpoint in the family of the address, or a
/// terminating one if no node has a ready one.
pub fn announceable_addresses(
    service: &Service,
    slices: &[&EndpointSlice],
    node: &LocalNode,
) -> Vec<IpAddr> {
    let is_in_pool =
        is_load_balancer(service) && AddressSource::of(service) == Some(AddressSource::Pool);
    if !is_in_pool || node.load_balancer_addresses.is_empty() {
        return Vec::new();
    }

    let mut addresses = virtual_addresses(service);
    if has_local_policy(service) && !is_gateway(service) {
        addresses.retain(|address| {
            let family = IpFamily::of(*address);
            let mut local = endpoints(slices, family).filter(|endpoint| is_on(endpoint, node));
            if endpoints(slices, family).any(is_ready) {
                local.any(is_ready)
            } else {
                local.any(is_serving_while_terminating)
            }
        });
    }
    addresses
}

/// Returns the frontends of `healthCheckNodePort`: one for each family of the Service.
pub fn health_check_frontends(service: &Service) -> Vec<Frontend> {
    if !is_load_balancer(service) || !has_local_policy(service) {
        return Vec::new();
    }
    let port = service
        .spec
        .as_ref()
        .and_then(|spec| port_number(spec.health_check_node_port?));
    let Some(port) = port else {
        return Vec::new();
    };

    let frontend = |family: IpFamily| Frontend {
        address: family.unspecified(),
        protocol: Protocol::Tcp,
        port,
    };
    families(service).into_iter().map(frontend).collect()
}

/// Returns the number of ready endpoints on the node, which the health check of a family reports.
pub fn local_endpoints(slices: &[&EndpointSlice], family: IpFamily, node: &LocalNode) -> usize {
    let local =
        endpoints(slices, family).filter(|endpoint| is_on(endpoint, node) && is_ready(endpoint));
    local
        .filter_map(|endpoint| endpoint.addresses.first())
        .collect::<BTreeSet<_>>()
        .len()
}

fn endpoints<'a>(
    slices: &[&'a EndpointSlice],
    family: IpFamily,
) -> impl Iterator<Item = &'a Endpoint> {
    let slices = slices
        .iter()
        .filter(move |slice| slice.address_type == family.name());
    slices.flat_map(|slice| slice.endpoints.iter().flatten())
}
