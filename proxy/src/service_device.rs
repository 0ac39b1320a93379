//! Network device with the routes to the service CIDRs and the addresses of the cluster DNS.
//!
//! Connections of the node itself are routed before DNAT. Without this route, they would take the
//! default route.

use std::net::IpAddr;

use formats::cidr::{IpFamily, IpNet};
use hostnet::NetError;
use hostnet::links::Netlink;

use crate::ClusterCidrs;

/// Name of the device. It is a bridge without ports, because every host that runs pods supports
/// bridges.
pub const DEVICE: &str = "orlop-services";
/// MAC address of the device, which no packet ever carries.
const MAC: [u8; 6] = [0x0a, 0x58, 0, 0, 0, 1];

/// Creates the device with the address `dns` and the route to `services`. Connections of the node
/// itself get the source address `source_address`. Leaves the route alone if another program owns
/// it.
///
/// # Errors
/// If the kernel rejects the device, its address or the route.
pub async fn ensure_device(
    links: &Netlink,
    services: IpNet,
    dns: IpAddr,
    source_address: Option<IpAddr>,
) -> Result<(), NetError> {
    let device = match links.index_of(DEVICE).await? {
        Some(device) => device,
        None => links.add_bridge(DEVICE, MAC).await?,
    };
    links.up(device).await?;
    links
        .add_address(device, dns, IpNet::from(dns).prefix_len())
        .await?;

    // DNAT works with any route, so an existing route can stay. The agent reports the overlap.
    let routes = links.used_networks().await?;
    if routes
        .iter()
        .any(|route| route.network == services && route.link.as_deref() != Some(DEVICE))
    {
        return Ok(());
    }
    links.set_link_route(device, services, source_address).await
}

/// Routes to the additional ServiceCIDRs.
pub struct AdditionalRoutes {
    links: Netlink,
    /// Destinations on the device that [`ensure_device`] has added.
    base_networks: Vec<IpNet>,
    /// Source address of each family.
    node_addresses: Vec<IpAddr>,
    /// Ranges whose routes are set. `None`: unknown, a previous process may have left some.
    applied: Option<Vec<IpNet>>,
}

impl AdditionalRoutes {
    /// Takes the arguments of [`ensure_device`] for all families.
    pub fn new(links: Netlink, cidrs: &[ClusterCidrs], node_addresses: Vec<IpAddr>) -> Self {
        let base_networks = cidrs
            .iter()
            .flat_map(|cidrs| [cidrs.services, cidrs.dns.into()])
            .collect();
        Self {
            links,
            base_networks,
            node_addresses,
            applied: None,
        }
    }

    /// Adds the routes to `ranges`, and deletes the routes to former ranges. Leaves the routes of
    /// other programs alone.
    ///
    /// # Errors
    /// If the routes cannot be read or changed. The next call tries again.
    pub async fn set(&mut self, ranges: &[IpNet]) -> Result<(), NetError> {
        if self.applied.as_deref() == Some(ranges) {
            return Ok(());
        }
        self.applied = None;
        let Some(device) = self.links.index_of(DEVICE).await? else {
            return Ok(());
        };

        // Ignore link-local routes, which the kernel adds by itself.
        let mut routes = self.links.used_networks().await?;
        routes.retain(|route| match route.network.addr() {
            IpAddr::V4(_) => true,
            IpAddr::V6(address) => !address.is_unicast_link_local(),
        });
        let (device_routes, foreign_routes): (Vec<_>, Vec<_>) = routes
            .into_iter()
            .partition(|route| route.link.as_deref() == Some(DEVICE));

        for &range in ranges {
            if foreign_routes.iter().any(|route| route.network == range) {
                continue;
            }
            let source = IpFamily::of(range).first(&self.node_addresses);
            self.links.set_link_route(device, range, source).await?;
        }
        for route in device_routes {
            if !ranges.contains(&route.network) && !self.base_networks.contains(&route.network) {
                self.links.delete_link_route(device, route.network).await?;
            }
        }

        self.applied = Some(ranges.to_vec());
        Ok(())
    }
}
