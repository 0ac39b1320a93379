//! Network device with the route to the service CIDR and the address of the cluster DNS.
//!
//! Connections of the node itself are routed before DNAT. Without this route, they would take the default route.

use std::net::Ipv4Addr;

use hostnet::links::Netlink;
use hostnet::{Ipv4Net, NetError};

/// Name of the device. It is a bridge without ports, because every host that runs pods supports bridges.
const DEVICE: &str = "orlop-services";
/// MAC address of the device, which no packet ever carries.
const MAC: [u8; 6] = [0x0a, 0x58, 0, 0, 0, 1];

/// Creates the device with the address `dns` and the route to `services`. Connections of the node itself get the source
/// address `node`. Leaves the route alone if it is that of another program.
pub async fn ensure_device(
    links: &Netlink,
    services: Ipv4Net,
    dns: Ipv4Addr,
    node: Option<Ipv4Addr>,
) -> Result<(), NetError> {
    let device = match links.index_of(DEVICE).await? {
        Some(device) => device,
        None => links.add_bridge(DEVICE, MAC).await?,
    };
    links.up(device).await?;
    links.add_address(device, dns, 32).await?;
    // The agent reports the overlap. DNAT works with any route.
    let used = links.used_networks().await?;
    if used.iter().any(|it| it.network == services && it.link.as_deref() != Some(DEVICE)) {
        return Ok(());
    }
    links.set_link_route(device, services, node).await
}

/// Removes the device and its routes.
pub async fn remove_device(links: &Netlink) -> Result<(), NetError> {
    links.delete_link(DEVICE).await
}
