//! Selects the path to the pods of each peer, and plans the changes of the kernel's routes.
//!
//! Like Flannel's backend `vxlan` with `DirectRouting`: a route needs a next hop on the same Ethernet segment, so any
//! other node is reached through VXLAN.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;

use crate::cidr::IpFamily;

/// Route to the pods of another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PodRoute {
    /// Pod CIDR of the other node.
    pub cidr: IpNet,
    /// IP address of the other node, which is the gateway.
    pub via: IpAddr,
}

/// Route that the kernel chooses for the address of another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostRoute {
    /// Whether it leads through a router.
    pub has_gateway: bool,
    /// Whether its link has MAC addresses. Other links, such as those of VPNs, ignore the next hop of a route.
    pub is_ethernet: bool,
    /// MTU of its link in bytes.
    pub link_mtu: u32,
    /// Its own MTU in bytes, if it has one.
    pub mtu: Option<u32>,
}

/// How packets reach the pods of another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Path {
    /// Unchanged, with that node as the next hop.
    Direct,
    /// In UDP datagrams to that node.
    Vxlan,
}

/// Changes that make the kernel's routes the wanted ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RoutePlan {
    /// Routes to delete. This comes first: a route whose path changes is also among the new ones.
    pub delete: Vec<PodRoute>,
    /// Direct routes to add.
    pub add: BTreeSet<PodRoute>,
    /// Complete state of the VXLAN tunnel. `None` if no peer needs it.
    pub vxlan: Option<VxlanPlan>,
}

/// Wanted state of the VXLAN tunnel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VxlanPlan {
    /// Routes through the tunnel.
    pub routes: BTreeSet<PodRoute>,
    /// Size in bytes of the largest packet that reaches all peers in one datagram.
    pub mtu: u32,
}

/// Plans the changes from the `installed` routes to the `wanted` ones.
///
/// `host_routes` has the kernel's routes to the other nodes, by their address. For a node without one, a direct route
/// is planned, so that the kernel's refusal is reported.
pub fn plan_routes(
    wanted: &[PodRoute],
    host_routes: &BTreeMap<IpAddr, HostRoute>,
    installed: &BTreeMap<PodRoute, Path>,
) -> RoutePlan {
    let path = |route: &PodRoute| host_routes.get(&route.via).map_or(Path::Direct, HostRoute::path);
    let wanted: BTreeMap<PodRoute, Path> = wanted.iter().map(|route| (*route, path(route))).collect();
    let with_path = |path| wanted.iter().filter(move |(_, it)| **it == path).map(|(route, _)| *route);
    let outdated = installed.iter().filter(|(route, path)| wanted.get(route) != Some(path));
    let vxlan_mtu = |route: PodRoute| {
        Some(host_routes.get(&route.via)?.path_mtu().saturating_sub(vxlan_overhead(route.via)))
    };
    let mtu = with_path(Path::Vxlan).filter_map(vxlan_mtu).min();
    RoutePlan {
        delete: outdated.map(|(route, _)| *route).collect(),
        add: with_path(Path::Direct).filter(|route| installed.get(route) != Some(&Path::Direct)).collect(),
        vxlan: mtu.map(|mtu| VxlanPlan { routes: with_path(Path::Vxlan).collect(), mtu }),
    }
}

/// Returns the bytes that VXLAN adds to a packet to `peer`: headers of IP, UDP (8), VXLAN (8) and Ethernet (14).
fn vxlan_overhead(peer: IpAddr) -> u32 {
    let ip_header = match IpFamily::of(peer) {
        IpFamily::V4 => 20,
        IpFamily::V6 => 40,
    };
    ip_header + 8 + 8 + 14
}

// === impl HostRoute ===

impl HostRoute {
    fn path(&self) -> Path {
        if self.is_ethernet && !self.has_gateway { Path::Direct } else { Path::Vxlan }
    }

    fn path_mtu(&self) -> u32 {
        self.mtu.map_or(self.link_mtu, |mtu| mtu.min(self.link_mtu))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEIGHBOUR: HostRoute =
        HostRoute { has_gateway: false, is_ethernet: true, link_mtu: 1500, mtu: None };
    const ROUTED: HostRoute = HostRoute { has_gateway: true, ..NEIGHBOUR };

    fn ipv4(node: u8) -> PodRoute {
        PodRoute { cidr: format!("10.244.{node}.0/24").parse().unwrap(), via: [10, 89, 0, node].into() }
    }

    fn ipv6(node: u8) -> PodRoute {
        let (cidr, via) = (format!("fd00:0:0:{node}::/64"), format!("2001:db8::{node}"));
        PodRoute { cidr: cidr.parse().unwrap(), via: via.parse().unwrap() }
    }

    fn plan(wanted: &[(PodRoute, Option<HostRoute>)], installed: &[(PodRoute, Path)]) -> RoutePlan {
        let host_routes = wanted.iter().filter_map(|(route, host)| Some((route.via, (*host)?))).collect();
        let wanted: Vec<PodRoute> = wanted.iter().map(|(route, _)| *route).collect();
        plan_routes(&wanted, &host_routes, &installed.iter().copied().collect())
    }

    #[test]
    fn only_ethernet_neighbours_need_no_tunnel() {
        for (route, host_route, vxlan_mtu) in [
            (ipv4(1), Some(NEIGHBOUR), None),
            (ipv6(1), Some(NEIGHBOUR), None),
            (ipv4(1), None, None),
            (ipv4(1), Some(ROUTED), Some(1450)),
            (ipv6(1), Some(ROUTED), Some(1430)),
            (ipv4(1), Some(HostRoute { is_ethernet: false, link_mtu: 1420, ..NEIGHBOUR }), Some(1370)),
            (ipv4(1), Some(HostRoute { mtu: Some(1400), ..ROUTED }), Some(1350)),
            (ipv4(1), Some(HostRoute { mtu: Some(9000), ..ROUTED }), Some(1450)),
        ] {
            let routes = BTreeSet::from([route]);
            let expected = match vxlan_mtu {
                Some(mtu) => RoutePlan { vxlan: Some(VxlanPlan { routes, mtu }), ..RoutePlan::default() },
                None => RoutePlan { add: routes, ..RoutePlan::default() },
            };
            assert_eq!(plan(&[(route, host_route)], &[]), expected, "{host_route:?}");
        }
    }

    #[test]
    fn tunnel_has_the_smallest_mtu_of_its_peers() {
        let small = HostRoute { link_mtu: 1280, ..NEIGHBOUR };
        let wanted = [(ipv4(1), Some(ROUTED)), (ipv6(1), Some(ROUTED)), (ipv4(2), Some(small))];
        assert_eq!(
            plan(&wanted, &[]).vxlan,
            Some(VxlanPlan { routes: [ipv4(1), ipv6(1)].into(), mtu: 1430 })
        );
    }

    #[test]
    fn only_outdated_routes_are_replaced() {
        for route in [ipv4, ipv6] {
            let wanted = [(1, NEIGHBOUR), (2, ROUTED), (3, NEIGHBOUR), (4, ROUTED)];
            let wanted = wanted.map(|(node, host_route)| (route(node), Some(host_route)));
            let (direct, vxlan) = (Path::Direct, Path::Vxlan);
            let installed = [(1, direct), (2, vxlan), (3, vxlan), (4, direct), (5, direct), (6, vxlan)];
            let plan = plan(&wanted, &installed.map(|(node, path)| (route(node), path)));
            assert_eq!(plan.delete, [3, 4, 5, 6].map(route));
            assert_eq!(plan.add, [route(3)].into());
            assert_eq!(plan.vxlan.unwrap().routes, [route(2), route(4)].into());
        }
    }
}
