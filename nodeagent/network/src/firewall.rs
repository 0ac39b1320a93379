//! Accept rules for the traffic of pods, which go into the chains of other firewalls.

use std::net::SocketAddr;
use std::path::Path;

use hostnet::firewall::{AcceptRule, FilterHook, FirewallExceptions, Match, Transport};
use hostnet::ipv4::CLUSTER_MARK;
use network_core::IpNet;
use network_core::firewall::PodTraffic;

use crate::{NetworkError, ipv4};

/// Owner of the rules.
const OWNER: &str = "pods";

/// Returns the rules for `traffic` in the node's network namespace. There are none for IPv6, which pods cannot send.
///
/// They accept only packets that the cluster filter has marked. A mark is used, because `iptables` refuses to work with
/// a table that has the sets and conntrack expressions of nf_tables.
pub fn exceptions(netns: Option<&Path>, traffic: &[PodTraffic]) -> FirewallExceptions {
    let rules = traffic.iter().filter_map(|traffic| accept_rule(*traffic).ok()).map(|mut rule| {
        rule.matches.push(Match::Mark(CLUSTER_MARK));
        rule
    });
    FirewallExceptions::new(netns, OWNER, rules.collect())
}

fn accept_rule(traffic: PodTraffic) -> Result<AcceptRule, NetworkError> {
    let forward = |condition| AcceptRule { hook: FilterHook::Forward, matches: vec![condition] };
    match traffic {
        PodTraffic::ForwardedFrom(pods) => Ok(forward(Match::Source(ipv4::network(pods)?))),
        PodTraffic::ForwardedTo(pods) => Ok(forward(Match::Destination(ipv4::network(pods)?))),
        PodTraffic::UdpToNode(pods, server) => input_rule(pods, Transport::Udp, server),
        PodTraffic::TcpToNode(pods, server) => input_rule(pods, Transport::Tcp, server),
        PodTraffic::Probes(pods) => {
            let pods = ipv4::network(pods)?;
            let matches = vec![Match::Source(pods), Match::Destination(pods), Match::Icmp];
            Ok(AcceptRule { hook: FilterHook::Input, matches })
        }
    }
}

fn input_rule(pods: IpNet, transport: Transport, server: SocketAddr) -> Result<AcceptRule, NetworkError> {
    let matches = vec![
        Match::Source(ipv4::network(pods)?),
        Match::Destination(ipv4::address(server.ip())?.into()),
        Match::Port(transport, server.port()),
    ];
    Ok(AcceptRule { hook: FilterHook::Input, matches })
}
