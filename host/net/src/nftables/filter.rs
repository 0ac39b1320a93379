//! Parts of nftables for packet filters: tables that other programs cannot remove, sets of addresses, and matches.

use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use nix::errno::Errno;

use super::{DELETE_RULE, ElementValue, NEW_SET, NEW_TABLE, NftExpr, NftTransaction, REGISTER};
use crate::nfnetlink::{NLM_F_CREATE, NetlinkError, NlAttributes, Socket};

const DELETE_SET: u16 = 11;
/// Flag of a table that only the socket which created it can change. `nft flush ruleset` skips it.
const TABLE_OWNER: u32 = 2;
/// Flag of a table that remains, without an owner, when that socket is closed. Since Linux 6.9.
const TABLE_PERSIST: u32 = 4;
const SET_INTERVAL: u32 = 4;
/// Key type for which `nft` displays IPv4 addresses.
const TYPE_IPV4_ADDRESS: u32 = 7;
const STATE_ESTABLISHED: u32 = 2;
const STATE_RELATED: u32 = 4;

/// Creates or replaces a table in one transaction. `fill` adds its contents.
///
/// While `socket` is open, no other socket can change or remove the table. Kernels before 6.9 cannot do this without
/// removing the table together with the socket, so they get an ordinary table.
pub fn replace_owned_table(
    socket: &Socket,
    family: u8,
    table: &str,
    fill: impl Fn(&mut NftTransaction),
) -> Result<(), NetlinkError> {
    let replace = |flags: u32| {
        let mut transaction = NftTransaction::with_family(family, table);
        transaction.add_table();
        transaction.delete_table();
        let attributes = NlAttributes::default().text(1, table).number(2, flags);
        transaction.message(NEW_TABLE, NLM_F_CREATE, &attributes, format!("table {table}"));
        fill(&mut transaction);
        transaction.commit(socket)
    };
    match replace(TABLE_OWNER | TABLE_PERSIST) {
        Err(NetlinkError::Refused { errno: Errno::EOPNOTSUPP | Errno::EINVAL, .. }) => replace(0),
        outcome => outcome,
    }
}

/// Returns a rule that accepts the packets of known connections, and the ICMP errors about them.
pub fn accept_established() -> [NftExpr; 4] {
    let mask = (STATE_ESTABLISHED | STATE_RELATED).to_ne_bytes();
    [
        NftExpr::ConntrackState { register: REGISTER },
        NftExpr::Bitwise { register: REGISTER, mask, xor: [0; 4] },
        NftExpr::NotEqual { register: REGISTER, value: vec![0; 4] },
        NftExpr::Accept,
    ]
}

/// Returns expressions that continue only if the packet has the IP protocol number `protocol`, and goes to one of
/// `ports`.
pub fn match_ports(protocol: u8, ports: RangeInclusive<u16>) -> [NftExpr; 4] {
    let [first, last] = [ports.start(), ports.end()].map(|port| port.to_be_bytes().to_vec());
    [
        NftExpr::Protocol { register: REGISTER },
        NftExpr::Equal { register: REGISTER, value: vec![protocol] },
        NftExpr::TransportHeader { register: REGISTER, offset: 2, length: 2 },
        NftExpr::InRange { register: REGISTER, first, last },
    ]
}

// === impl NftTransaction ===

impl NftTransaction {
    /// Adds an empty set of IPv4 addresses.
    pub fn add_address_set(&mut self, name: &str) {
        self.add_set_of_addresses(name, 0);
    }

    /// Adds a set of IPv4 address ranges. They must be sorted, and must not overlap.
    pub fn add_range_set(&mut self, name: &str, ranges: &[RangeInclusive<Ipv4Addr>]) {
        self.add_set_of_addresses(name, SET_INTERVAL);
        let bounds = ranges.iter().flat_map(|range| {
            let start = (range.start().octets().to_vec(), ElementValue::Nothing);
            // A range that includes the highest address has no end.
            let end = range.end().to_bits().checked_add(1);
            std::iter::once(start)
                .chain(end.map(|end| (end.to_be_bytes().to_vec(), ElementValue::IntervalEnd)))
        });
        self.add_elements(name, bounds);
    }

    /// Deletes a set or map that no rule uses.
    pub fn delete_set(&mut self, name: &str) {
        let attributes = NlAttributes::default().text(1, &self.table).text(2, name);
        self.message(DELETE_SET, 0, &attributes, format!("deletion of set {name}"));
    }

    /// Deletes all rules of a chain.
    pub fn flush_chain(&mut self, name: &str) {
        let attributes = NlAttributes::default().text(1, &self.table).text(2, name);
        self.message(DELETE_RULE, 0, &attributes, format!("deletion of the rules of chain {name}"));
    }

    fn add_set_of_addresses(&mut self, name: &str, flags: u32) {
        let attributes = NlAttributes::default().text(1, &self.table).text(2, name).number(3, flags);
        let attributes = attributes.number(4, TYPE_IPV4_ADDRESS).number(5, 4);
        let attributes = attributes.number(10, self.batch.count() as u32);
        self.message(NEW_SET, NLM_F_CREATE, &attributes, format!("set {name}"));
    }
}
