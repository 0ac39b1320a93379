//! Macvlan interfaces, with addresses that expire and routes that depend on the source address.

use std::os::fd::RawFd;
use std::time::Duration;

use rtnetlink::packet_route::address::{AddressAttribute, AddressHeaderFlags, CacheInfo};
pub use rtnetlink::packet_route::link::MacVlanMode;
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage, RouteMetric};
use rtnetlink::{LinkMacVlan, LinkUnspec};

use super::{Mac, Netlink, Route, routes};
use crate::{IpNet, NetError};

/// Number of the routing table `main`.
pub const MAIN_TABLE: u32 = 254;
/// Lowest metric of [`Netlink::set_route`]. Other routes to the same destination are preferred, and never replaced.
const METRIC: u32 = 2000;
/// Name of a new interface. Old kernels refuse a name that exists in the network namespace of the parent.
const NEW_NAME: &str = "orlop-macvlan";

impl Netlink {
    /// Creates a macvlan interface that is down, and returns its index. `netns` and `inside` belong to its network namespace.
    /// With an `mtu` of 0, it has the MTU of the parent.
    pub async fn add_macvlan(
        &self,
        parent: u32,
        (name, mode, mtu): (&str, MacVlanMode, u32),
        (netns, inside): (RawFd, &Netlink),
    ) -> Result<u32, NetError> {
        let failed = "create a macvlan interface";
        let link = LinkMacVlan::new(NEW_NAME, parent, mode).setns_by_fd(netns);
        let link = if mtu > 0 { link.mtu(mtu) } else { link };
        inside.delete_link(NEW_NAME).await?;
        self.handle
            .link()
            .add(link.build())
            .execute()
            .await
            .map_err(NetError::of(failed))?;

        let index = inside
            .index_of(NEW_NAME)
            .await?
            .ok_or_else(|| NetError::new(failed, "it was removed"))?;
        let renamed = LinkUnspec::new_with_index(index).name(name).build();
        inside
            .handle
            .link()
            .set(renamed)
            .execute()
            .await
            .map_err(NetError::of(failed))?;
        Ok(index)
    }

    /// Gives a link a MAC address, and sets it up. Fails if another macvlan interface of its parent has that address.
    pub async fn up_with_mac(&self, index: u32, mac: Mac) -> Result<(), NetError> {
        let message = LinkUnspec::new_with_index(index)
            .address(mac.to_vec())
            .up()
            .build();
        let failed = "set the MAC address, which no other pod or container of the node may have";
        self.handle
            .link()
            .set(message)
            .execute()
            .await
            .map_err(NetError::of(failed))
    }

    /// Adds or renews an address with the route to its network. The kernel removes it after `seconds`, unless that is `u32::MAX`.
    pub async fn lease_address(
        &self,
        index: u32,
        address: IpNet,
        seconds: u32,
    ) -> Result<(), NetError> {
        let mut lifetime = CacheInfo::default();
        (lifetime.ifa_valid, lifetime.ifa_preferred) = (seconds, seconds);
        let mut request = self
            .handle
            .address()
            .add(index, address.addr(), address.prefix_len())
            .replace();
        request
            .message_mut()
            .attributes
            .push(AddressAttribute::CacheInfo(lifetime));
        request
            .execute()
            .await
            .map_err(NetError::of(format!("set address {address}")))
    }

    /// Waits for the duplicate address detection of an IPv6 address, for at most 5 seconds. Returns whether another
    /// host has the address.
    pub async fn is_duplicate(&self, address: IpNet) -> Result<bool, NetError> {
        for _ in 0..50 {
            let request = self
                .handle
                .address()
                .get()
                .set_address_filter(address.addr());
            let found = self
                .dump(|| request.execute())
                .await
                .map_err(NetError::of("list addresses"))?;
            let has = |flag| {
                found
                    .iter()
                    .any(|message| message.header.flags.contains(flag))
            };
            if has(AddressHeaderFlags::Dadfailed) || !has(AddressHeaderFlags::Tentative) {
                return Ok(has(AddressHeaderFlags::Dadfailed));
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(false)
    }

    /// Adds or replaces a route in a table. Its gateway needs no route of its own. Of two links, the older one is preferred.
    pub async fn set_route(&self, route: Route, table: u32) -> Result<(), NetError> {
        let link = route.link.unwrap_or_default();
        let builder = route.gateway.map_or_else(
            || routes::builder(route.to),
            |ip| routes::via(route.to, ip).onlink(),
        );
        let mut message = builder
            .output_interface(link)
            .table_id(table)
            .priority(METRIC.saturating_add(link))
            .build();
        message.attributes.extend(
            route
                .mtu
                .map(|mtu| RouteAttribute::Metrics(vec![RouteMetric::Mtu(mtu)])),
        );
        let request = self.handle.route().add(message).replace();
        request
            .execute()
            .await
            .map_err(NetError::of(format!("set the route to {}", route.to)))
    }

    /// Returns the index of the link that has the default route. IPv4 is preferred.
    pub async fn default_link(&self) -> Result<Option<u32>, NetError> {
        let is_default = |route: &RouteMessage| {
            route.header.destination_prefix_length == 0
                && u32::from(route.header.table) == MAIN_TABLE
        };
        let defaults = self.all_routes().await?.into_iter().filter(is_default);
        Ok(defaults
            .flat_map(|route| route.attributes)
            .find_map(|attribute| match attribute {
                RouteAttribute::Oif(index) => Some(index),
                _ => None,
            }))
    }
}
