//! Routes to a point-to-point device, with a source address and an MTU of their own.

use std::net::IpAddr;

use rtnetlink::packet_route::route::{
    RouteAttribute, RouteMessage, RouteMetric, RouteProtocol, RouteScope,
};

use super::{Netlink, routes};
use crate::{IpNet, NetError};

/// Number of the metric for the MTU, from `linux/rtnetlink.h`.
const RTAX_MTU: u32 = 2;

/// Route without a gateway.
#[derive(Clone, Copy, Debug)]
pub struct DeviceRoute {
    /// Destination.
    pub to: IpNet,
    /// Index of the device.
    pub device: u32,
    /// Source address of the host's own connections.
    pub source: IpAddr,
    /// Priority among the routes to the same destination. The lowest wins.
    pub metric: u32,
    /// Routing protocol number.
    pub protocol: u8,
}

impl DeviceRoute {
    fn message(self) -> RouteMessage {
        let mut message = routes::builder(self.to)
            .output_interface(self.device)
            .priority(self.metric)
            .scope(RouteScope::Link)
            .protocol(RouteProtocol::from(self.protocol))
            .build();
        message
            .attributes
            .push(RouteAttribute::PrefSource(self.source.into()));
        message
    }
}

impl Netlink {
    /// Adds or replaces a route. `mtu` is in bytes.
    pub async fn set_device_route(&self, route: DeviceRoute, mtu: u32) -> Result<(), NetError> {
        let mut message = route.message();
        let mut metrics = vec![RouteMetric::Mtu(mtu)];
        if route.source.is_ipv6() {
            // For forwarded IPv6 packets, the kernel ignores an MTU that is not locked.
            metrics.push(RouteMetric::Lock(1 << RTAX_MTU));
        }
        message.attributes.push(RouteAttribute::Metrics(metrics));
        let request = self.handle.route().add(message).replace();
        request
            .execute()
            .await
            .map_err(NetError::of(format!("set the route to {}", route.to)))
    }

    /// Deletes a route. Succeeds if it does not exist.
    pub async fn delete_device_route(&self, route: DeviceRoute) -> Result<(), NetError> {
        self.remove(route.message()).await
    }
}
