//! Removes what earlier versions have set up: the bridge of the pods, and the VXLAN tunnel.

use std::path::Path;

use hostnet::NetError;
use hostnet::firewall::FirewallExceptions;
use hostnet::links::Netlink;
use hostnet::nfnetlink::Socket;
use hostnet::nftables::{self, FAMILY_IPV4};

/// Bridge that connected the pods.
pub const BRIDGE: &str = "orlop-pods";
/// Name of the VXLAN device, and of its table.
const VXLAN: &str = "orlop-vxlan";

/// Removes the bridge, unless pods are still connected to it.
pub async fn remove_bridge(netlink: &Netlink) -> Result<(), NetError> {
    let links = netlink.links().await?;
    let Some(bridge) = links.iter().find(|link| link.name == BRIDGE) else { return Ok(()) };
    if links.iter().any(|link| link.bridge == Some(bridge.index)) {
        return Ok(());
    }
    netlink.delete_link(BRIDGE).await
}

/// Removes the VXLAN device, and then the rules that have protected it.
pub async fn remove_vxlan(netns: Option<&Path>, netlink: &Netlink) -> Result<(), NetError> {
    if netlink.index_of(VXLAN).await?.is_none() {
        return Ok(());
    }
    netlink.delete_link(VXLAN).await?;
    FirewallExceptions::new(netns, "vxlan", Vec::new()).restore().await;
    let removed =
        hostnet::netns::run_in(netns, || nftables::remove_table(&Socket::open()?, FAMILY_IPV4, VXLAN));
    removed
        .map_err(NetError::of("enter the network namespace"))?
        .map_err(NetError::of("remove the rules of VXLAN"))
}
