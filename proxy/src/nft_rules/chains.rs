//! Chains that frontends share, and the expressions that the fixed chains use too.

use formats::cidr::IpFamily;
use hostnet::ipv4::MASQUERADE_MARK;
use hostnet::nftables::{
    HeaderAddress, NftExpr, NftTransaction, REGISTER, VERDICT, address_registers, load_address,
    set_mark,
};
use proxy_core::ruleset::{Chain, FrontendKey, Selector};
use proxy_core::services::{Protocol, SessionAffinity};

use super::elements::{
    AFFINITY, AFFINITY_BACKENDS, AFFINITY_IDS, BACKENDS, CHAINS, Scope, chain_name,
};

/// Layout of the 32-bit registers of a rule: `[client address][frontend key][value]`.
///
/// A lookup reads its key from consecutive registers. This order allows both of the keys
/// `client + frontend` and `frontend + value`. With IPv6, a backend fills the rest of the 16
/// registers.
struct Registers {
    /// Beginning of the frontend's key.
    frontend: u32,
    /// Rest of a key, or result of a lookup.
    value: u32,
}

impl Registers {
    fn new(family: IpFamily, scope: Scope) -> Registers {
        let width = address_registers(family);
        let length = match scope.key {
            FrontendKey::AddressAndPort => width + 2,
            FrontendKey::Port => 2,
            FrontendKey::Address => width + 1,
        };
        Registers {
            frontend: REGISTER + width,
            value: REGISTER + width + length,
        }
    }

    /// Evaluates an expression that loads an ID into `value`, where it can be part of another key.
    ///
    /// `nft` can neither print the result of a lookup as a key, nor parse a random number as one.
    /// So the ID passes through the packet mark, which is restored at once.
    fn load_id(&self, load: NftExpr) -> [NftExpr; 5] {
        [
            load,
            // Save the packet's mark.
            NftExpr::LoadMark {
                register: self.value + 1,
            },
            // Copy the ID to the mark and back.
            NftExpr::StoreMark {
                register: self.value,
            },
            NftExpr::LoadMark {
                register: self.value,
            },
            // Restore the saved mark.
            NftExpr::StoreMark {
                register: self.value + 1,
            },
        ]
    }
}

/// Loads the key of a packet's frontend into the registers from `first`.
pub fn frontend_key(family: IpFamily, first: u32, scope: Scope) -> Vec<NftExpr> {
    let address = load_address(family, first, HeaderAddress::Destination);
    let register = if scope.key == FrontendKey::Port {
        first
    } else {
        first + address_registers(family)
    };
    let protocol = NftExpr::Protocol { register };
    // TCP, UDP and SCTP all have the destination port in bytes 2 and 3.
    let port = NftExpr::TransportHeader {
        register: register + 1,
        offset: 2,
        length: 2,
    };

    match scope.key {
        FrontendKey::AddressAndPort => vec![address, protocol, port],
        FrontendKey::Port => vec![protocol, port],
        FrontendKey::Address => vec![address, protocol],
    }
}

/// Goes to the chain that `map` has for a packet's frontend.
pub fn dispatch(family: IpFamily, map: &str, scope: Scope) -> Vec<NftExpr> {
    let registers = Registers::new(family, scope);
    let find_chain_id = NftExpr::Lookup {
        set: scope.name(map),
        key: registers.frontend,
        into: Some(registers.value),
    };
    let go_to_chain = NftExpr::Lookup {
        set: CHAINS.to_owned(),
        key: registers.value,
        into: Some(VERDICT),
    };

    let mut rule = frontend_key(family, registers.frontend, scope);
    rule.extend(registers.load_id(find_chain_id));
    rule.push(go_to_chain);
    rule
}

/// Returns the rules that refuse a connection.
pub fn reject_rules() -> [Vec<NftExpr>; 2] {
    let is_tcp = NftExpr::Equal {
        register: REGISTER,
        value: vec![Protocol::Tcp.number()],
    };
    [
        vec![
            NftExpr::Protocol { register: REGISTER },
            is_tcp,
            NftExpr::RejectTcp,
        ],
        vec![NftExpr::RejectIcmp],
    ]
}

/// Adds a chain with its rules.
pub fn add(transaction: &mut NftTransaction, family: IpFamily, chain: &Chain) {
    let name = chain_name(chain);
    transaction.add_chain(&name, None);
    let rules = match chain {
        Chain::Accept => vec![vec![NftExpr::Accept]],
        Chain::Drop => vec![vec![NftExpr::Drop]],
        Chain::Reject => reject_rules().into(),
        Chain::Select(selector) => selection_rules(family, selector),
    };
    for rule in rules {
        transaction.add_rule(&name, &rule);
    }
}

/// Returns the rules that pick a backend and translate the destination to it.
fn selection_rules(family: IpFamily, selector: &Selector) -> Vec<Vec<NftExpr>> {
    let scope = Scope::new(selector.key, selector.clients);
    let registers = Registers::new(family, scope);
    let Registers { frontend, value } = registers;

    // The rules below are assembled from these steps.
    let key = frontend_key(family, frontend, scope);
    let pick_random_number = registers.load_id(NftExpr::Random {
        register: value,
        modulus: selector.size,
    });
    let lookup = |map: &str, key, into| NftExpr::Lookup {
        set: scope.name(map),
        key,
        into: Some(into),
    };
    let find_backend_in = |map: &str| [lookup(map, frontend, value + 1)];
    let address = value + 1;
    let translate = [match selector.key {
        FrontendKey::Address => NftExpr::DestinationAddressNat { address },
        _ => NftExpr::DestinationNat {
            address,
            port: address + address_registers(family),
        },
    }];

    let mut rules = Vec::new();
    if selector.masquerade {
        rules.push(set_mark(MASQUERADE_MARK, true).to_vec());
    }
    if let SessionAffinity::ClientIp(timeout_seconds) = selector.selection {
        let client = REGISTER;
        let set = scope.name(AFFINITY);
        let key = [
            &[load_address(family, client, HeaderAddress::Source)],
            &key[..],
        ]
        .concat();
        let remember = NftExpr::UpdateElement {
            set: set.clone(),
            key: client,
            value,
            timeout_seconds,
        };
        let remember_and_translate = [
            &find_backend_in(AFFINITY_BACKENDS)[..],
            &[remember],
            &translate,
        ]
        .concat();

        // A known client returns to its backend.
        rules.push(
            [
                &key[..],
                &registers.load_id(lookup(AFFINITY, client, value)),
                &remember_and_translate,
            ]
            .concat(),
        );

        // The client is new, or its backend was removed. If the map is full, the last rule applies.
        let forget_client = [NftExpr::DeleteElement {
            set,
            key: client,
            value,
        }];
        let find_id = registers.load_id(lookup(AFFINITY_IDS, frontend, value));
        rules.push(
            [
                &key[..],
                &pick_random_number,
                &find_id,
                &forget_client,
                &remember_and_translate,
            ]
            .concat(),
        );
    }

    // Without affinity, pick a backend at random.
    rules.push(
        [
            &key[..],
            &pick_random_number,
            &find_backend_in(BACKENDS),
            &translate,
        ]
        .concat(),
    );
    rules
}
