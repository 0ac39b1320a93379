//! Plain routes to the pods of other nodes: their packets are not encrypted.
//!
//! A node of a local cluster has one to each peer. A node with WireGuard has one only to a
//! neighbour in a network that is declared trusted, and only while a probe shows that it works. The
//! peer may not trust that network, and many cloud networks drop packets with pod addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use formats::cidr::IpFamily;
use ipnet::IpNet;

use crate::NetworkConfig;
use crate::peers::{NodeClaim, PeerPlan, PodRoute};
use crate::probes::probe_address;

/// Time between two rounds of [`RouteProber`].
pub const ROUND_INTERVAL: Duration = Duration::from_millis(400);
/// Number of consecutive rounds that add or remove a route.
const ROUNDS: u8 = 4;
/// Maximum number of routes whose turn it is in a round. Those whose last result was a change are
/// probed in addition.
const ROUTES_PER_ROUND: usize = 64;

/// Results of the probes of routes through trusted networks.
#[derive(Debug, Default)]
pub struct RouteProber {
    /// Whether each route works, and the number of consecutive rounds that say otherwise.
    routes: BTreeMap<PodRoute, (bool, u8)>,
    /// Position of the route whose turn is next.
    next: usize,
}

/// Returns the plain routes that a node may have. With WireGuard, each must also pass
/// [`RouteProber`].
pub fn allowed_routes(
    config: &NetworkConfig,
    plan: &PeerPlan,
    nodes: &[NodeClaim],
) -> Vec<PodRoute> {
    let Some(overlay) = &config.overlay else {
        return plan.routes.clone();
    };
    let trusted: Vec<&IpNet> = overlay
        .trusted_networks
        .iter()
        .filter(|network| network.contains(&overlay.host_ip))
        .collect();

    let route = |node: &NodeClaim| {
        let cidr = *plan.peer_cidrs.get(&node.name)?;
        let is_trusted = |ip: &IpAddr| {
            let is_overlay = overlay.cidrs.iter().any(|cidr| cidr.contains(ip));
            trusted.iter().any(|network| network.contains(ip))
                && !is_overlay
                && *ip != overlay.host_ip
        };
        let via = IpFamily::of(cidr)
            .first(&Vec::from_iter(node.ips.iter().copied().filter(is_trusted)))?;
        Some(PodRoute { cidr, via })
    };

    nodes.iter().filter_map(route).collect()
}

// === impl RouteProber ===

impl RouteProber {
    /// Returns the allowed `routes` that the next round probes. Forgets the results of routes that
    /// are not allowed.
    pub fn start_round(&mut self, routes: &[PodRoute]) -> BTreeSet<PodRoute> {
        let allowed = BTreeSet::from_iter(routes);
        self.routes.retain(|route, _| allowed.contains(route));

        // Probe the next routes in turn, and all whose result is about to change.
        let first = self.next.checked_rem(routes.len()).unwrap_or(0);
        self.next = first + ROUTES_PER_ROUND;
        let in_turn = routes.iter().cycle().skip(first).take(ROUTES_PER_ROUND);
        let changing = self
            .routes
            .iter()
            .filter(|(_, (_, rounds))| *rounds > 0)
            .map(|(route, _)| route);
        in_turn.chain(changing).copied().collect()
    }

    /// Handles a round in which `routes` were probed, and the probe addresses in `answered` have
    /// answered.
    pub fn handle_round(&mut self, routes: &BTreeSet<PodRoute>, answered: &BTreeSet<IpAddr>) {
        for route in routes {
            let (works, rounds) = self.routes.entry(*route).or_default();
            let agrees = answered.contains(&probe_address(route.cidr)) == *works;
            *rounds = if agrees { 0 } else { *rounds + 1 };

            // The result changes only after several rounds in a row have contradicted it.
            if *rounds == ROUNDS {
                *works = !*works;
                *rounds = 0;
            }
        }
    }

    /// Returns the routes that work.
    pub fn working(&self) -> Vec<PodRoute> {
        self.routes
            .iter()
            .filter(|(_, (works, _))| *works)
            .map(|(route, _)| *route)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::plan_peers;
    use crate::{OverlayConfig, list};

    #[test]
    fn only_peers_in_a_trusted_network_of_this_host_may_get_plain_routes() {
        let check = |trusted: Option<&str>, expected: &str| {
            let overlay = trusted.map(|trusted| OverlayConfig {
                cidrs: list("10.243.0.0/16"),
                host_ip: [10, 0, 0, 1].into(),
                trusted_networks: list(trusted),
            });
            let config = NetworkConfig {
                cluster_cidrs: list("10.244.0.0/16"),
                overlay,
                ..NetworkConfig::default()
            };
            let node = |(number, host): (u8, &str)| NodeClaim {
                name: number.to_string(),
                created_at: None,
                ips: list(&format!("10.243.0.{number} {host}")),
                pod_cidrs: list(&format!("10.244.{number}.0/24")),
            };
            let nodes = [(2, "10.0.0.2"), (3, "192.168.0.3"), (4, "10.0.0.1")].map(node);
            let routes = allowed_routes(&config, &plan_peers(&config, nodes.clone()), &nodes);
            assert_eq!(
                Vec::from_iter(routes.iter().map(|route| route.via)),
                list::<IpAddr>(expected)
            );
        };
        check(None, "10.243.0.2 10.243.0.3 10.243.0.4");
        check(Some(""), "");
        check(Some("192.168.0.0/24"), "");
        check(Some("10.0.0.0/8 192.168.0.0/24"), "10.0.0.2");
    }

    #[test]
    fn probes_per_round_are_bounded_and_reach_all_routes() {
        let route = |index: u32| PodRoute {
            cidr: format!("10.{}.{}.0/24", index / 256, index % 256)
                .parse()
                .unwrap(),
            via: [192, 0, 2, 1].into(),
        };
        let routes = Vec::from_iter((0..640).map(route));
        let mut prober = RouteProber::default();
        let all = BTreeSet::from_iter(routes.iter().map(|route| probe_address(route.cidr)));
        for (answered, working) in [(all, 640), (BTreeSet::new(), 0)] {
            for _ in 0..640 / 64 + 3 {
                let probed = prober.start_round(&routes);
                assert!(probed.len() <= 256);
                prober.handle_round(&probed, &answered);
            }
            assert_eq!(prober.working().len(), working);
        }
        assert!(prober.start_round(&[]).is_empty());
    }

    #[test]
    fn route_is_used_only_while_its_probes_are_answered() {
        let route = PodRoute {
            cidr: "10.244.2.0/24".parse().unwrap(),
            via: [10, 0, 0, 2].into(),
        };
        let mut prober = RouteProber::default();
        let mut round = |answer| {
            let answered = if answer == '+' {
                [probe_address(route.cidr)].into()
            } else {
                BTreeSet::new()
            };
            let probed = prober.start_round(&[route]);
            prober.handle_round(&probed, &answered);
            if prober.working().is_empty() {
                '.'
            } else {
                'P'
            }
        };
        assert_eq!(
            String::from_iter("+++-++++---+----".chars().map(&mut round)),
            ".......PPPPPPPP."
        );
    }
}
