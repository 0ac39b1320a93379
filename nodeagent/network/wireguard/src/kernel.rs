//! Keeps the overlay addresses, the routes to the WireGuard device and the accept rule for its port
//! in the kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use futures::future::BoxFuture;
use hostnet::firewall::{AcceptRule, FilterHook, FirewallExceptions, Match, Transport};
use hostnet::links::{DeviceRoute, Netlink};
use hostnet::{IpFamily, NetError};
use ipnet::IpNet;
use overlay::DEVICE;
use serde::{Deserialize, Serialize};

use crate::settings::Settings;

/// Routing protocol numbers of this module's routes, and of the plain routes of the pod network.
const PROTOCOL: u8 = 80;
const PLAIN_PROTOCOL: u8 = 79;
/// Metric of the routes. Plain routes have a lower one.
const METRIC: u32 = 100;
/// Owner of the accept rule in other firewalls.
const FIREWALL_OWNER: &str = "wireguard";
/// Interval at which everything is restored that other programs have removed.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Wanted state of the kernel.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Desired {
    pub(crate) addresses: Vec<IpAddr>,
    /// MTU in bytes of the route to each destination.
    pub(crate) routes: BTreeMap<IpNet, u16>,
}

/// State of the kernel.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Applied {
    /// Addresses of the device.
    pub(crate) addresses: Vec<IpAddr>,
    /// Pod CIDRs with a plain route.
    pub(crate) plain: BTreeSet<IpNet>,
    /// Reason why the wanted state was not reached.
    pub(crate) error: Option<String>,
}

/// Removes the network device with its routes, the routing rules and the accept rule. The process
/// must have exited.
///
/// # Errors
/// If the kernel refuses.
pub fn remove() -> BoxFuture<'static, Result<(), NetError>> {
    Box::pin(async move {
        let netlink = Netlink::open(None)?;
        netlink.delete_link(DEVICE).await?;
        netlink.delete_main_rules(PROTOCOL).await?;
        FirewallExceptions::new(None, FIREWALL_OWNER, Vec::new()).remove()
    })
}

/// Keeps the accept rule for the UDP port in other firewalls.
pub(crate) async fn keep_port_open(port: u16) {
    let rules = IpFamily::ALL.map(|family| {
        let anywhere = Match::Source(IpNet::new_assert(family.unspecified(), 0));
        AcceptRule {
            hook: FilterHook::Input,
            matches: vec![anywhere, Match::Port(Transport::Udp, port)],
        }
    });
    let firewall = FirewallExceptions::new(None, FIREWALL_OWNER, rules.into());
    loop {
        firewall.restore().await;
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Changes the kernel to `desired`.
pub(crate) async fn apply(
    netlink: &Netlink,
    settings: &Settings,
    mut desired: Desired,
) -> Result<Applied, NetError> {
    // The confined process must not be able to redirect other traffic of the host.
    let is_routed = |network: &IpNet| {
        settings
            .routed_cidrs
            .iter()
            .any(|cidr| cidr.contains(network))
    };
    if let Some(ip) = desired
        .addresses
        .iter()
        .find(|ip| !is_routed(&IpNet::from(**ip)))
    {
        return Err(NetError::new(
            format!("set address {ip}"),
            "it is outside the CIDRs of the cluster",
        ));
    }
    desired.routes.retain(|to, _| is_routed(to));

    // Until the addresses are known, the addresses of an earlier process stay.
    if desired.addresses.is_empty() {
        return Ok(Applied::default());
    }
    let device = netlink.index_of(DEVICE).await?;
    let device =
        device.ok_or_else(|| NetError::new(format!("configure {DEVICE}"), "it was deleted"))?;
    netlink.up(device).await?;
    let installed = netlink.routes(PROTOCOL).await?;
    let mut outcome = Ok(());
    for &source in &desired.addresses {
        netlink
            .set_only_address(device, source, IpNet::from(source).prefix_len())
            .await?;
        let family = IpFamily::of(source);
        let route = |to| DeviceRoute {
            to,
            device,
            source,
            metric: METRIC,
            protocol: PROTOCOL,
        };
        for outdated in installed
            .iter()
            .filter(|route| family.has(route.to) && !desired.routes.contains_key(&route.to))
        {
            outcome = outcome.and(netlink.delete_device_route(route(outdated.to)).await);
        }
        for (to, mtu) in desired.routes.iter().filter(|(to, _)| family.has(**to)) {
            let mtu = u32::from(*mtu);
            if !installed
                .iter()
                .any(|route| route.to == *to && route.mtu == Some(mtu))
            {
                outcome = outcome.and(netlink.set_device_route(route(*to), mtu).await);
            }
        }
    }

    // A VPN can have a default route in a table that comes before `main`.
    for cidr in settings.routed_cidrs.iter().chain(&settings.service_cidrs) {
        outcome = outcome.and(netlink.add_main_rule(*cidr, PROTOCOL).await);
    }

    let plain = netlink
        .routes(PLAIN_PROTOCOL)
        .await?
        .into_iter()
        .filter(|route| route.gateway.is_some());
    let error = outcome.err().map(|error| error.to_string());
    Ok(Applied {
        addresses: desired.addresses,
        plain: plain.map(|route| route.to).collect(),
        error,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn address_outside_the_cluster_is_refused() {
        let settings = json!({"node": "a", "dir": "", "port": 1, "routedCidrs": ["10.244.0.0/16"],
            "serviceCidrs": [], "serverName": "", "caFile": "", "certificate": "", "key": ""});
        let settings: Settings = serde_json::from_value(settings).unwrap();
        let desired = Desired {
            addresses: vec![IpAddr::from([192, 0, 2, 1])],
            ..Desired::default()
        };

        let error = apply(&Netlink::open(None).unwrap(), &settings, desired)
            .await
            .unwrap_err();
        assert!(error.to_string().contains("outside the CIDRs"), "{error}");
    }
}
