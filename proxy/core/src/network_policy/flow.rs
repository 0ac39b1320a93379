//! Evaluates a compiled packet filter for one connection, to find the policies that block it.

use std::net::IpAddr;

use api_typed::object::{Object, ObjectKey};

use super::{
    AllowRule, Direction, PeerMatch, PolicyInput, PolicyRuleset, PortMatch, Set, chain_name,
};
use crate::services::Protocol;

/// Connection from or to a pod of this node.
#[derive(Clone, Copy, Debug)]
pub struct Flow {
    /// Direction, as the pod sees it.
    pub direction: Direction,
    /// Address of the pod.
    pub pod: IpAddr,
    /// Address of the other side. `None` stands for the gateway of this node.
    pub peer: Option<IpAddr>,
    /// Protocol.
    pub protocol: Protocol,
    /// Destination port.
    pub port: u16,
}

/// Returns the policies that isolate the pod, unless one of them allows the connection.
pub fn blocking_policies(
    ruleset: &PolicyRuleset,
    input: &PolicyInput,
    flow: &Flow,
) -> Vec<ObjectKey> {
    let Some(chains) = ruleset.isolated.get(&(flow.direction, flow.pod)) else {
        return Vec::new();
    };
    let Some(pod) = input.local.get(&flow.pod) else {
        return Vec::new();
    };

    // A pod may always connect to itself.
    let mut rules = chains
        .iter()
        .filter_map(|name| ruleset.chains.get(name))
        .flatten();
    if flow.peer == Some(flow.pod) || rules.any(|rule| allows(ruleset, rule, flow)) {
        return Vec::new();
    }

    let policies = input.policies.in_namespace(&pod.key.namespace);
    policies
        .filter(|policy| chains.contains(&chain_name(policy, flow.direction)))
        .map(|policy| policy.key())
        .collect()
}

fn allows(ruleset: &PolicyRuleset, rule: &AllowRule, flow: &Flow) -> bool {
    matches_peer(ruleset, &rule.peer, flow) && matches_port(ruleset, &rule.port, flow)
}

fn matches_peer(ruleset: &PolicyRuleset, condition: &PeerMatch, flow: &Flow) -> bool {
    match (condition, flow.peer) {
        (PeerMatch::Any, _) | (PeerMatch::LocalGateway, None) => true,
        (PeerMatch::Address(address), Some(peer)) => *address == peer,
        (PeerMatch::Set(name), Some(peer)) => match ruleset.sets.get(name) {
            Some(Set::Pods(addresses)) => addresses.contains(&peer),
            Some(Set::Ranges(ranges)) => ranges.iter().any(|range| range.contains(&peer)),
            _ => false,
        },
        _ => false,
    }
}

fn matches_port(ruleset: &PolicyRuleset, condition: &PortMatch, flow: &Flow) -> bool {
    let destination = match flow.direction {
        Direction::Ingress => Some(flow.pod),
        Direction::Egress => flow.peer,
    };

    match condition {
        PortMatch::Any => true,
        PortMatch::Range(protocol, ports) => {
            *protocol == flow.protocol && ports.contains(&flow.port)
        }
        PortMatch::Set(name) => match (ruleset.sets.get(name), destination) {
            (Some(Set::Ports(ports)), Some(address)) => {
                ports.contains(&(address, flow.protocol, flow.port))
            }
            _ => false,
        },
    }
}
