//! Selects the address at which other hosts reach this one, at every start and while the process runs (ADR 034).

use std::net::IpAddr;
use std::time::Duration;

use formats::cidr::IpNet;
use futures::future::BoxFuture;
use nix::net::if_::InterfaceFlags;
use serde::{Deserialize, Serialize};

use crate::host::{DEFAULT_IPV6_ROUTE_TARGET, DEFAULT_ROUTE_TARGET, own_address};

/// Interval between two checks of the host's addresses.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of addresses in an [`AddressHistory`].
const MAX_KNOWN: usize = 8;

/// Addresses of earlier starts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AddressHistory {
    /// Addresses that this host had, oldest first. The oldest is preferred: a host returns to its address in a VPN when
    /// that comes up late.
    known: Vec<IpAddr>,
    /// Address of the first start, until it is seen on this host. It may be the address of a NAT
    /// gateway.
    external: Option<IpAddr>,
}

/// Inputs for the selection that do not change while the process runs.
#[derive(Clone, Debug, Default)]
pub struct AddressPolicy {
    /// Address from a flag. No other one is selected.
    pub configured: Option<IpAddr>,
    /// Whether `configured` may be an address that this host does not have.
    pub allows_external: bool,
    /// Address to select if this host has it.
    pub preferred: Option<IpAddr>,
    /// Hosts that this one talks to. The source address of the route to them is a candidate.
    pub peers: Vec<IpAddr>,
    /// Address of the last start. A new address in its network is a candidate.
    pub previous: Option<IpAddr>,
    /// CIDRs of the cluster, in which nodes have addresses that other hosts cannot use.
    pub excluded: Vec<IpNet>,
}

/// Selection of this host's address.
#[derive(Clone, Debug)]
pub struct AddressSelector {
    /// Inputs from flags and files.
    pub policy: AddressPolicy,
    /// Addresses of earlier starts. [`AddressSelector::select`] updates them, and the caller saves them.
    pub history: AddressHistory,
}

/// Address of a network device.
#[derive(Clone, Copy, Debug)]
struct DeviceAddress {
    ip: IpAddr,
    /// Whether it is an IPv4 address with a network. The floating addresses of load balancers have none.
    has_network: bool,
    /// Whether the device is up and connected.
    is_running: bool,
}

// === impl AddressHistory ===

impl AddressHistory {
    /// Returns the history of a host that had `address`.
    pub fn of(address: IpAddr) -> AddressHistory {
        AddressHistory {
            known: vec![address],
            external: None,
        }
    }

    /// Returns the history of a host that has announced `address`, which need not be its own.
    pub fn announced(address: IpAddr) -> AddressHistory {
        AddressHistory {
            known: Vec::new(),
            external: (!address.is_loopback()).then_some(address),
        }
    }

    /// Returns the announced address that was never seen on this host.
    pub fn external(&self) -> Option<IpAddr> {
        self.external
    }
}

// === impl AddressSelector ===

impl AddressSelector {
    /// Selects an address among those that the host has at present. Returns `None` if none is usable.
    pub fn select(&mut self) -> Option<IpAddr> {
        let devices = device_addresses()?;
        let gone = self
            .policy
            .previous
            .filter(|previous| !devices.iter().any(|device| device.ip == *previous));
        let targets = self
            .policy
            .peers
            .iter()
            .copied()
            .chain(gone)
            .chain([DEFAULT_ROUTE_TARGET.0.into()]);
        let mut targets: Vec<IpAddr> = targets.chain([DEFAULT_IPV6_ROUTE_TARGET.into()]).collect();
        // A host that had IPv4 waits for it: its IPv6 address usually comes up before DHCP answers.
        let had_ipv4 = self
            .policy
            .previous
            .is_some_and(|previous| previous.is_ipv4() && !previous.is_loopback());
        targets.retain(|target| target.is_ipv4() || !had_ipv4);
        targets.sort_by_key(IpAddr::is_ipv6);
        // Lazy: a host that still has its address looks up no route.
        self.select_from(
            &devices,
            targets
                .into_iter()
                .filter_map(|ip| own_address((ip, 9).into())),
        )
    }

    /// Waits until another address than `current` is selected twice in a row. A host that only loses its address keeps
    /// waiting, because it usually gets the same one back.
    pub fn changed(self, current: IpAddr) -> BoxFuture<'static, IpAddr> {
        Box::pin(self.wait_for_change(current))
    }

    async fn wait_for_change(self, current: IpAddr) -> IpAddr {
        let mut last = Some(current);
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let mut selector = self.clone();
            let selected = tokio::task::spawn_blocking(move || selector.select())
                .await
                .inspect_err(|error| {
                    tracing::debug!(%error, "cannot check the host's address; will retry");
                })
                .ok()
                .flatten();
            match selected {
                Some(address) if address != current && selected == last => {
                    tracing::warn!(
                        "the address of this host has changed from {current} to {address}, restarting"
                    );
                    return address;
                }
                None if last.is_some() && !has_address(current) => {
                    tracing::warn!(
                        "this host has lost its address {current}; waiting for the network"
                    );
                }
                _ => {}
            }
            last = selected;
        }
    }

    /// Selects one of `devices`. `sources` are the source addresses of routes, the most important first.
    fn select_from(
        &mut self,
        devices: &[DeviceAddress],
        sources: impl Iterator<Item = IpAddr>,
    ) -> Option<IpAddr> {
        let AddressSelector { policy, history } = self;
        let find = |ip: IpAddr| devices.iter().find(|device| device.ip == ip);
        let is_own = |ip: &IpAddr| find(*ip).is_some();
        if let Some(address) = policy.configured {
            if is_own(&address) {
                *history = AddressHistory::of(address);
            }
            return (is_own(&address) || policy.allows_external).then_some(address);
        }
        if let Some(address) = history.external {
            if !is_own(&address) {
                return Some(address);
            }
            *history = AddressHistory::of(address);
        }
        if let Some(address) = policy
            .preferred
            .iter()
            .chain(&history.known)
            .copied()
            .find(is_own)
        {
            return Some(address);
        }
        let is_usable = |device: &&DeviceAddress| {
            let is_excluded = policy.excluded.iter().any(|cidr| cidr.contains(&device.ip));
            !device.ip.is_loopback() && !formats::cidr::is_link_local(device.ip) && !is_excluded
        };
        if let Some(device) = sources.filter_map(find).find(is_usable) {
            // A single address may be a floating one. On some clouds, it is the only kind that a host has.
            if device.has_network || history.known.is_empty() {
                history.known.push(device.ip);
                history
                    .known
                    .drain(..history.known.len().saturating_sub(MAX_KNOWN));
            }
            return Some(device.ip);
        }
        // A network without a router. The address is not remembered: the right device may still be waiting for DHCP.
        let mut others = devices
            .iter()
            .filter(is_usable)
            .filter(|device| device.has_network && device.is_running);
        match (others.next(), others.next()) {
            (Some(only_device), None) => Some(only_device.ip),
            _ => None,
        }
    }
}

/// Returns whether a network device of this host has `address`.
pub fn has_address(address: IpAddr) -> bool {
    device_addresses().is_some_and(|devices| devices.iter().any(|device| device.ip == address))
}

fn device_addresses() -> Option<Vec<DeviceAddress>> {
    let convert = |entry: nix::ifaddrs::InterfaceAddress| {
        let address = entry.address?;
        let v4 = address
            .as_sockaddr_in()
            .map(|address| IpAddr::from(address.ip()));
        let ip = v4.or_else(|| Some(address.as_sockaddr_in6()?.ip().into()))?;
        let mask = entry
            .netmask
            .and_then(|mask| Some(mask.as_sockaddr_in()?.ip()));
        Some(DeviceAddress {
            ip,
            has_network: mask.is_some_and(|mask| !mask.is_broadcast()),
            is_running: entry.flags.contains(InterfaceFlags::IFF_RUNNING),
        })
    };

    match nix::ifaddrs::getifaddrs() {
        Ok(entries) => Some(entries.filter_map(convert).collect()),
        Err(error) => {
            tracing::warn!(%error, "cannot list network devices; the host's addresses are unknown");
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn selector(history: AddressHistory) -> AddressSelector {
        let excluded = vec!["10.244.0.0/16".parse().unwrap()];
        AddressSelector {
            policy: AddressPolicy {
                excluded,
                ..AddressPolicy::default()
            },
            history,
        }
    }

    /// Checks the selection on a host with the addresses `devices`, whose routes have the source address `source`.
    #[track_caller]
    fn check(selector: &mut AddressSelector, devices: &str, source: &str, expected: &str) {
        let device = |text: &str| DeviceAddress {
            ip: ip(text.trim_end_matches("/32")),
            has_network: !text.ends_with("/32"),
            is_running: true,
        };
        let devices: Vec<_> = devices
            .split_whitespace()
            .chain(["127.0.0.1"])
            .map(device)
            .collect();
        assert_eq!(
            selector.select_from(&devices, source.parse().into_iter()),
            expected.parse().ok()
        );
    }

    #[test]
    fn host_keeps_its_address_until_it_has_lost_it() {
        let host = &mut selector(AddressHistory::of(ip("10.0.0.1")));
        check(host, "10.0.0.1 10.8.0.1", "10.8.0.1", "10.0.0.1");
        check(host, "", "", "none");
        check(host, "10.0.0.2", "10.0.0.2", "10.0.0.2");
        check(host, "10.0.0.2 10.8.0.1", "10.8.0.1", "10.0.0.2");
        check(host, "10.0.0.2 10.0.0.1", "10.0.0.2", "10.0.0.1");
    }

    #[test]
    fn addresses_of_pods_load_balancers_and_other_bridges_do_not_last() {
        let host = &mut selector(AddressHistory::of(ip("10.0.0.1")));
        check(host, "10.244.1.1/32 169.254.3.4", "10.244.1.1", "none");
        check(host, "172.17.0.1 172.18.0.1", "", "none");
        check(host, "172.17.0.1", "", "172.17.0.1");
        check(host, "10.0.0.200/32", "10.0.0.200", "10.0.0.200");
        check(
            host,
            "172.17.0.1 10.0.0.200/32 10.0.0.2",
            "10.0.0.2",
            "10.0.0.2",
        );
    }

    #[test]
    fn flag_wins() {
        let host = &mut selector(AddressHistory::of(ip("10.0.0.1")));
        host.policy.configured = Some(ip("10.8.0.1"));
        check(host, "10.0.0.1", "10.0.0.1", "none");
        check(host, "10.0.0.1 10.8.0.1", "10.0.0.1", "10.8.0.1");
        host.policy.allows_external = true;
        check(host, "10.0.0.1", "10.0.0.1", "10.8.0.1");
        host.policy.configured = None;
        check(host, "10.0.0.1", "10.0.0.1", "10.0.0.1");
    }

    #[test]
    fn announced_address_is_followed_only_after_the_host_had_it() {
        let host = &mut selector(AddressHistory::announced(ip("203.0.113.1")));
        check(host, "10.0.0.1", "10.0.0.1", "203.0.113.1");
        check(host, "203.0.113.1", "203.0.113.1", "203.0.113.1");
        check(host, "10.0.0.1", "10.0.0.1", "10.0.0.1");
        check(
            &mut selector(AddressHistory::announced(ip("127.0.0.1"))),
            "10.0.0.1",
            "10.0.0.1",
            "10.0.0.1",
        );
    }
}
