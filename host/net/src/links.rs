//! Links, addresses, neighbours and routes of one network namespace, over rtnetlink.

mod device_route;
mod floating_address;
mod host_addresses;
mod macvlan;
mod routes;
mod rules;
mod used_networks;

use std::io;
use std::net::IpAddr;
use std::os::fd::RawFd;
use std::path::Path;

use futures::future::BoxFuture;
use futures::{TryStream, TryStreamExt};
use rtnetlink::packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressScope};
use rtnetlink::packet_route::link::{
    InfoData, InfoVeth, LinkAttribute, LinkLayerType, LinkMessage,
};
use rtnetlink::{Handle, LinkBridge, LinkMessageBuilder, LinkUnspec, LinkVeth};

use crate::{IpFamily, IpNet, NetError};
pub use device_route::DeviceRoute;
pub use floating_address::EthernetLink;
pub use host_addresses::watch_addresses;
pub use macvlan::{MAIN_TABLE, MacVlanMode};
pub use routes::Route;
pub use used_networks::UsedNetwork;

/// MAC address.
pub type Mac = [u8; 6];

/// Network device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Link {
    /// Name.
    pub name: String,
    /// Index.
    pub index: u32,
    /// Index of the bridge that the device is a port of.
    pub bridge: Option<u32>,
    /// MAC address. `None` if it is no Ethernet device.
    pub mac: Option<Mac>,
    /// Maximum size of an IP packet in bytes.
    pub mtu: u32,
}

/// One end of a new veth pair.
#[derive(Clone, Copy, Debug, Default)]
pub struct VethEnd<'a> {
    /// Name of the device.
    pub name: &'a str,
    /// MAC address. `None`: random.
    pub mac: Option<Mac>,
}

/// Netlink socket in one network namespace, with the task that serves it.
pub struct Netlink {
    handle: Handle,
    task: tokio::task::JoinHandle<()>,
    /// Held during a dump: the kernel refuses a second one on the same socket with `EBUSY`.
    dumping: tokio::sync::Mutex<()>,
}

impl Drop for Netlink {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn has_code(error: &rtnetlink::Error, code: i32) -> bool {
    matches!(error, rtnetlink::Error::NetlinkError(message) if message.raw_code() == -code)
}

/// Takes the error `code` for a success.
fn ignore_code(outcome: Result<(), rtnetlink::Error>, code: i32) -> Result<(), rtnetlink::Error> {
    outcome.or_else(|error| {
        if has_code(&error, code) {
            Ok(())
        } else {
            Err(error)
        }
    })
}

// === impl Netlink ===

impl Netlink {
    /// Opens a socket in a network namespace (`None`: the current one).
    pub fn open(netns: Option<&Path>) -> Result<Netlink, NetError> {
        let runtime = tokio::runtime::Handle::current();
        let opened = crate::netns::run_in(netns, || Self::in_current_namespace(&runtime)).flatten();
        opened.map_err(NetError::of("open a netlink socket"))
    }

    /// Opens a socket in the network namespace of the calling thread.
    pub fn in_current_namespace(runtime: &tokio::runtime::Handle) -> io::Result<Netlink> {
        let _context = runtime.enter();
        let (connection, handle, _) = rtnetlink::new_connection()?;
        Ok(Netlink {
            handle,
            task: runtime.spawn(connection),
            dumping: tokio::sync::Mutex::default(),
        })
    }

    /// Sends a dump request when no other one is running, and collects its messages.
    async fn dump<S: TryStream>(&self, send: impl FnOnce() -> S) -> Result<Vec<S::Ok>, S::Error> {
        let _dumping = self.dumping.lock().await;
        send().try_collect().await
    }

    /// Returns all links.
    pub fn links(&self) -> BoxFuture<'_, Result<Vec<Link>, NetError>> {
        Box::pin(async move {
            let messages = self.dump(|| self.handle.link().get().execute()).await;
            Ok(messages
                .map_err(NetError::of("list links"))?
                .iter()
                .filter_map(link)
                .collect())
        })
    }

    /// Returns the index of a link. `None` if it does not exist.
    pub fn index_of<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Option<u32>, NetError>> {
        Box::pin(async move {
            let mut found = self.handle.link().get().match_name(name).execute();
            match found.try_next().await {
                Ok(message) => Ok(message.map(|message| message.header.index)),
                Err(error) if has_code(&error, libc::ENODEV) => Ok(None),
                Err(error) => Err(NetError::of(format!("find network device {name}"))(error)),
            }
        })
    }

    /// Creates a bridge. Returns its index. Fails if the bridge exists.
    pub fn add_bridge<'a>(
        &'a self,
        name: &'a str,
        mac: Mac,
    ) -> BoxFuture<'a, Result<u32, NetError>> {
        Box::pin(async move {
            let bridge = LinkBridge::new(name).address(mac.to_vec()).up().build();
            let failed = || format!("create bridge {name}");
            self.handle
                .link()
                .add(bridge)
                .execute()
                .await
                .map_err(NetError::of(failed()))?;
            let index = self.index_of(name).await?;
            index.ok_or_else(|| NetError::new(failed(), "it was removed again"))
        })
    }

    /// Creates a veth pair. `peer` is in the network namespace `netns`; `end` is up, and a port of `bridge`.
    pub async fn add_veth(
        &self,
        end: VethEnd<'_>,
        bridge: Option<u32>,
        peer: VethEnd<'_>,
        netns: RawFd,
    ) -> Result<(), NetError> {
        let mut peer_link = LinkMessageBuilder::<LinkUnspec>::new()
            .name(peer.name.to_owned())
            .setns_by_fd(netns);
        if let Some(mac) = peer.mac {
            peer_link = peer_link.address(mac.to_vec());
        }
        let mut link = LinkVeth::new(end.name, peer.name)
            .set_info_data(InfoData::Veth(InfoVeth::Peer(peer_link.build())))
            .up();
        if let Some(mac) = end.mac {
            link = link.address(mac.to_vec());
        }
        if let Some(bridge) = bridge {
            link = link.controller(bridge);
        }
        let request = self.handle.link().add(link.build());
        request
            .execute()
            .await
            .map_err(NetError::of(format!("create {}", end.name)))
    }

    /// Makes a link a routed one: no port of a bridge, with this MAC address, and without ARP.
    pub async fn set_routed(&self, index: u32, mac: Mac) -> Result<(), NetError> {
        let mut message = LinkUnspec::new_with_index(index)
            .nocontroller()
            .arp(false)
            .up();

        // Setting a MAC address, even the same address, deletes all neighbours of the link. Without ARP, they don't return.
        let has_mac = self
            .ethernet_link(index)
            .await?
            .is_some_and(|link| link.mac == mac);
        if !has_mac {
            message = message.address(mac.to_vec());
        }

        let request = self.handle.link().set(message.build());
        request
            .execute()
            .await
            .map_err(NetError::of("configure a network device"))
    }

    /// Sets a link up.
    pub fn up(&self, index: u32) -> BoxFuture<'_, Result<(), NetError>> {
        Box::pin(async move {
            let message = LinkUnspec::new_with_index(index).up().build();
            self.handle
                .link()
                .set(message)
                .execute()
                .await
                .map_err(NetError::of("set a network device up"))
        })
    }

    /// Sets a link down.
    pub async fn down(&self, index: u32) -> Result<(), NetError> {
        let message = LinkUnspec::new_with_index(index).down().build();
        self.handle
            .link()
            .set(message)
            .execute()
            .await
            .map_err(NetError::of("set a network device down"))
    }

    /// Deletes a link. Succeeds if it does not exist.
    pub fn delete_link<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), NetError>> {
        Box::pin(async move {
            let Some(index) = self.index_of(name).await? else {
                return Ok(());
            };
            let deleted = self.handle.link().del(index).execute().await;
            ignore_code(deleted, libc::ENODEV)
                .map_err(NetError::of(format!("delete network device {name}")))
        })
    }

    /// Adds an address to a link. It can be used at once: there is no duplicate address detection. Succeeds if the link
    /// has it.
    pub async fn add_address(
        &self,
        index: u32,
        ip: impl Into<IpAddr>,
        prefix: u8,
    ) -> Result<(), NetError> {
        let ip = ip.into();
        let mut request = self.handle.address().add(index, ip, prefix);
        if ip.is_ipv6() {
            request.message_mut().header.flags |= AddressHeaderFlags::Nodad;
        }
        match request.execute().await {
            Err(error) if ip.is_ipv6() && has_code(&error, libc::EACCES) => Err(NetError::new(
                format!("set address {ip}"),
                "IPv6 is disabled on this host; set the sysctl net.ipv6.conf.default.disable_ipv6 to 0",
            )),
            added => {
                ignore_code(added, libc::EEXIST).map_err(NetError::of(format!("set address {ip}")))
            }
        }
    }

    /// Returns the networks configured on all links, with the link's index.
    pub fn addresses(&self) -> BoxFuture<'_, Result<Vec<(u32, IpNet)>, NetError>> {
        Box::pin(async move {
            let failed = NetError::of::<rtnetlink::Error>("list addresses");
            let messages: Vec<_> = self
                .dump(|| self.handle.address().get().execute())
                .await
                .map_err(failed)?;
            let network = |attributes: &[AddressAttribute], prefix: u8| {
                Some(IpNet::new(address(attributes)?, prefix).ok()?.trunc())
            };
            Ok(messages
                .iter()
                .filter_map(|m| {
                    Some((m.header.index, network(&m.attributes, m.header.prefix_len)?))
                })
                .collect())
        })
    }

    /// Replaces a link's addresses of the same IP family with this one, except link-local IPv6 addresses. Connections
    /// from the same address survive.
    pub async fn set_only_address(
        &self,
        index: u32,
        ip: impl Into<IpAddr>,
        prefix: u8,
    ) -> Result<(), NetError> {
        let ip = ip.into();
        let failed = || NetError::of::<rtnetlink::Error>(format!("set address {ip}"));
        self.add_address(index, ip, prefix).await?;
        let request = self.handle.address().get().set_link_index_filter(index);
        for message in self.dump(|| request.execute()).await.map_err(failed())? {
            let Some(found) = address(&message.attributes) else {
                continue;
            };
            let is_link_local = found.is_ipv6() && message.header.scope == AddressScope::Link;
            let is_wanted = found == ip && message.header.prefix_len == prefix;
            if IpFamily::of(ip).has(found) && !is_link_local && !is_wanted {
                self.handle
                    .address()
                    .del(message)
                    .execute()
                    .await
                    .map_err(failed())?;
            }
        }
        Ok(())
    }

    /// Sets the MAC address of a neighbour, for links without ARP and neighbour discovery.
    pub async fn set_neighbour(
        &self,
        index: u32,
        ip: impl Into<IpAddr>,
        mac: Mac,
    ) -> Result<(), NetError> {
        let ip = ip.into();
        let request = self
            .handle
            .neighbours()
            .add(index, ip)
            .link_layer_address(&mac)
            .replace();
        request
            .execute()
            .await
            .map_err(NetError::of(format!("set the MAC address of {ip}")))
    }
}

/// Converts a link. `None` if it has no name.
fn link(message: &LinkMessage) -> Option<Link> {
    let mut link = Link {
        name: String::new(),
        index: message.header.index,
        bridge: None,
        mac: None,
        mtu: 0,
    };
    let is_ethernet = message.header.link_layer_type == LinkLayerType::Ether;
    for attribute in &message.attributes {
        match attribute {
            LinkAttribute::IfName(name) => link.name.clone_from(name),
            LinkAttribute::Controller(index) => link.bridge = Some(*index),
            LinkAttribute::Address(bytes) if is_ethernet => {
                link.mac = bytes.as_slice().try_into().ok()
            }
            LinkAttribute::Mtu(bytes) => link.mtu = *bytes,
            _ => {}
        }
    }
    (!link.name.is_empty()).then_some(link)
}

fn address(attributes: &[AddressAttribute]) -> Option<IpAddr> {
    attributes.iter().find_map(|attribute| match attribute {
        AddressAttribute::Address(ip) => Some(*ip),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn concurrent_dumps_succeed() {
        let netlink = Netlink::open(None).unwrap();
        let dumps = (0..50).map(|_| async {
            tokio::try_join!(
                netlink.links(),
                netlink.addresses(),
                netlink.route_destinations()
            )
        });
        futures::future::try_join_all(dumps).await.unwrap();
    }
}
