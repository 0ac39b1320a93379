//! Network device with the routes to the service CIDRs and the addresses of the cluster DNS.
//!
//! Connections of the node itself are routed before DNAT. Without this route, they would take the default route.

use std::net::IpAddr;

use formats::cidr::{IpFamily, IpNet};
use hostnet::NetError;
use hostnet::links::Netlink;

use crate::ClusterCidrs;

/// Name of the device. It is a bridge without ports, because every host that runs pods supports bridges.
pub const DEVICE: &str = "orlop-services";
/// MAC address of the device, which no packet ever carries.
const MAC: [u8; 6] = [0x0a, 0x58, 0, 0, 0, 1];

/// Creates the device with the address `dns` and the route to `services`. Connections of the node itself get the source
/// address `node`. Leaves the route alone if it is that of another program.
pub async fn ensure_device(
    links: &Netlink,
    services: IpNet,
    dns: IpAddr,
    node: Option<IpAddr>,
) -> Result<(), NetError> {
    let device = match links.index_of(DEVICE).await? {
        Some(device) => device,
        None => links.add_bridge(DEVICE, MAC).await?,
    };
    links.up(device).await?;
    links
        .add_address(device, dns, IpNet::from(dns).prefix_len())
        .await?;
    // The agent reports the overlap. DNAT works with any route.
    let used = links.used_networks().await?;
    if used
        .iter()
        .any(|it| it.network == services && it.link.as_deref() != Some(DEVICE))
    {
        return Ok(());
    }
    links.set_link_route(device, services, node).await
}

/// Routes to the additional ServiceCIDRs.
pub struct AdditionalRoutes {
    links: Netlink,
    /// Destinations on the device that [`ensure_device`] has added.
    fixed: Vec<IpNet>,
    /// Source address of each family.
    node: Vec<IpAddr>,
    /// Ranges whose routes are set. `None`: unknown, a previous process may have left some.
    applied: Option<Vec<IpNet>>,
}

impl AdditionalRoutes {
    /// Takes the arguments of [`ensure_device`] for all families.
    pub fn new(links: Netlink, cidrs: &[ClusterCidrs], node: Vec<IpAddr>) -> Self {
        let fixed = cidrs
            .iter()
            .flat_map(|it| [it.services, it.dns.into()])
            .collect();
        Self {
            links,
            fixed,
            node,
            applied: None,
        }
    }

    /// Adds the routes to `ranges`, and deletes those to former ranges. Leaves the routes of other programs alone.
    pub async fn set(&mut self, ranges: &[IpNet]) -> Result<(), NetError> {
        if self.applied.as_deref() == Some(ranges) {
            return Ok(());
        }
        self.applied = None;
        let Some(device) = self.links.index_of(DEVICE).await? else {
            return Ok(());
        };
        let mut used = self.links.used_networks().await?;
        // The kernel has added these.
        used.retain(
            |it| !matches!(it.network.addr(), IpAddr::V6(ip) if ip.is_unicast_link_local()),
        );
        let (own, foreign): (Vec<_>, Vec<_>) = used
            .into_iter()
            .partition(|it| it.link.as_deref() == Some(DEVICE));
        for range in ranges
            .iter()
            .filter(|range| !foreign.iter().any(|it| it.network == **range))
        {
            self.links
                .set_link_route(device, *range, IpFamily::of(*range).first(&self.node))
                .await?;
        }
        for route in own
            .iter()
            .filter(|it| !ranges.contains(&it.network) && !self.fixed.contains(&it.network))
        {
            self.links.delete_link_route(device, route.network).await?;
        }
        self.applied = Some(ranges.to_vec());
        Ok(())
    }
}
