//! Chains that frontends share, and the expressions that the fixed chains use too.

use hostnet::nftables::{NftExpr, NftTransaction, REGISTER};
use proxy_core::ruleset::{Chain, Clients, Selector};
use proxy_core::services::{Protocol, SessionAffinity};

use super::elements::{AFFINITY, AFFINITY_BACKENDS, BACKENDS, chain_name, clients_byte};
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
    if clients != Clients::All {
        let xor = [0, clients_byte(clients), 0, 0];
        key.push(NftExpr::Bitwise { register: KEY + 1, mask: [0xff, 0, 0, 0], xor });
    }
    key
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
    let pick = [
        NftExpr::Random { register: VALUE, modulus: selector.size },
        NftExpr::Lookup { set: BACKENDS, key: KEY, into: Some(VALUE) },
    ];
    let translate = [NftExpr::DestinationNat { address: VALUE, port: VALUE + 1 }];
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
        let client = [source(CLIENT)];
        let recall = NftExpr::Lookup { set: AFFINITY, key: CLIENT, into: Some(VALUE) };
        let forget_removed = [
            recall.clone(),
            NftExpr::NotInSet { set: AFFINITY_BACKENDS, key: KEY },
            NftExpr::DeleteElement { set: AFFINITY, key: CLIENT, value: VALUE },
        ];
        rules.push([&client[..], &key, &forget_removed].concat());
        // The picked backend is stored only if the client has none. If the map is full, the last rule applies.
        let store =
            [NftExpr::UpdateElement { set: AFFINITY, key: CLIENT, value: VALUE, timeout_seconds }, recall];
        rules.push([&client[..], &key, &pick, &store, &translate].concat());
    }
    rules.push([&key[..], &pick, &translate].concat());
    rules
}
