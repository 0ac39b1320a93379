//! Links, addresses, neighbours and routes of one network namespace, over rtnetlink.

mod device_route;
mod floating_address;
mod host_addresses;
mod used_networks;

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::RawFd;
use std::path::Path;

use futures::{TryStream, TryStreamExt};
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::AddressAttribute;
use rtnetlink::packet_route::link::{InfoData, InfoVeth, LinkAttribute, LinkLayerType};
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteMessage, RouteMetric, RouteProtocol, RouteScope, RouteType,
};
use rtnetlink::{Handle, LinkBridge, LinkMessageBuilder, LinkUnspec, LinkVeth, RouteMessageBuilder};

use crate::{Ipv4Net, NetError};
pub use device_route::DeviceRoute;
pub use floating_address::EthernetLink;
pub use host_addresses::watch_addresses;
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

/// IPv4 route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    /// Destination.
    pub to: Ipv4Net,
    /// Next hop. `None` if the destination is reached directly through the link.
    pub gateway: Option<Ipv4Addr>,
    /// Index of the outgoing link.
    pub link: Option<u32>,
    /// Maximum size of an IP packet in bytes, if it is not that of the link.
    pub mtu: Option<u32>,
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
        Ok(Netlink { handle, task: runtime.spawn(connection), dumping: tokio::sync::Mutex::default() })
    }

    /// Sends a dump request when no other one is running, and collects its messages.
    async fn dump<S: TryStream>(&self, send: impl FnOnce() -> S) -> Result<Vec<S::Ok>, S::Error> {
        let _dumping = self.dumping.lock().await;
        send().try_collect().await
    }

    /// Returns all links.
    pub async fn links(&self) -> Result<Vec<Link>, NetError> {
        let messages: Vec<_> =
            self.dump(|| self.handle.link().get().execute()).await.map_err(NetError::of("list links"))?;
        Ok(messages
            .iter()
            .filter_map(|message| {
                let (mut name, mut bridge, mut mac, mut mtu) = (None, None, None, 0);
                let is_ethernet = message.header.link_layer_type == LinkLayerType::Ether;
                for attribute in &message.attributes {
                    match attribute {
                        LinkAttribute::IfName(text) => name = Some(text.clone()),
                        LinkAttribute::Controller(index) => bridge = Some(*index),
                        LinkAttribute::Address(bytes) if is_ethernet => {
                            mac = bytes.as_slice().try_into().ok()
                        }
                        LinkAttribute::Mtu(bytes) => mtu = *bytes,
                        _ => {}
                    }
                }
                Some(Link { name: name?, index: message.header.index, bridge, mac, mtu })
            })
            .collect())
    }

    /// Returns the index of a link. `None` if it does not exist.
    pub async fn index_of(&self, name: &str) -> Result<Option<u32>, NetError> {
        let mut found = self.handle.link().get().match_name(name).execute();
        match found.try_next().await {
            Ok(message) => Ok(message.map(|message| message.header.index)),
            Err(error) if has_code(&error, libc::ENODEV) => Ok(None),
            Err(error) => Err(NetError::of(format!("find network device {name}"))(error)),
        }
    }

    /// Creates a bridge. Returns its index. Fails if the bridge exists.
    pub async fn add_bridge(&self, name: &str, mac: Mac) -> Result<u32, NetError> {
        let bridge = LinkBridge::new(name).address(mac.to_vec()).up().build();
        let failed = || format!("create bridge {name}");
        self.handle.link().add(bridge).execute().await.map_err(NetError::of(failed()))?;
        let index = self.index_of(name).await?;
        index.ok_or_else(|| NetError::new(failed(), "it was removed again"))
    }

    /// Creates a veth pair. `peer` is in the network namespace `netns`; `end` is up, and a port of `bridge`.
    pub async fn add_veth(
        &self,
        end: VethEnd<'_>,
        bridge: Option<u32>,
        peer: VethEnd<'_>,
        netns: RawFd,
    ) -> Result<(), NetError> {
        let mut peer_link =
            LinkMessageBuilder::<LinkUnspec>::new().name(peer.name.to_owned()).setns_by_fd(netns);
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
        request.execute().await.map_err(NetError::of(format!("create {}", end.name)))
    }

    /// Makes a link a routed one: no port of a bridge, with this MAC address, and without ARP.
    pub async fn set_routed(&self, index: u32, mac: Mac) -> Result<(), NetError> {
        let message =
            LinkUnspec::new_with_index(index).nocontroller().address(mac.to_vec()).arp(false).up().build();
        let request = self.handle.link().set(message);
        request.execute().await.map_err(NetError::of("configure a network device"))
    }

    /// Sets a link up.
    pub async fn up(&self, index: u32) -> Result<(), NetError> {
        let message = LinkUnspec::new_with_index(index).up().build();
        self.handle.link().set(message).execute().await.map_err(NetError::of("set a network device up"))
    }

    /// Sets the MTU of a link, in bytes.
    pub async fn set_mtu(&self, index: u32, mtu: u32) -> Result<(), NetError> {
        let request = self.handle.link().set(LinkUnspec::new_with_index(index).mtu(mtu).build());
        request.execute().await.map_err(NetError::of(format!("set the MTU of a network device to {mtu}")))
    }

    /// Sets a link down.
    pub async fn down(&self, index: u32) -> Result<(), NetError> {
        let message = LinkUnspec::new_with_index(index).down().build();
        self.handle.link().set(message).execute().await.map_err(NetError::of("set a network device down"))
    }

    /// Deletes a link. Succeeds if it does not exist.
    pub async fn delete_link(&self, name: &str) -> Result<(), NetError> {
        let Some(index) = self.index_of(name).await? else { return Ok(()) };
        match self.handle.link().del(index).execute().await {
            Err(error) if !has_code(&error, libc::ENODEV) => {
                Err(NetError::of(format!("delete network device {name}"))(error))
            }
            _ => Ok(()),
        }
    }

    /// Adds an IPv4 address to a link. Succeeds if the link has it.
    pub async fn add_address(&self, index: u32, ip: Ipv4Addr, prefix: u8) -> Result<(), NetError> {
        match self.handle.address().add(index, IpAddr::V4(ip), prefix).execute().await {
            Err(error) if !has_code(&error, libc::EEXIST) => {
                Err(NetError::of(format!("set address {ip}"))(error))
            }
            _ => Ok(()),
        }
    }

    /// Returns the IPv4 networks configured on all links, with the link's index.
    pub async fn addresses(&self) -> Result<Vec<(u32, Ipv4Net)>, NetError> {
        let failed = NetError::of::<rtnetlink::Error>("list addresses");
        let messages: Vec<_> = self.dump(|| self.handle.address().get().execute()).await.map_err(failed)?;
        let network = |attributes: &[AddressAttribute], prefix: u8| {
            attributes.iter().find_map(|attribute| match attribute {
                AddressAttribute::Address(IpAddr::V4(ip)) => {
                    Ipv4Net::new(*ip, prefix).ok().map(|net| net.trunc())
                }
                _ => None,
            })
        };
        Ok(messages
            .iter()
            .filter_map(|m| Some((m.header.index, network(&m.attributes, m.header.prefix_len)?)))
            .collect())
    }

    /// Replaces all IPv4 addresses of a link with this one. Connections from the same address survive.
    pub async fn set_only_address(&self, index: u32, ip: Ipv4Addr, prefix: u8) -> Result<(), NetError> {
        let failed = || NetError::of::<rtnetlink::Error>(format!("set address {ip}"));
        self.add_address(index, ip, prefix).await?;
        let request = self.handle.address().get().set_link_index_filter(index);
        let present = self.dump(|| request.execute()).await.map_err(failed())?;
        for message in present.into_iter().filter(|message| message.header.family == AddressFamily::Inet) {
            let wanted = AddressAttribute::Address(IpAddr::V4(ip));
            if !(message.attributes.contains(&wanted) && message.header.prefix_len == prefix) {
                self.handle.address().del(message).execute().await.map_err(failed())?;
            }
        }
        Ok(())
    }

    /// Sets the MAC address of a neighbour, for links without ARP.
    pub async fn set_neighbour(&self, index: u32, ip: Ipv4Addr, mac: Mac) -> Result<(), NetError> {
        let request = self.handle.neighbours().add(index, IpAddr::V4(ip)).link_layer_address(&mac).replace();
        request.execute().await.map_err(NetError::of(format!("set the MAC address of {ip}")))
    }

    /// Adds the default route.
    pub async fn add_default_route(&self, gateway: Ipv4Addr) -> Result<(), NetError> {
        let route = RouteMessageBuilder::<Ipv4Addr>::new().gateway(gateway).build();
        self.add(route, "add the default route").await.map(|_| ())
    }

    /// Replaces the default route. `gateway` needs no route of its own: it is reached directly through the link.
    pub async fn set_onlink_default_route(&self, index: u32, gateway: Ipv4Addr) -> Result<(), NetError> {
        let route = RouteMessageBuilder::<Ipv4Addr>::new().gateway(gateway).output_interface(index).onlink();
        let request = self.handle.route().add(route.build()).replace();
        request.execute().await.map_err(NetError::of("set the default route"))
    }

    /// Sets the route to an address that is reached directly through a link. Replaces only a route of `protocol`.
    pub async fn set_host_route(&self, index: u32, ip: Ipv4Addr, protocol: u8) -> Result<(), NetError> {
        let route = RouteMessageBuilder::<Ipv4Addr>::new()
            .destination_prefix(ip, 32)
            .output_interface(index)
            .scope(RouteScope::Link)
            .protocol(RouteProtocol::from(protocol))
            .build();
        let what = format!("set the route to {ip}");
        if self.add(route.clone(), &what).await? {
            return Ok(());
        }
        if !self.routes(protocol).await?.iter().any(|route| route.to == Ipv4Net::from(ip)) {
            return Err(NetError::new(what, "another program has a route to this address"));
        }
        self.handle.route().add(route).replace().execute().await.map_err(NetError::of(what))
    }

    /// Sets the route to a network behind a link. Connections of the host itself get the source address `source`.
    pub async fn set_link_route(
        &self,
        index: u32,
        network: Ipv4Net,
        source: Option<Ipv4Addr>,
    ) -> Result<(), NetError> {
        let mut route = RouteMessageBuilder::<Ipv4Addr>::new()
            .destination_prefix(network.network(), network.prefix_len())
            .output_interface(index);
        if let Some(source) = source {
            route = route.pref_source(source);
        }
        let request = self.handle.route().add(route.build()).replace();
        request.execute().await.map_err(NetError::of(format!("set the route to {network}")))
    }

    /// Deletes the route of [`Netlink::set_link_route`].
    pub async fn delete_link_route(&self, index: u32, network: Ipv4Net) -> Result<(), NetError> {
        let route = RouteMessageBuilder::<Ipv4Addr>::new()
            .destination_prefix(network.network(), network.prefix_len())
            .output_interface(index);
        self.remove(route.build()).await
    }

    /// Adds an unreachable route, so that packets to `cidr` do not leave the host through the default route. Returns
    /// whether the route is new.
    pub async fn add_unreachable_route(&self, cidr: Ipv4Net, metric: u32) -> Result<bool, NetError> {
        self.add(unreachable(cidr, metric), "add the unreachable route for the service CIDR").await
    }

    /// Deletes the route of [`Netlink::add_unreachable_route`].
    pub async fn delete_unreachable_route(&self, cidr: Ipv4Net, metric: u32) -> Result<(), NetError> {
        self.remove(unreachable(cidr, metric)).await
    }

    /// Adds a route through a gateway.
    pub async fn add_route(&self, to: Ipv4Net, gateway: Ipv4Addr, protocol: u8) -> Result<(), NetError> {
        let route = gateway_route(to, gateway, protocol).build();
        self.add(route, &format!("add the route to {to}")).await.map(|_| ())
    }

    /// Deletes a route through a gateway.
    pub async fn delete_route(&self, to: Ipv4Net, gateway: Ipv4Addr, protocol: u8) -> Result<(), NetError> {
        self.remove(gateway_route(to, gateway, protocol).build()).await
    }

    /// Returns the IPv4 routes with a routing protocol number.
    pub async fn routes(&self, protocol: u8) -> Result<Vec<Route>, NetError> {
        let routes = self.all_routes().await?;
        let own = routes.iter().filter(|message| message.header.protocol == RouteProtocol::from(protocol));
        Ok(own.filter_map(route).collect())
    }

    /// Returns the route that the kernel chooses for another host. `None` if it has none, or if the address is not
    /// that of a single other host.
    pub async fn route_to(&self, host: Ipv4Addr) -> Result<Option<Route>, NetError> {
        let request = RouteMessageBuilder::<Ipv4Addr>::new().destination_prefix(host, 32).build();
        match self.handle.route().get(request).execute().try_next().await {
            Ok(found) => {
                Ok(found.filter(|message| message.header.kind == RouteType::Unicast).as_ref().and_then(route))
            }
            // The code depends on why there is no route: none at all, `unreachable`, `blackhole` or `prohibit`.
            Err(rtnetlink::Error::NetlinkError(_)) => Ok(None),
            Err(error) => Err(NetError::of(format!("find the route to {host}"))(error)),
        }
    }

    /// Returns the IPv4 destinations in all routing tables, without default routes.
    pub async fn route_destinations(&self) -> Result<Vec<Ipv4Net>, NetError> {
        Ok(self.all_routes().await?.iter().filter_map(destination).collect())
    }

    /// Returns the IPv4 routes of all tables.
    async fn all_routes(&self) -> Result<Vec<RouteMessage>, NetError> {
        let filter = RouteMessageBuilder::<Ipv4Addr>::new().build();
        self.dump(|| self.handle.route().get(filter).execute()).await.map_err(NetError::of("list routes"))
    }

    async fn add(&self, route: RouteMessage, what: &str) -> Result<bool, NetError> {
        match self.handle.route().add(route).execute().await {
            Ok(()) => Ok(true),
            Err(error) if has_code(&error, libc::EEXIST) => Ok(false),
            Err(error) => Err(NetError::of(what)(error)),
        }
    }

    async fn remove(&self, route: RouteMessage) -> Result<(), NetError> {
        match self.handle.route().del(route).execute().await {
            Err(error) if !has_code(&error, libc::ESRCH) => Err(NetError::of("delete a route")(error)),
            _ => Ok(()),
        }
    }
}

/// Converts a route. `None` for a default route.
fn route(message: &RouteMessage) -> Option<Route> {
    let mut route = Route { to: destination(message)?, gateway: None, link: None, mtu: None };
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Gateway(RouteAddress::Inet(ip)) => route.gateway = Some(*ip),
            RouteAttribute::Oif(index) => route.link = Some(*index),
            RouteAttribute::Metrics(metrics) => {
                route.mtu = metrics.iter().find_map(|metric| match metric {
                    RouteMetric::Mtu(bytes) => Some(*bytes),
                    _ => None,
                });
            }
            _ => {}
        }
    }
    Some(route)
}

/// Returns the destination of a route. `None` for a default route.
fn destination(message: &RouteMessage) -> Option<Ipv4Net> {
    message.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Destination(RouteAddress::Inet(ip)) => {
            Ipv4Net::new(*ip, message.header.destination_prefix_length).ok()
        }
        _ => None,
    })
}

fn gateway_route(to: Ipv4Net, gateway: Ipv4Addr, protocol: u8) -> RouteMessageBuilder<Ipv4Addr> {
    RouteMessageBuilder::<Ipv4Addr>::new()
        .destination_prefix(to.network(), to.prefix_len())
        .gateway(gateway)
        .protocol(RouteProtocol::from(protocol))
}

fn unreachable(network: Ipv4Net, metric: u32) -> RouteMessage {
    RouteMessageBuilder::<Ipv4Addr>::new()
        .destination_prefix(network.network(), network.prefix_len())
        .kind(RouteType::Unreachable)
        .priority(metric)
        .build()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn concurrent_dumps_succeed() {
        let netlink = Netlink::open(None).unwrap();
        let dumps = (0..50).map(|_| async {
            tokio::try_join!(netlink.links(), netlink.addresses(), netlink.route_destinations())
        });
        futures::future::try_join_all(dumps).await.unwrap();
    }
}
