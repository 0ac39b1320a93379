//! Chains that frontends share, and the expressions that the fixed chains use too.

use hostnet::ipv4::MASQUERADE_MARK;
use hostnet::nftables::{NftExpr, NftTransaction, REGISTER, VERDICT, set_mark};
use proxy_core::ruleset::{Chain, Selector};
use proxy_core::services::{Protocol, SessionAffinity};

use super::elements::{AFFINITY, AFFINITY_BACKENDS, AFFINITY_IDS, BACKENDS, CHAINS, Scope, chain_name};
use super::{DESTINATION, SOURCE};

// The client's address, the frontend and an ID are in consecutive registers, so that neighbours form the longer keys.
/// Three registers with the address, protocol and port of the frontend.
pub const KEY: u32 = REGISTER + 1;
/// Registers with the rest of a key, or with the result of a lookup.
pub const VALUE: u32 = KEY + 3;

/// Loads the destination address.
pub fn destination(register: u32) -> NftExpr {
    NftExpr::NetworkHeader { register, offset: DESTINATION, length: 4 }
}

/// Loads the source address.
pub fn source(register: u32) -> NftExpr {
    NftExpr::NetworkHeader { register, offset: SOURCE, length: 4 }
}

/// Returns the first register of a frontend's key.
fn key_register(scope: Scope) -> u32 {
    KEY + u32::from(scope.is_node_port)
}

/// Loads the key of a packet's frontend.
pub fn frontend_key(scope: Scope) -> Vec<NftExpr> {
    let address = (!scope.is_node_port).then(|| destination(KEY));
    let port = NftExpr::TransportHeader { register: KEY + 2, offset: 2, length: 2 };
    address.into_iter().chain([NftExpr::Protocol { register: KEY + 1 }, port]).collect()
}

/// Goes to the chain that `map` has for a packet's frontend.
pub fn dispatch(map: &str, scope: Scope) -> Vec<NftExpr> {
    let find = NftExpr::Lookup { set: scope.name(map), key: key_register(scope), into: Some(VALUE) };
    let go = NftExpr::Lookup { set: CHAINS.to_owned(), key: VALUE, into: Some(VERDICT) };
    [&frontend_key(scope)[..], &load_id(find), &[go]].concat()
}

/// Evaluates an expression that loads an ID into [`VALUE`], where it can be part of another key.
///
/// `nft` can neither print the result of a lookup as a key, nor parse a random number as one. So the ID passes through
/// the packet mark, which is restored at once.
fn load_id(load: NftExpr) -> [NftExpr; 5] {
    [
        load,
        NftExpr::LoadMark { register: VALUE + 1 },
        NftExpr::StoreMark { register: VALUE },
        NftExpr::LoadMark { register: VALUE },
        NftExpr::StoreMark { register: VALUE + 1 },
    ]
}

/// Returns the rules that refuse a connection.
pub fn reject_rules() -> [Vec<NftExpr>; 2] {
    let is_tcp = NftExpr::Equal { register: REGISTER, value: vec![Protocol::Tcp.number()] };
    [vec![NftExpr::Protocol { register: REGISTER }, is_tcp, NftExpr::RejectTcp], vec![NftExpr::RejectIcmp]]
}

/// Adds a chain with its rules.
pub fn add(transaction: &mut NftTransaction, chain: &Chain) {
    let name = chain_name(chain);
    transaction.add_chain(&name, None);
    let rules = match chain {
        Chain::Accept => vec![vec![NftExpr::Accept]],
        Chain::Drop => vec![vec![NftExpr::Drop]],
        Chain::Reject => reject_rules().into(),
        Chain::Select(selector) => selection_rules(selector),
    };
    for rule in rules {
        transaction.add_rule(&name, &rule);
    }
}

fn selection_rules(selector: &Selector) -> Vec<Vec<NftExpr>> {
    let scope = Scope::new(selector.is_node_port, selector.clients);
    let (key, frontend) = (frontend_key(scope), key_register(scope));
    let pick = load_id(NftExpr::Random { register: VALUE, modulus: selector.size });
    let lookup = |map: &str, key, into| NftExpr::Lookup { set: scope.name(map), key, into: Some(into) };
    let find_in = |map: &str| [lookup(map, frontend, VALUE + 1)];
    let translate = [NftExpr::DestinationNat { address: VALUE + 1, port: VALUE + 2 }];
    let mut rules = Vec::new();
    if selector.masquerade {
        rules.push(set_mark(MASQUERADE_MARK, true).to_vec());
    }
    if let SessionAffinity::ClientIp(timeout_seconds) = selector.selection {
        let (client, set) = (frontend - 1, scope.name(AFFINITY));
        let key = [&[source(client)], &key[..]].concat();
        let remember =
            NftExpr::UpdateElement { set: set.clone(), key: client, value: VALUE, timeout_seconds };
        let connect = [&find_in(AFFINITY_BACKENDS)[..], &[remember], &translate].concat();
        rules.push([&key[..], &load_id(lookup(AFFINITY, client, VALUE)), &connect].concat());
        // The client is new, or its backend was removed. If the map is full, the last rule applies.
        let forget = [NftExpr::DeleteElement { set, key: client, value: VALUE }];
        let find_id = load_id(lookup(AFFINITY_IDS, frontend, VALUE));
        rules.push([&key[..], &pick, &find_id, &forget, &connect].concat());
    }
    rules.push([&key[..], &pick, &find_in(BACKENDS), &translate].concat());
    rules
}
