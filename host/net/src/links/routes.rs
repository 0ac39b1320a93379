//! Routes of both IP families.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use futures::future::BoxFuture;
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteMessage, RouteMetric, RouteProtocol, RouteScope, RouteType,
};

use super::{Netlink, has_code, ignore_code};
use crate::{IpFamily, IpNet, NetError};

/// Route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    /// Destination.
    pub to: IpNet,
    /// Next hop. `None` if the destination is reached directly through the link.
    pub gateway: Option<IpAddr>,
    /// Index of the outgoing link.
    pub link: Option<u32>,
    /// Maximum size of an IP packet in bytes, if it is not the MTU of the link.
    pub mtu: Option<u32>,
}

impl Netlink {
    /// Adds the default route of the gateway's IP family.
    pub async fn add_default_route(&self, gateway: impl Into<IpAddr>) -> Result<(), NetError> {
        self.add(
            default_route(gateway.into()).build(),
            "add the default route",
        )
        .await
        .map(|_| ())
    }

    /// Replaces the default route. `gateway` needs no route of its own: it is reached directly through the link.
    /// `mtu` is in bytes; without it, the MTU of the link applies.
    pub async fn set_onlink_default_route(
        &self,
        index: u32,
        gateway: impl Into<IpAddr>,
        mtu: Option<u32>,
    ) -> Result<(), NetError> {
        let mut route = default_route(gateway.into())
            .output_interface(index)
            .onlink()
            .build();
        route
            .attributes
            .extend(mtu.map(|mtu| RouteAttribute::Metrics(vec![RouteMetric::Mtu(mtu)])));
        let request = self.handle.route().add(route).replace();
        request
            .execute()
            .await
            .map_err(NetError::of("set the default route"))
    }

    /// Sets the route to an address that is reached directly through a link. Replaces only a route of `protocol`.
    pub async fn set_host_route(
        &self,
        index: u32,
        ip: impl Into<IpAddr>,
        protocol: u8,
    ) -> Result<(), NetError> {
        let ip = ip.into();
        let route = builder(ip.into())
            .output_interface(index)
            .scope(RouteScope::Link)
            .protocol(RouteProtocol::from(protocol))
            .build();
        let what = format!("set the route to {ip}");
        if self.add(route.clone(), &what).await? {
            return Ok(());
        }
        if !self
            .routes(protocol)
            .await?
            .iter()
            .any(|route| route.to == IpNet::from(ip))
        {
            return Err(NetError::new(
                what,
                "another program has a route to this address",
            ));
        }
        self.handle
            .route()
            .add(route)
            .replace()
            .execute()
            .await
            .map_err(NetError::of(what))
    }

    /// Sets the route to a network behind a link. Connections of the host itself get the source address `source`.
    pub async fn set_link_route(
        &self,
        index: u32,
        network: impl Into<IpNet>,
        source: Option<IpAddr>,
    ) -> Result<(), NetError> {
        let network = network.into();
        let mut route = builder(network).output_interface(index).build();
        route
            .attributes
            .extend(source.map(|ip| RouteAttribute::PrefSource(ip.into())));
        let request = self.handle.route().add(route).replace();
        request
            .execute()
            .await
            .map_err(NetError::of(format!("set the route to {network}")))
    }

    /// Deletes the route of [`Netlink::set_link_route`].
    pub async fn delete_link_route(
        &self,
        index: u32,
        network: impl Into<IpNet>,
    ) -> Result<(), NetError> {
        self.remove(builder(network.into()).output_interface(index).build())
            .await
    }

    /// Adds an unreachable route, so that packets to `cidr` do not leave the host through the default route. Returns
    /// whether the route is new.
    pub async fn add_unreachable_route(
        &self,
        cidr: impl Into<IpNet>,
        metric: u32,
    ) -> Result<bool, NetError> {
        self.add(
            unreachable(cidr.into(), metric),
            "add the unreachable route for the service CIDR",
        )
        .await
    }

    /// Deletes the route of [`Netlink::add_unreachable_route`].
    pub async fn delete_unreachable_route(
        &self,
        cidr: impl Into<IpNet>,
        metric: u32,
    ) -> Result<(), NetError> {
        self.remove(unreachable(cidr.into(), metric)).await
    }

    /// Adds a route through a gateway.
    pub async fn add_route(
        &self,
        to: impl Into<IpNet>,
        gateway: impl Into<IpAddr>,
        protocol: u8,
    ) -> Result<(), NetError> {
        let to = to.into();
        let route = via(to, gateway.into()).protocol(protocol.into()).build();
        self.add(route, &format!("add the route to {to}"))
            .await
            .map(|_| ())
    }

    /// Deletes a route through a gateway.
    pub async fn delete_route(
        &self,
        to: impl Into<IpNet>,
        gateway: impl Into<IpAddr>,
        protocol: u8,
    ) -> Result<(), NetError> {
        self.remove(
            via(to.into(), gateway.into())
                .protocol(protocol.into())
                .build(),
        )
        .await
    }

    /// Returns the routes with a routing protocol number.
    pub fn routes(&self, protocol: u8) -> BoxFuture<'_, Result<Vec<Route>, NetError>> {
        Box::pin(async move {
            let routes = self.all_routes().await?;
            let own = routes
                .iter()
                .filter(|message| message.header.protocol == RouteProtocol::from(protocol));
            Ok(own.filter_map(route).collect())
        })
    }

    /// Returns the destinations in all routing tables, without default routes.
    pub fn route_destinations(&self) -> BoxFuture<'_, Result<Vec<IpNet>, NetError>> {
        Box::pin(async move {
            Ok(self
                .all_routes()
                .await?
                .iter()
                .filter_map(destination)
                .collect())
        })
    }

    /// Returns the routes of all tables.
    pub(super) async fn all_routes(&self) -> Result<Vec<RouteMessage>, NetError> {
        // Without a family, the kernel lists all that it has, which need not include IPv6.
        let filter = RouteMessageBuilder::<IpAddr>::new().build();
        let all = self
            .dump(|| self.handle.route().get(filter).execute())
            .await;
        let mut all = all.map_err(NetError::of("list routes"))?;
        all.retain(|route| {
            matches!(
                route.header.address_family,
                AddressFamily::Inet | AddressFamily::Inet6
            )
        });
        Ok(all)
    }

    async fn add(&self, route: RouteMessage, what: &str) -> Result<bool, NetError> {
        match self.handle.route().add(route).execute().await {
            Ok(()) => Ok(true),
            Err(error) if has_code(&error, libc::EEXIST) => Ok(false),
            Err(error) => Err(NetError::of(what)(error)),
        }
    }

    pub(super) async fn remove(&self, route: RouteMessage) -> Result<(), NetError> {
        let deleted = self.handle.route().del(route).execute().await;
        ignore_code(deleted, libc::ESRCH).map_err(NetError::of("delete a route"))
    }
}

/// Converts a route. `None` for a default route.
pub(super) fn route(message: &RouteMessage) -> Option<Route> {
    let mut route = Route {
        to: destination(message)?,
        gateway: None,
        link: None,
        mtu: None,
    };
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Gateway(gateway) => route.gateway = ip_address(gateway),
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
fn destination(message: &RouteMessage) -> Option<IpNet> {
    message
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            RouteAttribute::Destination(to) => {
                IpNet::new(ip_address(to)?, message.header.destination_prefix_length).ok()
            }
            _ => None,
        })
}

fn ip_address(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(ip) => Some((*ip).into()),
        RouteAddress::Inet6(ip) => Some((*ip).into()),
        _ => None,
    }
}

/// Starts a route to a network.
pub(super) fn builder(to: IpNet) -> RouteMessageBuilder<IpAddr> {
    let mut builder = RouteMessageBuilder::<IpAddr>::new();
    *builder.get_mut() = match to {
        IpNet::V4(to) => RouteMessageBuilder::<Ipv4Addr>::new()
            .destination_prefix(to.network(), to.prefix_len())
            .build(),
        IpNet::V6(to) => RouteMessageBuilder::<Ipv6Addr>::new()
            .destination_prefix(to.network(), to.prefix_len())
            .build(),
    };
    builder
}

pub(super) fn via(to: IpNet, gateway: IpAddr) -> RouteMessageBuilder<IpAddr> {
    let mut route = builder(to);
    route
        .get_mut()
        .attributes
        .push(RouteAttribute::Gateway(gateway.into()));
    route
}

fn default_route(gateway: IpAddr) -> RouteMessageBuilder<IpAddr> {
    via(
        IpNet::new_assert(IpFamily::of(gateway).unspecified(), 0),
        gateway,
    )
}

fn unreachable(network: IpNet, metric: u32) -> RouteMessage {
    builder(network)
        .kind(RouteType::Unreachable)
        .priority(metric)
        .build()
}
