//! Accept rules for the traffic of pods, which go into the chains of other firewalls.

use std::net::SocketAddr;
use std::path::Path;

use hostnet::firewall::{AcceptRule, FilterHook, FirewallExceptions, Match, Transport};
use hostnet::ipv4::CLUSTER_MARK;
use pod_network_core::IpNet;
use pod_network_core::firewall::PodTraffic;

/// Owner of the rules.
const OWNER: &str = "pods";

/// Returns the rules for `traffic` in the node's network namespace.
///
/// They accept only packets that the cluster filter has marked. A mark is used, because `iptables` refuses to work with
/// a table that has the sets and conntrack expressions of nf_tables.
pub fn exceptions(netns: Option<&Path>, traffic: &[PodTraffic]) -> FirewallExceptions {
    let rules = traffic
        .iter()
        .map(|traffic| accept_rule(*traffic))
        .map(|mut rule| {
            rule.matches.push(Match::Mark(CLUSTER_MARK));
            rule
        });
    FirewallExceptions::new(netns, OWNER, rules.collect())
}

fn accept_rule(traffic: PodTraffic) -> AcceptRule {
    let forward = |condition| AcceptRule {
        hook: FilterHook::Forward,
        matches: vec![condition],
    };
    match traffic {
        PodTraffic::ForwardedFrom(pods) => forward(Match::Source(pods)),
        PodTraffic::ForwardedTo(pods) => forward(Match::Destination(pods)),
        PodTraffic::UdpToNode(pods, server) => input_rule(pods, Transport::Udp, server),
        PodTraffic::TcpToNode(pods, server) => input_rule(pods, Transport::Tcp, server),
        PodTraffic::ToHostNetwork(ip) => AcceptRule {
            hook: FilterHook::Input,
            matches: vec![Match::Destination(ip.into())],
        },
        PodTraffic::Probes(pods) => {
            let matches = vec![Match::Source(pods), Match::Destination(pods), Match::Icmp];
            AcceptRule {
                hook: FilterHook::Input,
                matches,
            }
        }
    }
}

fn input_rule(pods: IpNet, transport: Transport, server: SocketAddr) -> AcceptRule {
    let matches = vec![
        Match::Source(pods),
        Match::Destination(server.ip().into()),
        Match::Port(transport, server.port()),
    ];
    AcceptRule {
        hook: FilterHook::Input,
        matches,
    }
}
