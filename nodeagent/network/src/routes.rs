//! Reads from the kernel what [`network_core::routes::plan_routes`] needs, and changes the direct routes.

use std::collections::BTreeMap;
use std::net::IpAddr;

use hostnet::NetError;
use hostnet::links::Netlink;
use network_core::host_networks::HostNetwork;
use network_core::routes::{HostRoute, Path, PodRoute};

use crate::{NetworkError, ROUTE_PROTOCOL, ipv4, is_own_link, vxlan};

/// Returns the kernel's routes to the pods of other nodes.
pub async fn installed(netlink: &Netlink) -> Result<BTreeMap<PodRoute, Path>, NetError> {
    let device = netlink.index_of(vxlan::DEVICE).await?;
    let routes = netlink.routes(ROUTE_PROTOCOL).await?.into_iter().filter_map(|route| {
        let path = if route.link == device { Path::Vxlan } else { Path::Direct };
        Some((PodRoute { cidr: route.to.into(), via: route.gateway?.into() }, path))
    });
    Ok(routes.collect())
}

/// Returns the addresses and routes that are not Orlop's.
pub async fn foreign(netlink: &Netlink) -> Result<Vec<HostNetwork>, NetError> {
    let used = netlink.used_networks().await?.into_iter();
    let foreign =
        used.filter(|it| it.protocol != ROUTE_PROTOCOL && !it.link.as_deref().is_some_and(is_own_link));
    Ok(foreign.map(|it| HostNetwork { cidr: it.network.into(), device: it.link }).collect())
}

/// Returns the kernel's routes to the nodes of `routes`. A node to which there is none is not included, nor is one that
/// needs IPv6.
pub async fn host_routes(
    netlink: &Netlink,
    routes: &[PodRoute],
) -> Result<BTreeMap<IpAddr, HostRoute>, NetError> {
    let links = netlink.links().await?;
    let mut found = BTreeMap::new();
    for route in routes.iter().filter_map(|route| ipv4::route(*route).ok()) {
        let Some(chosen) = netlink.route_to(route.via).await? else { continue };
        let Some(link) = links.iter().find(|link| Some(link.index) == chosen.link) else { continue };
        let host_route = HostRoute {
            has_gateway: chosen.gateway.is_some(),
            is_ethernet: link.mac.is_some(),
            link_mtu: link.mtu,
            mtu: chosen.mtu,
        };
        found.insert(route.via.into(), host_route);
    }
    Ok(found)
}

/// Adds a direct route. Succeeds if it exists.
pub async fn add(netlink: &Netlink, route: PodRoute) -> Result<(), NetworkError> {
    let route = ipv4::route(route)?;
    Ok(netlink.add_route(route.cidr, route.via, ROUTE_PROTOCOL).await?)
}

/// Deletes a route. Succeeds if it does not exist.
pub async fn delete(netlink: &Netlink, route: PodRoute) -> Result<(), NetworkError> {
    let route = ipv4::route(route)?;
    Ok(netlink.delete_route(route.cidr, route.via, ROUTE_PROTOCOL).await?)
}
