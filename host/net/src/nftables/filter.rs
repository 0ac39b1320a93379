//! Parts of nftables for packet filters: tables that other programs cannot remove, and matches.

use std::ops::RangeInclusive;

use nix::errno::Errno;

use super::{DELETE_RULE, NEW_TABLE, NftExpr, NftTransaction, REGISTER};
use crate::nfnetlink::{NLM_F_CREATE, NetlinkError, NlAttributes, Socket};

/// Flag of a table that only the socket which created it can change. `nft flush ruleset` skips it.
const TABLE_OWNER: u32 = 2;
/// Flag of a table that remains, without an owner, when that socket is closed. Since Linux 6.9.
const TABLE_PERSIST: u32 = 4;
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
        transaction.message(
            NEW_TABLE,
            NLM_F_CREATE,
            &attributes,
            format!("table {table}"),
        );
        fill(&mut transaction);
        transaction.commit(socket)
    };
    match replace(TABLE_OWNER | TABLE_PERSIST) {
        Err(NetlinkError::Refused {
            errno: Errno::EOPNOTSUPP | Errno::EINVAL,
            ..
        }) => replace(0),
        outcome => outcome,
    }
}

/// Returns a rule that accepts the packets of known connections, and the ICMP errors about them.
pub fn accept_established() -> Vec<NftExpr> {
    [&match_established()[..], &[NftExpr::Accept]].concat()
}

/// Returns expressions that continue only for the packets of known connections, and the ICMP errors about them.
pub fn match_established() -> [NftExpr; 3] {
    let mask = (STATE_ESTABLISHED | STATE_RELATED).to_ne_bytes();
    [
        NftExpr::ConntrackState { register: REGISTER },
        NftExpr::Bitwise {
            register: REGISTER,
            mask,
            xor: [0; 4],
        },
        NftExpr::NotEqual {
            register: REGISTER,
            value: vec![0; 4],
        },
    ]
}

/// Returns expressions that continue only if the packet mark has all these `bits`.
pub fn match_mark(bits: u32) -> [NftExpr; 3] {
    [
        NftExpr::LoadMark { register: REGISTER },
        NftExpr::Bitwise {
            register: REGISTER,
            mask: bits.to_ne_bytes(),
            xor: [0; 4],
        },
        NftExpr::Equal {
            register: REGISTER,
            value: bits.to_ne_bytes().to_vec(),
        },
    ]
}

/// Returns expressions that set or clear `bits` of the packet mark.
pub fn set_mark(bits: u32, is_set: bool) -> [NftExpr; 3] {
    let xor = if is_set { bits.to_ne_bytes() } else { [0; 4] };
    [
        NftExpr::LoadMark { register: REGISTER },
        NftExpr::Bitwise {
            register: REGISTER,
            mask: (!bits).to_ne_bytes(),
            xor,
        },
        NftExpr::StoreMark { register: REGISTER },
    ]
}

/// Returns expressions that continue only if the packet has the IP protocol number `protocol`, and goes to one of
/// `ports`.
pub fn match_ports(protocol: u8, ports: RangeInclusive<u16>) -> [NftExpr; 4] {
    let [first, last] = [ports.start(), ports.end()].map(|port| port.to_be_bytes().to_vec());
    [
        NftExpr::Protocol { register: REGISTER },
        NftExpr::Equal {
            register: REGISTER,
            value: vec![protocol],
        },
        NftExpr::TransportHeader {
            register: REGISTER,
            offset: 2,
            length: 2,
        },
        // `nft` does not parse a range of one value.
        if first == last {
            NftExpr::Equal {
                register: REGISTER,
                value: first,
            }
        } else {
            NftExpr::InRange {
                register: REGISTER,
                first,
                last,
            }
        },
    ]
}

// === impl NftTransaction ===

impl NftTransaction {
    /// Deletes all rules of a chain.
    pub fn flush_chain(&mut self, name: &str) {
        let attributes = NlAttributes::default().text(1, &self.table).text(2, name);
        self.message(
            DELETE_RULE,
            0,
            &attributes,
            format!("deletion of the rules of chain {name}"),
        );
    }
}
