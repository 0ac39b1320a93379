//! Makes the address pool of a local cluster reachable from the host.

use std::net::IpAddr;

use anyhow::{Context, Result, bail, ensure};
use formats::cidr::{IpNet, overlap};
use hostnet::links::Netlink;
use pod_network::local_network::LocalNetwork;

use server_process::service_args::LoadBalancerArgs;

/// Routes the pool to the bridge of the nodes, where they announce its addresses. The kernel removes the routes with
/// the bridge.
///
/// # Errors
/// When the host uses addresses of the pool.
pub async fn add(network: &LocalNetwork, arguments: &LoadBalancerArgs) -> Result<()> {
    let pool: Vec<IpNet> = arguments.pool_networks().collect();
    if pool.is_empty() {
        return Ok(());
    }
    let host = Netlink::open(None)?;
    let bridge = host
        .index_of(&network.bridge)
        .await?
        .context("the bridge of the nodes was removed")?;
    let bridge_ip = IpAddr::from(network.bridge_ip);
    let subnet = IpNet::new(bridge_ip, network.prefix)?.trunc();
    let mut used = host.route_destinations().await?;
    // A more specific route does no harm to the routes of a VPN, which split the default route.
    used.retain(|route| route.prefix_len() > 8 && !subnet.contains(route));
    for part in &pool {
        ensure!(
            !part.contains(&bridge_ip),
            "--load-balancer-pool contains {bridge_ip}, the address of this host; choose other addresses"
        );
        if subnet.contains(part) {
            continue;
        }
        if let Some(route) = used.iter().find(|route| overlap(**route, *part)) {
            bail!(
                "--load-balancer-pool overlaps {route}, which this host has a route to; choose other addresses"
            );
        }
        host.set_link_route(bridge, *part, Some(bridge_ip)).await?;
    }
    Ok(())
}
