//! NetworkPolicies in nftables: the table `orlop-policy` of each family, which exists only while
//! the node needs a rule.
//!
//! The maps `ingress` and `egress` map the address of an isolated pod to its chain. That chain
//! jumps to the chains of the pod's policies, and drops what none of them accepts. Each direction
//! has base chains of its own, because an accept ends only one base chain. In the output hook, only
//! the gateway is filtered: a node always reaches its pods, for probes. Before the drop, a rule
//! records the packet in a set of the pod, for `orlop why`.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use api_typed::observation::PolicyDrop;
use formats::cidr::IpFamily;
use hostnet::nfnetlink::{NetlinkError, Socket};
use hostnet::nftables::HeaderAddress::{Destination, Source};
use hostnet::nftables::{
    self, Element, ElementValue, Field, Fingerprint, Hook, MapType, NftExpr, NftTransaction,
    REGISTER, VERDICT, address_bytes, address_registers, load_address, table_family,
};
use hostnet::{ndp, netns};
use proxy_core::network_policy::{
    AllowRule, Direction, GATEWAY_USER_ID, GatewaySource, PeerMatch, PolicyRuleset, PortMatch, Set,
};
use proxy_core::services::Protocol;

use crate::icmp_protocol;
use crate::nft_rules::hooks::{self, FORWARD, INPUT, OUTPUT, POSTROUTING, PREROUTING};
use crate::nft_rules::{Scope, frontend_key};

const TABLE: &str = "orlop-policy";
/// Copy of the table that filters while the table is replaced.
const STANDBY_TABLE: &str = "orlop-policy-standby";
/// Name, hook and direction of each base chain. Packets from a pod to its own node pass the input
/// hook, so that hook checks egress.
const BASE_CHAINS: [(&str, u32, Direction); 4] = [
    ("input-egress", INPUT, Direction::Egress),
    ("forward-egress", FORWARD, Direction::Egress),
    ("forward-ingress", FORWARD, Direction::Ingress),
    ("output-ingress", OUTPUT, Direction::Ingress),
];
/// Chain for packets to the cluster DNS. It follows conntrack and precedes DNAT, so that policies
/// see port 53.
const DNS_EGRESS: &str = "dns-egress";
const DNS_EGRESS_HOOK: Hook = Hook {
    kind: "filter",
    number: PREROUTING,
    priority: -110,
};
/// Chain for the packets of the gateway in the output hook.
const FROM_GATEWAY: &str = "from-gateway";
/// Chain that gives the gateway its source address. It precedes the source NAT of the pod network
/// and of Services.
const GATEWAY_SOURCE: &str = "gateway-source";
const GATEWAY_SOURCE_HOOK: Hook = Hook {
    kind: "nat",
    number: POSTROUTING,
    priority: 50,
};
/// Set of the destinations to which [`GATEWAY_SOURCE`] applies.
const GATEWAY_DESTINATIONS: &str = "gateway-destinations";
/// Maximum number of combinations of peer, protocol and port whose drops are recorded, for one pod
/// and direction.
const MAX_DROPS: u32 = 64;
/// Time for which a drop is recorded. A scan that fills a set hides other drops for so long.
const DROP_SECONDS: u32 = 300;

/// Creates the table, or replaces one with unknown contents. `dns` is the address of the cluster
/// DNS in its IP family.
///
/// # Errors
/// If the kernel rejects a transaction.
pub fn replace(socket: &Socket, dns: IpAddr, ruleset: &PolicyRuleset) -> Result<(), NetlinkError> {
    let family = IpFamily::of(dns);
    let write_table = |table| {
        nftables::replace_owned_table(socket, table_family(family), table, |transaction| {
            add_base_chains(transaction, family, dns);
            add_changes(transaction, family, &PolicyRuleset::default(), ruleset);
        })
    };

    // During a replacement, the kernel briefly has the hooks of both tables. A packet could pass
    // the new hooks before they have rules, and the old hooks after they have lost theirs. The
    // standby table filters such packets.
    if nftables::has_table(socket, table_family(family), TABLE)? {
        write_table(STANDBY_TABLE)?;
    }
    write_table(TABLE)?;
    nftables::remove_table_if_present(socket, table_family(family), STANDBY_TABLE)
}

/// Changes the table from the rules `installed` to the rules `wanted`, in one transaction.
///
/// # Errors
/// If the kernel rejects the transaction.
pub fn update(
    socket: &Socket,
    family: IpFamily,
    installed: &PolicyRuleset,
    wanted: &PolicyRuleset,
) -> Result<(), NetlinkError> {
    let mut transaction = NftTransaction::new(family, TABLE);
    add_changes(&mut transaction, family, installed, wanted);
    transaction.commit_rules(socket)
}

/// Removes all rules. Succeeds if there are none.
///
/// # Errors
/// If the kernel refuses to delete a table.
pub fn remove(socket: &Socket, family: IpFamily) -> Result<(), NetlinkError> {
    nftables::remove_table_if_present(socket, table_family(family), STANDBY_TABLE)?;
    nftables::remove_table_if_present(socket, table_family(family), TABLE)
}

/// Returns the fingerprint of the table, if it exists.
///
/// # Errors
/// If the kernel rejects the request.
pub fn fingerprint(socket: &Socket, family: IpFamily) -> Result<Option<Fingerprint>, NetlinkError> {
    let (chain, ..) = BASE_CHAINS[0];
    Fingerprint::read(socket, table_family(family), TABLE, chain)
}

/// Returns the packets from and to a pod that were dropped recently, the most recent first. `netns`
/// is the network namespace of its node (`None`: the current one). Blocks.
///
/// # Errors
/// If the namespace cannot be entered, or the kernel rejects the request.
pub fn dropped_packets(netns: Option<&Path>, pod: IpAddr) -> io::Result<Vec<PolicyDrop>> {
    let socket = netns::run_in(netns, Socket::open)?.map_err(io::Error::other)?;
    let family = table_family(IpFamily::of(pod));

    let mut drops = Vec::new();
    for direction in [Direction::Ingress, Direction::Egress] {
        let keys = nftables::recorded_keys(&socket, family, TABLE, &drop_set(&(direction, pod)))
            .map_err(io::Error::other)?;
        drops.extend(
            keys.iter()
                .filter_map(|(key, left)| parse_drop(direction, key, *left)),
        );
    }
    drops.sort_by_key(|packet| (packet.age_seconds, packet.peer, packet.port));
    Ok(drops)
}

/// Decodes a key of a drop set: the peer's address, then protocol and port, each padded to 4 bytes.
fn parse_drop(direction: Direction, key: &[u8], time_left: Duration) -> Option<PolicyDrop> {
    let (peer, &[number, _, _, _, high, low, _, _]) = key.split_last_chunk::<8>()?;
    let peer = match <[u8; 4]>::try_from(peer) {
        Ok(ipv4) => IpAddr::from(ipv4),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(peer).ok()?),
    };
    let protocol = Protocol::ALL
        .into_iter()
        .find(|protocol| protocol.number() == number)?;

    Some(PolicyDrop {
        egress: direction == Direction::Egress,
        peer,
        protocol: protocol.name().to_owned(),
        port: u16::from_be_bytes([high, low]),
        age_seconds: Duration::from_secs(DROP_SECONDS.into())
            .saturating_sub(time_left)
            .as_secs(),
    })
}

fn add_base_chains(transaction: &mut NftTransaction, family: IpFamily, dns: IpAddr) {
    for direction in [Direction::Ingress, Direction::Egress] {
        transaction.add_set(direction.name(), &[Field::Address], MapType::Verdict);
    }
    transaction.add_set(GATEWAY_DESTINATIONS, &[Field::Address], MapType::Set);
    transaction.add_chain(GATEWAY_SOURCE, Some(GATEWAY_SOURCE_HOOK));
    transaction.add_chain(FROM_GATEWAY, None);

    let is_dns = NftExpr::Equal {
        register: REGISTER,
        value: address_bytes(dns),
    };
    let to_dns = [load_address(family, REGISTER, Destination), is_dns.clone()];
    transaction.add_chain(DNS_EGRESS, Some(DNS_EGRESS_HOOK));
    transaction.add_rule(DNS_EGRESS, &nftables::accept_established());
    transaction.add_rule(
        DNS_EGRESS,
        &[to_dns, go_to_pod_chain(family, Direction::Egress)].concat(),
    );

    for (name, hook, direction) in BASE_CHAINS {
        transaction.add_chain(name, Some(hooks::filter(hook)));
        transaction.add_rule(name, &nftables::accept_established());
        if family == IpFamily::V6 && hook == INPUT {
            transaction.add_rule(name, &accept_neighbour_discovery());
        }
        if hook == INPUT {
            // The chain `DNS_EGRESS` has checked these packets.
            let destination = NftExpr::OriginalDestination { register: REGISTER };
            transaction.add_rule(name, &[destination, is_dns.clone(), NftExpr::Accept]);
        }
        if hook == OUTPUT {
            let mut jump = from_gateway().to_vec();
            jump.push(NftExpr::Jump(FROM_GATEWAY.to_owned()));
            transaction.add_rule(name, &jump);
            transaction.add_rule(FROM_GATEWAY, &go_to_pod_chain(family, direction));
        } else {
            transaction.add_rule(name, &go_to_pod_chain(family, direction));
        }
    }
}

/// Adds objects before their first use, and deletes them after their last use.
fn add_changes(
    transaction: &mut NftTransaction,
    family: IpFamily,
    old: &PolicyRuleset,
    new: &PolicyRuleset,
) {
    if old.gateway_source != new.gateway_source {
        change_gateway_source(
            transaction,
            family,
            old.gateway_source.as_ref(),
            new.gateway_source.as_ref(),
        );
    }

    // Write the changed sets, then the policy chains that refer to them.
    for (name, set) in &new.sets {
        let old_set = old.sets.get(name);
        if old_set != Some(set) {
            write_set(transaction, name, old_set, set);
        }
    }
    for (name, rules) in &new.chains {
        if old.chains.get(name) == Some(rules) {
            continue;
        }
        reset_chain(transaction, name, old.chains.contains_key(name));
        for rule in rules {
            transaction.add_rule(name, &allow_expressions(family, rule));
        }
    }

    // Write the chains of the pods whose policies have changed.
    for (pod, policies) in &new.isolated {
        if old.isolated.get(pod) == Some(policies) {
            continue;
        }

        let (direction, ip) = *pod;
        let name = pod_chain(pod);
        // The element of an isolated pod is never replaced: a packet that finds none would pass.
        let was_isolated = old.isolated.contains_key(pod);
        if !was_isolated {
            let key = [Field::Address, Field::Protocol, Field::Port];
            transaction.add_set(&drop_set(pod), &key, MapType::Recorded(MAX_DROPS));
        }

        reset_chain(transaction, &name, was_isolated);
        let own_address = AllowRule {
            direction,
            peer: PeerMatch::Address(ip),
            port: PortMatch::Any,
        };
        transaction.add_rule(&name, &allow_expressions(family, &own_address));
        for policy in policies {
            transaction.add_rule(&name, &[NftExpr::Jump(policy.clone())]);
        }

        // Recording and dropping are separate rules, because recording ends its rule if the set is
        // full.
        transaction.add_rule(&name, &record_drop(pod));
        transaction.add_rule(&name, &[NftExpr::Drop]);
        if !was_isolated {
            transaction.add_elements(direction.name(), std::iter::once(pod_element(pod)));
        }
    }

    // Delete what is no longer used, in the opposite order.
    for pod in old.isolated.keys() {
        if new.isolated.contains_key(pod) {
            continue;
        }
        let (direction, _) = pod;
        transaction.delete_elements(direction.name(), std::iter::once(pod_element(pod)));
        transaction.delete_chain(&pod_chain(pod));
        transaction.delete_set(&drop_set(pod));
    }
    for name in old
        .chains
        .keys()
        .filter(|name| !new.chains.contains_key(*name))
    {
        transaction.delete_chain(name);
    }
    for name in old.sets.keys().filter(|name| !new.sets.contains_key(*name)) {
        transaction.delete_set(name);
    }
}

fn change_gateway_source(
    transaction: &mut NftTransaction,
    family: IpFamily,
    old: Option<&GatewaySource>,
    new: Option<&GatewaySource>,
) {
    let set = |source: Option<&GatewaySource>| {
        Set::Pods(
            source
                .map(|source| source.destinations.clone())
                .unwrap_or_default(),
        )
    };
    write_set(
        transaction,
        GATEWAY_DESTINATIONS,
        Some(&set(old)),
        &set(new),
    );

    transaction.flush_chain(GATEWAY_SOURCE);
    let Some(source) = new else { return };
    let translate = [
        load_address(family, REGISTER, Destination),
        NftExpr::Lookup {
            set: GATEWAY_DESTINATIONS.to_owned(),
            key: REGISTER,
            into: None,
        },
        NftExpr::Constant {
            register: REGISTER,
            value: address_bytes(source.address),
        },
        NftExpr::SourceNat { address: REGISTER },
    ];
    transaction.add_rule(GATEWAY_SOURCE, &[&from_gateway()[..], &translate].concat());
}

/// Returns the rule that accepts neighbour discovery, which passes the chains, unlike ARP. This is
/// safe, because its packets end at the node.
fn accept_neighbour_discovery() -> [NftExpr; 5] {
    [
        NftExpr::Protocol { register: REGISTER },
        NftExpr::Equal {
            register: REGISTER,
            value: vec![ndp::ICMPV6],
        },
        NftExpr::TransportHeader {
            register: REGISTER,
            offset: 0,
            length: 1,
        },
        NftExpr::InRange {
            register: REGISTER,
            first: vec![ndp::SOLICITATION],
            last: vec![ndp::ADVERTISEMENT],
        },
        NftExpr::Accept,
    ]
}

/// Continues in the chain of the packet's pod, if that is isolated in this direction.
fn go_to_pod_chain(family: IpFamily, direction: Direction) -> [NftExpr; 2] {
    let side = if direction == Direction::Ingress {
        Destination
    } else {
        Source
    };
    let lookup = NftExpr::Lookup {
        set: direction.name().to_owned(),
        key: REGISTER,
        into: Some(VERDICT),
    };
    [load_address(family, REGISTER, side), lookup]
}

fn load_peer(family: IpFamily, direction: Direction) -> NftExpr {
    match direction {
        Direction::Ingress => load_address(family, REGISTER, Source),
        Direction::Egress => load_address(family, REGISTER, Destination),
    }
}

fn from_gateway() -> [NftExpr; 2] {
    let value = GATEWAY_USER_ID.to_ne_bytes().to_vec();
    [
        NftExpr::SocketUser { register: REGISTER },
        NftExpr::Equal {
            register: REGISTER,
            value,
        },
    ]
}

/// Leaves an empty chain with this name, by flushing or creating it.
fn reset_chain(transaction: &mut NftTransaction, name: &str, exists: bool) {
    if exists {
        transaction.flush_chain(name)
    } else {
        transaction.add_chain(name, None)
    }
}

/// Creates a set if it has no `old` version, and writes the elements that differ.
fn write_set(transaction: &mut NftTransaction, name: &str, old: Option<&Set>, new: &Set) {
    match (old, new) {
        (Some(_), _) => {}
        (None, Set::Pods(_)) => transaction.add_set(name, &[Field::Address], MapType::Set),
        (None, Set::Ranges(ranges)) => transaction.add_range_set(name, ranges),
        (None, Set::Ports(_)) => transaction.add_set(
            name,
            &[Field::Address, Field::Protocol, Field::Port],
            MapType::Set,
        ),
    }

    let old = old.map(keys).unwrap_or_default();
    let new = keys(new);
    let element = |key: &Vec<u8>| (key.clone(), ElementValue::Nothing);
    transaction.delete_elements(name, old.difference(&new).map(element));
    transaction.add_elements(name, new.difference(&old).map(element));
}

/// Returns the keys of the elements that can change.
fn keys(set: &Set) -> BTreeSet<Vec<u8>> {
    match set {
        Set::Pods(addresses) => addresses
            .iter()
            .map(|address| address_bytes(*address))
            .collect(),
        Set::Ranges(_) => BTreeSet::new(),
        Set::Ports(ports) => ports
            .iter()
            .map(|(address, protocol, port)| {
                let [high, low] = port.to_be_bytes();
                [
                    address_bytes(*address),
                    vec![protocol.number(), 0, 0, 0, high, low, 0, 0],
                ]
                .concat()
            })
            .collect(),
    }
}

fn pod_chain((direction, address): &(Direction, IpAddr)) -> String {
    // `nft` does not parse names with colons.
    format!("{}-pod-{address}", direction.name()).replace(':', "-")
}

fn drop_set(pod: &(Direction, IpAddr)) -> String {
    format!("dropped-{}", pod_chain(pod))
}

/// Returns the rule that records the peer, protocol and port of a packet in the pod's drop set.
fn record_drop(pod: &(Direction, IpAddr)) -> [NftExpr; 6] {
    let (direction, address) = *pod;
    let family = IpFamily::of(address);
    [
        // Skip ICMP. It has a checksum in place of the port, so each packet would take an element.
        NftExpr::Protocol { register: REGISTER },
        NftExpr::NotEqual {
            register: REGISTER,
            value: vec![icmp_protocol(family)],
        },
        load_peer(family, direction),
        NftExpr::Protocol {
            register: REGISTER + address_registers(family),
        },
        NftExpr::TransportHeader {
            register: REGISTER + address_registers(family) + 1,
            offset: 2,
            length: 2,
        },
        NftExpr::RecordKey {
            set: drop_set(pod),
            key: REGISTER,
            timeout_seconds: DROP_SECONDS,
        },
    ]
}

fn pod_element(pod: &(Direction, IpAddr)) -> Element {
    let (_, address) = *pod;
    (address_bytes(address), ElementValue::Goto(pod_chain(pod)))
}

fn allow_expressions(family: IpFamily, rule: &AllowRule) -> Vec<NftExpr> {
    let peer = load_peer(family, rule.direction);
    let mut expressions = match &rule.peer {
        PeerMatch::Any => Vec::new(),
        PeerMatch::LocalGateway => from_gateway().into(),
        PeerMatch::Address(ip) => {
            vec![
                peer,
                NftExpr::Equal {
                    register: REGISTER,
                    value: address_bytes(*ip),
                },
            ]
        }
        PeerMatch::Set(set) => vec![
            peer,
            NftExpr::Lookup {
                set: set.clone(),
                key: REGISTER,
                into: None,
            },
        ],
    };

    match &rule.port {
        PortMatch::Any => {}
        PortMatch::Range(protocol, ports) => {
            expressions.extend(nftables::match_ports(protocol.number(), ports.clone()))
        }
        PortMatch::Set(set) => {
            expressions.extend(frontend_key(family, REGISTER, Scope::default()));
            expressions.push(NftExpr::Lookup {
                set: set.clone(),
                key: REGISTER,
                into: None,
            });
        }
    }
    expressions.push(NftExpr::Accept);
    expressions
}
