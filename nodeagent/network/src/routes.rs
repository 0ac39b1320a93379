//! Reads and changes the plain routes to the pods of other nodes, and probes those through trusted
//! networks.

use std::net::IpAddr;
use std::path::Path;

use hostnet::icmp::EchoSocket;
use hostnet::links::Netlink;
use hostnet::{IpNet, NetError};
use pod_network_core::host_networks::HostNetwork;
use pod_network_core::ipam::node_address;
use pod_network_core::peers::PodRoute;
use pod_network_core::probes::probe_address;
use pod_network_core::routes::{ROUND_INTERVAL, RouteProber};

use crate::{NetworkError, ROUTE_PROTOCOL, is_own_link};

/// Probes of the routes through trusted networks.
pub struct RouteProbes {
    socket: EchoSocket,
    prober: RouteProber,
}

/// Returns the kernel's plain routes to the pods of other nodes.
pub(crate) async fn installed(netlink: &Netlink) -> Result<Vec<PodRoute>, NetError> {
    let routes = netlink.routes(ROUTE_PROTOCOL).await?.into_iter();
    Ok(routes
        .filter_map(|route| {
            Some(PodRoute {
                cidr: route.to,
                via: route.gateway?,
            })
        })
        .collect())
}

/// Returns the addresses and routes that are not Orlop's.
pub(crate) async fn foreign(netlink: &Netlink) -> Result<Vec<HostNetwork>, NetError> {
    let used = netlink.used_networks().await?.into_iter();
    let foreign = used.filter(|route| {
        route.protocol != ROUTE_PROTOCOL && !route.link.as_deref().is_some_and(is_own_link)
    });
    Ok(foreign
        .map(|route| HostNetwork {
            cidr: route.network,
            device: route.link,
        })
        .collect())
}

// === impl RouteProbes ===

impl RouteProbes {
    pub(crate) fn open(netns: Option<&Path>, pod_cidr: IpNet) -> Result<RouteProbes, NetworkError> {
        let socket = EchoSocket::open(netns, node_address(pod_cidr)?);
        Ok(RouteProbes {
            socket: socket.map_err(NetError::of("open a socket for probes"))?,
            prober: RouteProber::default(),
        })
    }

    /// Sends a packet with pod addresses to the gateways of the routes whose turn it is. Returns
    /// the routes that work.
    pub async fn round(&mut self, routes: &[PodRoute]) -> Vec<PodRoute> {
        let probed = self.prober.start_round(routes);
        for route in &probed {
            if let (IpAddr::V4(to), IpAddr::V4(via)) = (probe_address(route.cidr), route.via)
                && let Err(error) = self.socket.send_via(to, via)
            {
                tracing::debug!(%to, %via, %error, "cannot send a probe; counting it as lost");
            }
        }
        tokio::time::sleep(ROUND_INTERVAL).await;
        self.prober
            .handle_round(&probed, &self.socket.take_replies());
        self.prober.working()
    }
}
