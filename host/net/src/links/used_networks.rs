//! Networks to which a host has routes, for finding overlaps with the networks of the cluster.

use futures::future::BoxFuture;
use rtnetlink::packet_route::route::RouteType;

use super::Netlink;
use super::routes::route;
use crate::{IpNet, NetError};

/// Destination of a route, or address of the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UsedNetwork {
    /// Destination.
    pub network: IpNet,
    /// Name of the outgoing link. `None` if the route has several.
    pub link: Option<String>,
    /// Routing protocol number.
    pub protocol: u8,
}

impl Netlink {
    /// Returns the networks and local addresses in all routing tables, without default routes and those that only
    /// refuse packets.
    pub fn used_networks(&self) -> BoxFuture<'_, Result<Vec<UsedNetwork>, NetError>> {
        Box::pin(async move {
            let links = self.links().await?;
            let routes = self.all_routes().await?;
            let used = routes
                .iter()
                .filter(|route| matches!(route.header.kind, RouteType::Unicast | RouteType::Local));
            let used = used.filter_map(|message| {
                let route = route(message)?;
                let link = links
                    .iter()
                    .find(|link| Some(link.index) == route.link)
                    .map(|link| link.name.clone());
                Some(UsedNetwork {
                    network: route.to,
                    link,
                    protocol: message.header.protocol.into(),
                })
            });
            Ok(used.collect())
        })
    }
}
