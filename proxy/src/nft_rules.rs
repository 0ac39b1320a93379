//! Service rules in nftables: a table with fixed chains, created once, and one transaction per change.
//!
//! The map `frontends` maps address, protocol and port to a chain for the number of backends. That chain picks a
//! backend number, and the map `backends` maps address, protocol, port and number to the backend's address and port.

use std::net::Ipv4Addr;

use hostnet::Ipv4Net;
use hostnet::ipv4::LOOPBACK;
use hostnet::nfnetlink::{NetlinkError, Socket};
use hostnet::nftables::{
    self, Element, ElementValue, FAMILY_IPV4, Hook, MapType, NftExpr, NftTransaction, REGISTER, VERDICT,
    match_network,
};
use proxy_core::ruleset::{Chain, RulesetChange};
use proxy_core::services::{Backend, Frontend, SessionAffinity};

const TABLE: &str = "orlop";
const PROBE_TABLE: &str = "orlop-probe";
const FRONTENDS: &str = "frontends";
const BACKENDS: &str = "backends";
const HAIRPINS: &str = "hairpins";
/// Packet mark of connections to masquerade.
const MASQUERADE_MARK: u32 = 0x4000;
const DNS_PORT: u16 = 53;
const RTN_LOCAL: u32 = 2;
const SOURCE: u32 = 12;
const DESTINATION: u32 = 16;
const ADDRESS_BYTES: u32 = 4;
/// Hook priorities (`NF_IP_PRI_*` in the kernel).
const PRIORITY_DNAT: i32 = -100;
const PRIORITY_FILTER: i32 = 0;
const PRIORITY_SNAT: i32 = 100;

/// Cluster addresses that the fixed chains use.
#[derive(Clone, Copy, Debug)]
pub struct ClusterCidrs {
    /// Pod CIDR.
    pub pods: Ipv4Net,
    /// Service CIDR.
    pub services: Ipv4Net,
    /// Service IP of the cluster DNS, which runs on the node itself.
    pub dns: Ipv4Addr,
}

/// Applies changes in order, in one transaction. With `new_table`, the transaction also replaces the whole table, so
/// that connections see either the old or the new rules, but never an empty table.
pub fn apply(
    socket: &Socket,
    new_table: Option<&ClusterCidrs>,
    changes: &[RulesetChange],
) -> Result<(), NetlinkError> {
    let mut transaction = NftTransaction::new(TABLE);
    if let Some(cidrs) = new_table {
        recreate_table(&mut transaction, cidrs);
    }
    // Put consecutive changes of the same kind into one message.
    for run in changes.chunk_by(|one, next| std::mem::discriminant(one) == std::mem::discriminant(next)) {
        apply_run(&mut transaction, run);
    }
    transaction.commit(socket)
}

/// Checks that the kernel supports everything that the service rules use, with a temporary table.
pub fn check_kernel_support(socket: &Socket, cidrs: &ClusterCidrs) -> Result<(), NetlinkError> {
    let mut transaction = NftTransaction::new(PROBE_TABLE);
    recreate_table(&mut transaction, cidrs);
    transaction.commit_removal(socket)
}

/// Returns whether the table of the service rules exists.
pub fn is_installed(socket: &Socket) -> Result<bool, NetlinkError> {
    nftables::has_table(socket, FAMILY_IPV4, TABLE)
}

/// Creates or replaces the table, with the fixed chains and empty maps.
fn recreate_table(transaction: &mut NftTransaction, cidrs: &ClusterCidrs) {
    transaction.add_table();
    transaction.delete_table();
    transaction.add_table();
    transaction.add_set(FRONTENDS, 12, MapType::Verdict);
    transaction.add_set(BACKENDS, 16, MapType::Data(8));
    transaction.add_set(HAIRPINS, 8, MapType::Set);
    transaction.add_chain("services", None);
    add_dispatch_rules(transaction, cidrs);
    for (name, number) in [("prerouting", 0), ("output", 3)] {
        transaction.add_chain(name, Some(Hook { kind: "nat", number, priority: PRIORITY_DNAT }));
        // Only the node itself may use ports on its loopback addresses.
        let mut dispatch = Vec::new();
        if name == "prerouting" {
            dispatch.extend(match_network(LOOPBACK, REGISTER, DESTINATION, false));
        }
        dispatch.push(NftExpr::Jump("services"));
        transaction.add_rule(name, &dispatch);
    }
    transaction.add_chain("postrouting", Some(Hook { kind: "nat", number: 4, priority: PRIORITY_SNAT }));
    add_masquerade(transaction, cidrs);
    for (name, number) in [("forward-refused", 2), ("output-refused", 3)] {
        transaction.add_chain(name, Some(Hook { kind: "filter", number, priority: PRIORITY_FILTER }));
        add_reject_chain(transaction, name, cidrs);
    }
}

/// Removes the table of the service rules.
pub fn remove(socket: &Socket) -> Result<(), NetlinkError> {
    nftables::remove_table(socket, FAMILY_IPV4, TABLE)
}

/// Creates or replaces the table `table`, which only masquerades traffic from `cidr` that leaves `bridge`. With the
/// module `br_netfilter`, frames between the ports of the bridge pass these rules too.
pub fn install_egress(socket: &Socket, table: &str, bridge: &str, cidr: Ipv4Net) -> Result<(), NetlinkError> {
    let mut transaction = NftTransaction::new(table);
    transaction.add_table();
    transaction.delete_table();
    transaction.add_table();
    transaction.add_chain("postrouting", Some(Hook { kind: "nat", number: 4, priority: PRIORITY_SNAT }));
    let mut egress = vec![
        NftExpr::OutputLink { register: REGISTER },
        NftExpr::NotEqual { register: REGISTER, value: [bridge.as_bytes(), &[0]].concat() },
    ];
    egress.extend(egress_from(cidr));
    transaction.add_rule("postrouting", &egress);
    transaction.commit(socket)
}

fn add_dispatch_rules(transaction: &mut NftTransaction, cidrs: &ClusterCidrs) {
    // Accept DNS traffic to the cluster DNS address first, so that no externalIP or hostPort can hijack it.
    let mut dns = vec![
        destination(REGISTER),
        NftExpr::Equal { register: REGISTER, value: cidrs.dns.octets().to_vec() },
    ];
    dns.extend([
        NftExpr::TransportHeader { register: REGISTER, offset: 2, length: 2 },
        NftExpr::Equal { register: REGISTER, value: DNS_PORT.to_be_bytes().to_vec() },
        NftExpr::Accept,
    ]);
    transaction.add_rule("services", &dns);
    let lookup = NftExpr::Lookup { set: FRONTENDS, key: REGISTER, into: Some(VERDICT) };
    let mut by_address = vec![destination(REGISTER)];
    by_address.extend(protocol_and_port());
    by_address.push(lookup.clone());
    transaction.add_rule("services", &by_address);
    // Exclude the service CIDR: the cluster DNS address is a local address too, but has no node ports.
    let mut by_node_port = match_network(cidrs.services, REGISTER, DESTINATION, false).to_vec();
    by_node_port.extend([
        NftExpr::DestinationType { register: REGISTER },
        NftExpr::Equal { register: REGISTER, value: RTN_LOCAL.to_ne_bytes().to_vec() },
        NftExpr::Constant { register: REGISTER, value: vec![0; 4] },
    ]);
    by_node_port.extend(protocol_and_port());
    by_node_port.push(lookup);
    transaction.add_rule("services", &by_node_port);
}

fn add_masquerade(transaction: &mut NftTransaction, cidrs: &ClusterCidrs) {
    let hairpin = [
        source(REGISTER),
        destination(REGISTER + 1),
        NftExpr::Lookup { set: HAIRPINS, key: REGISTER, into: None },
        NftExpr::Masquerade,
    ];
    transaction.add_rule("postrouting", &hairpin);
    let mark = MASQUERADE_MARK.to_ne_bytes();
    let marked = [
        NftExpr::LoadMark { register: REGISTER },
        NftExpr::Bitwise { register: REGISTER, mask: mark, xor: [0; 4] },
        NftExpr::Equal { register: REGISTER, value: mark.to_vec() },
        NftExpr::Masquerade,
    ];
    transaction.add_rule("postrouting", &marked);
    // A connection to a host port on 127.0.0.1 also comes from there, and the pod could not respond to that address.
    let mut from_loopback = match_network(LOOPBACK, REGISTER, SOURCE, true).to_vec();
    from_loopback.extend(match_network(cidrs.pods, REGISTER, DESTINATION, true));
    from_loopback.push(NftExpr::Masquerade);
    transaction.add_rule("postrouting", &from_loopback);
    transaction.add_rule("postrouting", &egress_from(cidrs.pods));
}

/// Returns expressions that masquerade traffic which leaves a network.
fn egress_from(network: Ipv4Net) -> Vec<NftExpr> {
    let mut egress = match_network(network, REGISTER, SOURCE, true).to_vec();
    egress.extend(match_network(network, REGISTER, DESTINATION, false));
    egress.push(NftExpr::Masquerade);
    egress
}

/// Rejects packets that are still addressed to the service CIDR after DNAT. They found no backend, and the client
/// should not have to wait for a timeout.
fn add_reject_chain(transaction: &mut NftTransaction, chain: &'static str, cidrs: &ClusterCidrs) {
    let dns = cidrs.dns.octets().to_vec();
    let local = [destination(REGISTER), NftExpr::Equal { register: REGISTER, value: dns }, NftExpr::Accept];
    transaction.add_rule(chain, &local);
    let service = match_network(cidrs.services, REGISTER, DESTINATION, true);
    let tcp = [
        NftExpr::Protocol { register: REGISTER },
        NftExpr::Equal { register: REGISTER, value: vec![6] },
        NftExpr::RejectTcp,
    ];
    transaction.add_rule(chain, &[service.as_slice(), tcp.as_slice()].concat());
    transaction.add_rule(chain, &[service.as_slice(), &[NftExpr::RejectIcmp]].concat());
}

fn destination(register: u32) -> NftExpr {
    NftExpr::NetworkHeader { register, offset: DESTINATION, length: ADDRESS_BYTES }
}

fn source(register: u32) -> NftExpr {
    NftExpr::NetworkHeader { register, offset: SOURCE, length: ADDRESS_BYTES }
}

fn protocol_and_port() -> [NftExpr; 2] {
    [
        NftExpr::Protocol { register: REGISTER + 1 },
        NftExpr::TransportHeader { register: REGISTER + 2, offset: 2, length: 2 },
    ]
}

/// Returns the names of the two variants of a chain, and whether it is the one for node ports, whose map keys have no
/// address.
fn chain_names(chain: &Chain) -> [(String, bool); 2] {
    let selection = match chain.selection {
        SessionAffinity::None => "random",
        SessionAffinity::ClientIp => "client",
    };
    let masquerade = if chain.masquerade { "-masquerade" } else { "" };
    let name = format!("{selection}-{}{masquerade}", chain.size);
    [(name.clone(), false), (format!("{name}-node"), true)]
}

fn chain_name(chain: &Chain, frontend: &Frontend) -> String {
    let [(service, _), (node, _)] = chain_names(chain);
    if frontend.address.is_unspecified() { node } else { service }
}

fn add_load_balancing_chain(transaction: &mut NftTransaction, chain: &Chain) {
    for (name, node_port) in chain_names(chain) {
        transaction.add_chain(&name, None);
        if chain.masquerade {
            let mark = MASQUERADE_MARK.to_ne_bytes();
            let mask = (!MASQUERADE_MARK).to_ne_bytes();
            let set_mark = [
                NftExpr::LoadMark { register: REGISTER },
                NftExpr::Bitwise { register: REGISTER, mask, xor: mark },
                NftExpr::StoreMark { register: REGISTER },
            ];
            transaction.add_rule(&name, &set_mark);
        }
        let address = match node_port {
            true => NftExpr::Constant { register: REGISTER, value: vec![0; 4] },
            false => destination(REGISTER),
        };
        let mut pick = vec![address];
        pick.extend(protocol_and_port());
        match chain.selection {
            SessionAffinity::None => {
                pick.push(NftExpr::Random { register: REGISTER + 3, modulus: chain.size })
            }
            SessionAffinity::ClientIp => {
                pick.push(source(REGISTER + 4));
                pick.push(NftExpr::Hash { from: REGISTER + 4, register: REGISTER + 3, modulus: chain.size });
            }
        }
        pick.push(NftExpr::Lookup { set: BACKENDS, key: REGISTER, into: Some(REGISTER) });
        pick.push(NftExpr::DestinationNat { address: REGISTER, port: REGISTER + 1 });
        transaction.add_rule(&name, &pick);
    }
}

/// Adds consecutive changes of one kind to the transaction.
fn apply_run(transaction: &mut NftTransaction, run: &[RulesetChange]) {
    let elements = |to_element: fn(&RulesetChange) -> Option<Element>| run.iter().filter_map(to_element);
    match run.first() {
        None => {}
        Some(RulesetChange::AddChain(_)) => run.iter().for_each(|change| {
            if let RulesetChange::AddChain(chain) = change {
                add_load_balancing_chain(transaction, chain);
            }
        }),
        Some(RulesetChange::RemoveChain(_)) => run.iter().for_each(|change| {
            if let RulesetChange::RemoveChain(chain) = change {
                chain_names(chain).iter().for_each(|(name, _)| transaction.delete_chain(name));
            }
        }),
        Some(RulesetChange::AddFrontend(..)) => {
            transaction.add_elements(FRONTENDS, elements(frontend_element))
        }
        Some(RulesetChange::RemoveFrontend(..)) => {
            transaction.delete_elements(FRONTENDS, elements(frontend_element))
        }
        Some(RulesetChange::AddBackend(..)) => transaction.add_elements(BACKENDS, elements(backend_element)),
        Some(RulesetChange::RemoveBackend(..)) => {
            transaction.delete_elements(BACKENDS, elements(backend_element))
        }
        Some(RulesetChange::AddHairpin(_)) => transaction.add_elements(HAIRPINS, elements(hairpin_element)),
        Some(RulesetChange::RemoveHairpin(_)) => {
            transaction.delete_elements(HAIRPINS, elements(hairpin_element))
        }
    }
}

fn frontend_element(change: &RulesetChange) -> Option<Element> {
    match change {
        RulesetChange::AddFrontend(frontend, chain) | RulesetChange::RemoveFrontend(frontend, chain) => {
            Some((frontend_key(frontend), ElementValue::Goto(chain_name(chain, frontend))))
        }
        _ => None,
    }
}

fn backend_element(change: &RulesetChange) -> Option<Element> {
    match change {
        RulesetChange::AddBackend(frontend, number, backend)
        | RulesetChange::RemoveBackend(frontend, number, backend) => {
            let mut key = frontend_key(frontend);
            key.extend_from_slice(&number.to_ne_bytes());
            Some((key, ElementValue::Data(backend_value(backend))))
        }
        _ => None,
    }
}

fn hairpin_element(change: &RulesetChange) -> Option<Element> {
    match change {
        RulesetChange::AddHairpin(address) | RulesetChange::RemoveHairpin(address) => {
            Some((address.octets().repeat(2), ElementValue::Nothing))
        }
        _ => None,
    }
}

/// Each field is padded to a register of 4 bytes.
fn frontend_key(frontend: &Frontend) -> Vec<u8> {
    let mut key = frontend.address.octets().to_vec();
    key.extend_from_slice(&[frontend.protocol.number(), 0, 0, 0]);
    key.extend_from_slice(&frontend.port.to_be_bytes());
    key.extend_from_slice(&[0; 2]);
    key
}

fn backend_value(backend: &Backend) -> Vec<u8> {
    let mut value = backend.address.octets().to_vec();
    value.extend_from_slice(&backend.port.to_be_bytes());
    value.extend_from_slice(&[0; 2]);
    value
}
