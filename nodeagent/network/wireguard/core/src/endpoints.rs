//! Endpoints: the UDP addresses at which a host may be reachable. They are only candidates until a
//! probe is answered.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ipnet::IpNet;
use overlay::peers::{HostId, MAX_ENDPOINTS};

use crate::probe::Advertisement;

/// Time for which the address that a peer has seen counts.
const OBSERVATION_LIFETIME: Duration = Duration::from_secs(30);
/// Maximum number of addresses of network devices among the endpoints, for each IP family.
const MAX_LOCAL: usize = 4;

/// What a host knows of its own endpoints.
#[derive(Debug)]
pub struct Endpoints {
    port: u16,
    /// CIDRs of pods, Services and overlay addresses.
    cluster_cidrs: Vec<IpNet>,
    /// Addresses of the network devices.
    local: BTreeSet<IpAddr>,
    /// Source address of the last connection to each server, as that has seen it.
    seen_by_servers: BTreeMap<u64, IpAddr>,
    /// Source address of the last answered probe to each peer, with the peer's own IP address and
    /// the time.
    seen_by_peers: BTreeMap<HostId, (SocketAddr, IpAddr, Duration)>,
}

// === impl Endpoints ===

impl Endpoints {
    /// Returns the endpoints of a host that listens on `port`, and has no addresses yet.
    pub fn new(port: u16, cluster_cidrs: Vec<IpNet>) -> Endpoints {
        let (seen_by_servers, seen_by_peers) = Default::default();
        Endpoints {
            port,
            cluster_cidrs,
            local: BTreeSet::new(),
            seen_by_servers,
            seen_by_peers,
        }
    }

    /// Sets the addresses of the network devices. Returns whether those outside the cluster's CIDRs
    /// have changed.
    pub fn set_local(&mut self, addresses: &BTreeSet<IpAddr>) -> bool {
        let local: BTreeSet<IpAddr> = addresses
            .iter()
            .copied()
            .filter(|ip| self.is_outside(*ip))
            .collect();
        std::mem::replace(&mut self.local, local) != self.local
    }

    /// Records the address from which the server `member` sees this host's connection.
    pub fn observe_at_server(&mut self, member: u64, address: IpAddr) {
        self.seen_by_servers.insert(member, address.to_canonical());
    }

    /// Records the address from which the peer at `endpoint` has received a probe.
    pub fn observe_at_peer(
        &mut self,
        peer: HostId,
        endpoint: SocketAddr,
        seen: SocketAddr,
        now: Duration,
    ) {
        self.seen_by_peers.insert(peer, (seen, endpoint.ip(), now));
    }

    /// Forgets what peers have not confirmed for some time, and what other servers than `members`
    /// have seen.
    pub fn expire(&mut self, members: &[u64], now: Duration) {
        self.seen_by_peers
            .retain(|_, (_, _, at)| now - *at < OBSERVATION_LIFETIME);
        self.seen_by_servers
            .retain(|member, _| members.contains(member));
    }

    /// Returns the endpoints for the peer list. They have the port on which the host listens, which
    /// most NATs keep, and so they rarely change.
    pub fn stable(&self) -> Vec<SocketAddr> {
        let family = |is_ipv4| {
            self.local
                .iter()
                .filter(move |ip| ip.is_ipv4() == is_ipv4)
                .take(MAX_LOCAL)
        };
        let local = family(true).chain(family(false)).copied();
        let seen = self.seen_by_peers.values().map(|(seen, ..)| seen.ip());
        let seen: BTreeSet<IpAddr> = seen.chain(self.seen_by_servers.values().copied()).collect();
        let seen = seen.into_iter().filter(|ip| self.is_outside(*ip));
        let mut all: Vec<IpAddr> = local.collect();
        for ip in seen {
            if !all.contains(&ip) && all.len() < MAX_ENDPOINTS {
                all.push(ip);
            }
        }
        all.sort_unstable();
        all.into_iter()
            .map(|ip| SocketAddr::new(ip, self.port))
            .collect()
    }

    /// Returns what to tell a peer. It also has the ports that a NAT has selected.
    pub fn advertisement(&self) -> Advertisement {
        let mut observers: BTreeMap<SocketAddr, BTreeSet<IpAddr>> = BTreeMap::new();
        for (seen, observer, _) in self
            .seen_by_peers
            .values()
            .filter(|(seen, ..)| seen.port() != self.port)
        {
            observers.entry(*seen).or_default().insert(*observer);
        }
        // With a single observer, a symmetric NAT looks like one that only changes the port.
        let has_symmetric_nat =
            !observers.is_empty() && observers.values().all(|all| all.len() == 1);
        let mut mapped = Vec::from_iter(observers);
        mapped.sort_by_key(|(_, observers)| std::cmp::Reverse(observers.len()));
        let mapped = mapped.into_iter().map(|(seen, _)| seen).take(2);
        Advertisement {
            endpoints: mapped.chain(self.stable()).take(MAX_ENDPOINTS).collect(),
            has_symmetric_nat,
        }
    }

    /// Returns whether this host should probe an endpoint of a peer.
    pub fn is_candidate(&self, endpoint: SocketAddr) -> bool {
        let ip = endpoint.ip();
        let has_family = self
            .local
            .iter()
            .any(|local| local.is_ipv4() == ip.is_ipv4());
        // Behind another router, a peer can have the same private address as this host.
        let is_own = endpoint.port() == self.port && self.local.contains(&ip);
        self.is_outside(ip) && has_family && !is_own && endpoint.port() != 0
    }

    /// Returns whether `ip` can be the address of another host outside the overlay network. Packets
    /// to an address inside it would be encrypted again and again.
    pub fn is_outside(&self, ip: IpAddr) -> bool {
        let is_special = match ip {
            IpAddr::V4(ip) => ip.is_broadcast(),
            IpAddr::V6(ip) => ip.is_unicast_link_local() || ip.to_ipv4_mapped().is_some(),
        };
        let is_inside = self.cluster_cidrs.iter().any(|cidr| cidr.contains(&ip));
        !(is_special || is_inside || ip.is_loopback() || ip.is_multicast() || ip.is_unspecified())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::list;

    fn host(addresses: &str) -> Endpoints {
        let mut endpoints = Endpoints::new(7, list("10.244.0.0/16 10.243.0.0/16"));
        endpoints.set_local(&list(addresses).into_iter().collect());
        endpoints
    }

    #[test]
    fn addresses_inside_the_cluster_are_never_endpoints() {
        let mut host = host("192.168.1.2 10.244.0.1 10.243.0.1");
        for (member, seen) in (1..).zip(list("::ffff:198.51.100.1 10.243.0.1 127.0.0.1")) {
            host.observe_at_server(member, seen);
        }
        assert_eq!(host.stable(), list("192.168.1.2:7 198.51.100.1:7"));
        let offered = "10.244.1.5:7 10.243.0.2:7 127.0.0.1:7 224.0.0.1:7 [2001:db8::1]:7 192.168.1.2:7 192.168.1.3:7";
        let candidates: Vec<_> = list(offered)
            .into_iter()
            .filter(|endpoint| host.is_candidate(*endpoint))
            .collect();
        assert_eq!(candidates, list("192.168.1.3:7"));
        assert!(!host.set_local(&list("192.168.1.2 10.244.3.1").into_iter().collect()));
    }

    #[test]
    fn nat_is_symmetric_if_peers_see_different_ports() {
        for (seen, expected) in [
            ("198.51.100.1:7 198.51.100.1:7", false),
            ("198.51.100.1:9 198.51.100.1:9", false),
            ("198.51.100.1:8 198.51.100.1:9", true),
        ] {
            let mut host = host("192.168.1.2");
            for (peer, seen) in (1..).zip(list(seen)) {
                host.observe_at_peer(
                    peer.into(),
                    ([203, 0, 113, peer], 7).into(),
                    seen,
                    Duration::ZERO,
                );
            }
            let advertisement = host.advertisement();
            assert_eq!(advertisement.has_symmetric_nat, expected, "{seen}");
            assert!(
                list(seen)
                    .iter()
                    .all(|seen| advertisement.endpoints.contains(seen))
            );
            host.expire(&[], OBSERVATION_LIFETIME);
            assert_eq!(host.stable(), list("192.168.1.2:7"));
        }
    }
}
