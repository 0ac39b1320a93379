//! Allowed IPs, which map addresses to hosts, and the kernel's routes to the WireGuard device.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use overlay::peers::{Host, HostId};

use crate::MIN_MTU;

/// Networks of all hosts. The servers assign them without overlaps.
#[derive(Debug, Default)]
pub struct AllowedIps {
    by_first_address: BTreeMap<IpAddr, (IpNet, HostId)>,
}

// === impl AllowedIps ===

impl AllowedIps {
    /// Returns the allowed IPs of these hosts.
    pub fn new<'a>(hosts: impl Iterator<Item = &'a Host>) -> AllowedIps {
        let networks = hosts.flat_map(|host| {
            host.allowed_ips()
                .map(|cidr| (cidr.network(), (cidr, host.id)))
        });
        AllowedIps {
            by_first_address: networks.collect(),
        }
    }

    /// Returns the host to which an address belongs.
    pub fn owner(&self, address: IpAddr) -> Option<HostId> {
        let (_, (cidr, host)) = self.by_first_address.range(..=address).next_back()?;
        cidr.contains(&address).then_some(*host)
    }
}

/// Returns the MTU of each destination. `cidrs` cover all pods and overlay addresses, `own` the
/// overlay addresses of this host, and `peers` have the MTU of their path.
///
/// The whole CIDRs are routed, so that a packet for an unknown peer is dropped, and does not take
/// the default route.
pub fn plan_routes<'a>(
    cidrs: &[IpNet],
    own: &[IpAddr],
    peers: impl Iterator<Item = (&'a Host, u16)>,
) -> BTreeMap<IpNet, u16> {
    let raised = peers.filter(|(_, mtu)| *mtu > MIN_MTU);
    let raised = raised.flat_map(|(host, mtu)| host.allowed_ips().map(move |cidr| (cidr, mtu)));
    let has_source =
        |(cidr, _): &(IpNet, u16)| own.iter().any(|own| own.is_ipv4() == cidr.addr().is_ipv4());
    cidrs
        .iter()
        .map(|cidr| (*cidr, MIN_MTU))
        .chain(raised)
        .filter(has_source)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::list;

    fn host(id: HostId) -> Host {
        let addresses = list(&format!("10.243.0.{id} fd00:243::{id}"));
        Host {
            id,
            addresses,
            pod_cidrs: list(&format!("10.244.{id}.0/24")),
            ..Host::default()
        }
    }

    #[test]
    fn address_belongs_only_to_the_host_of_its_network() {
        let allowed = AllowedIps::new([host(1), host(3)].iter());
        let addresses = list(
            "10.243.0.1 10.243.0.2 10.244.1.255 10.244.2.0 10.244.3.0 fd00:243::3 ::1 1.1.1.1",
        );
        let owners: Vec<_> = addresses
            .into_iter()
            .map(|address| allowed.owner(address).unwrap_or(0))
            .collect();
        assert_eq!(owners, [1, 0, 1, 0, 3, 3, 0, 0]);
    }

    #[test]
    fn only_peers_with_a_larger_mtu_have_routes_of_their_own() {
        let peers = [(&host(2), MIN_MTU), (&host(3), 1420)];
        let routes = plan_routes(
            &list("10.244.0.0/16 10.243.0.0/16"),
            &host(1).addresses,
            peers.into_iter(),
        );
        let routes = routes.iter().map(|(to, mtu)| format!("{to} mtu {mtu}"));
        let expected = [
            "10.243.0.0/16 mtu 1280",
            "10.243.0.3/32 mtu 1420",
            "10.244.0.0/16 mtu 1280",
            "10.244.3.0/24 mtu 1420",
            "fd00:243::3/128 mtu 1420",
        ];
        assert_eq!(routes.collect::<Vec<_>>(), expected);
    }
}
