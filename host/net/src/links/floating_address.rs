//! Addresses that move between the hosts of an Ethernet network.

use std::net::IpAddr;

use formats::cidr::IpNet;
use futures::TryStreamExt;
use futures::future::BoxFuture;
use rtnetlink::packet_route::address::{AddressAttribute, AddressFlags, CacheInfo};
use rtnetlink::packet_route::link::{LinkAttribute, LinkFlags};

use super::{Mac, Netlink, ignore_code};
use crate::NetError;

/// State of an Ethernet device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EthernetLink {
    /// MAC address.
    pub mac: Mac,
    /// Whether the device is up and connected.
    pub has_carrier: bool,
}

impl Netlink {
    /// Returns the index of the link that has an address.
    pub fn link_with_address(&self, ip: IpAddr) -> BoxFuture<'_, Result<Option<u32>, NetError>> {
        Box::pin(async move {
            let request = self.handle.address().get().set_address_filter(ip);
            let found = self
                .dump(|| request.execute())
                .await
                .map_err(NetError::of("list addresses"))?;
            Ok(found.first().map(|message| message.header.index))
        })
    }

    /// Returns the state of a link. `None` if it has no MAC address, like a WireGuard device.
    pub async fn ethernet_link(&self, index: u32) -> Result<Option<EthernetLink>, NetError> {
        let mut found = self.handle.link().get().match_index(index).execute();
        let link = found
            .try_next()
            .await
            .map_err(NetError::of("read the state of a network device"))?;
        Ok(link.and_then(|link| {
            let mac = link
                .attributes
                .iter()
                .find_map(|attribute| match attribute {
                    LinkAttribute::Address(bytes) => Mac::try_from(bytes.as_slice()).ok(),
                    _ => None,
                })?;
            Some(EthernetLink {
                mac,
                has_carrier: link.header.flags.contains(LinkFlags::LowerUp),
            })
        }))
    }

    /// Adds or renews a single address. The kernel removes it unless it is renewed within `seconds`.
    ///
    /// An IPv6 address works at once, without duplicate address detection. It is deprecated, so that the host does not
    /// choose it as the source of its own connections.
    pub async fn set_floating_address(
        &self,
        index: u32,
        ip: IpAddr,
        seconds: u32,
    ) -> Result<(), NetError> {
        let mut lifetime = CacheInfo::default();
        (lifetime.ifa_valid, lifetime.ifa_preferred) =
            (seconds, if ip.is_ipv4() { seconds } else { 0 });
        let mut request = self
            .handle
            .address()
            .add(index, ip, IpNet::from(ip).prefix_len())
            .replace();
        let attributes = &mut request.message_mut().attributes;
        // A broadcast route for the address itself would take precedence over its local route.
        attributes.retain(|attribute| !matches!(attribute, AddressAttribute::Broadcast(_)));
        attributes.push(AddressAttribute::CacheInfo(lifetime));
        if ip.is_ipv6() {
            attributes.push(AddressAttribute::Flags(
                AddressFlags::Nodad | AddressFlags::Noprefixroute,
            ));
        }
        request
            .execute()
            .await
            .map_err(NetError::of(format!("set address {ip}")))
    }

    /// Removes an address, which has the prefix length that it was added with. Succeeds if it has expired.
    pub async fn delete_address(
        &self,
        index: u32,
        address: impl Into<IpNet>,
    ) -> Result<(), NetError> {
        let address: IpNet = address.into();
        let ip = address.addr();
        let message = self
            .handle
            .address()
            .add(index, ip, address.prefix_len())
            .message_mut()
            .clone();
        let deleted = self.handle.address().del(message).execute().await;
        ignore_code(deleted, libc::EADDRNOTAVAIL)
            .map_err(NetError::of(format!("remove address {ip}")))
    }
}
