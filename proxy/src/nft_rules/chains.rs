//! Chains that frontends share, and the expressions that the fixed chains use too.

use hostnet::nftables::{NftExpr, NftTransaction, REGISTER};
use proxy_core::ruleset::{Chain, Clients, Selector};
use proxy_core::services::{Protocol, SessionAffinity};

use super::elements::{AFFINITY, AFFINITY_BACKENDS, AFFINITY_IDS, BACKENDS, chain_name, clients_byte};
use super::{DESTINATION, SOURCE};

/// Packet mark of connections to masquerade, unless their backend is on this node.
pub const MASQUERADE_MARK: u32 = 0x4000;

// The registers are in this order, so that neighbours form the longer keys.
/// Register of the client's address.
const CLIENT: u32 = REGISTER;
/// Three registers with the key of the frontend.
pub const KEY: u32 = CLIENT + 1;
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

/// Loads the key of a packet's frontend into [`KEY`].
pub fn frontend_key(is_node_port: bool, clients: Clients) -> Vec<NftExpr> {
    let mut key = vec![
        if is_node_port { NftExpr::Constant { register: KEY, value: vec![0; 4] } } else { destination(KEY) },
        NftExpr::Protocol { register: KEY + 1 },
        NftExpr::TransportHeader { register: KEY + 2, offset: 2, length: 2 },
    ];
    if clients == Clients::Internal {
        let xor = [0, clients_byte(clients), 0, 0];
        key.push(NftExpr::Bitwise { register: KEY + 1, mask: [0xff, 0, 0, 0], xor });
    }
    key
}

/// Loads an ID from a map into [`VALUE`], where it can be part of another key.
///
/// `nft list ruleset` aborts if a rule uses the result of a lookup as a key. So the ID passes through the packet mark,
/// which is restored at once.
pub fn load_id(set: &'static str, key: u32) -> [NftExpr; 5] {
    [
        NftExpr::Lookup { set: set.to_owned(), key, into: Some(VALUE) },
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
    let key = frontend_key(selector.is_node_port, selector.clients);
    let pick = [NftExpr::Random { register: VALUE, modulus: selector.size }];
    let find_in = |set: &str| [NftExpr::Lookup { set: set.to_owned(), key: KEY, into: Some(VALUE + 1) }];
    let translate = [NftExpr::DestinationNat { address: VALUE + 1, port: VALUE + 2 }];
    let mut rules = Vec::new();
    if selector.masquerade {
        let (mask, xor) = ((!MASQUERADE_MARK).to_ne_bytes(), MASQUERADE_MARK.to_ne_bytes());
        rules.push(vec![
            NftExpr::LoadMark { register: REGISTER },
            NftExpr::Bitwise { register: REGISTER, mask, xor },
            NftExpr::StoreMark { register: REGISTER },
        ]);
    }
    if let SessionAffinity::ClientIp(timeout_seconds) = selector.selection {
        let key = [&[source(CLIENT)], &key[..]].concat();
        let remember = NftExpr::UpdateElement { set: AFFINITY, key: CLIENT, value: VALUE, timeout_seconds };
        let connect = [&find_in(AFFINITY_BACKENDS)[..], &[remember], &translate].concat();
        rules.push([&key[..], &load_id(AFFINITY, CLIENT), &connect].concat());
        // The client is new, or its backend was removed. If the map is full, the last rule applies.
        let forget = [NftExpr::DeleteElement { set: AFFINITY, key: CLIENT, value: VALUE }];
        rules.push([&key[..], &pick, &load_id(AFFINITY_IDS, KEY), &forget, &connect].concat());
    }
    rules.push([&key[..], &pick, &find_in(BACKENDS), &translate].concat());
    rules
}
