//! nftables objects as netlink messages: tables, chains, sets, elements, rules and expressions.
//!
//! Constants are from the kernel's `include/uapi/linux/netfilter/nf_tables.h`.

mod addresses;
mod filter;
mod fingerprint;
mod sets;

use crate::IpFamily;
use crate::nfnetlink::{
    NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLM_F_DUMP, NetlinkError, NlAttributes, NlBatch, Socket,
    attribute, number, text,
};

pub use addresses::{
    HeaderAddress, address_bytes, address_registers, load_address, match_family, match_network,
    table_family,
};
pub use filter::{
    accept_established, match_established, match_mark, match_ports, replace_owned_table, set_mark,
};
pub use fingerprint::Fingerprint;
pub use sets::{Field, MapType, recorded_keys};

const SUBSYSTEM: u16 = 10;
/// Family of tables for IPv4 and IPv6.
pub const FAMILY_INET: u8 = 1;
/// Family of tables for IPv4.
pub const FAMILY_IPV4: u8 = 2;
/// Family of tables for IPv6.
pub const FAMILY_IPV6: u8 = 10;
const FAMILY_NONE: u8 = 0;
const BATCH_BEGIN: u16 = 0x10;
const BATCH_END: u16 = 0x11;
const NEW_TABLE: u16 = 0;
const GET_TABLE: u16 = 1;
const DELETE_TABLE: u16 = 2;
const NEW_CHAIN: u16 = 3;
const GET_CHAIN: u16 = 4;
const DELETE_CHAIN: u16 = 5;
const NEW_RULE: u16 = 6;
const GET_RULE: u16 = 7;
const DELETE_RULE: u16 = 8;
const NEW_SET: u16 = 9;
const NEW_ELEMENTS: u16 = 12;
const DELETE_ELEMENTS: u16 = 14;

const LIST_ELEMENT: u16 = 1;
const DATA_VALUE: u16 = 1;
const DATA_VERDICT: u16 = 2;
const ELEMENT_INTERVAL_END: u32 = 1;
const VERDICT_JUMP: i32 = -3;
const VERDICT_GOTO: i32 = -4;
const VERDICT_RETURN: i32 = -5;
/// Maximum size of one message's elements: the length of an attribute has only 16 bits.
const MAX_ELEMENTS_BYTES: usize = 32 << 10;

/// Verdict register.
pub const VERDICT: u32 = 0;
/// First of the 4-byte registers. A key with several fields uses consecutive registers.
pub const REGISTER: u32 = 8;

/// Netfilter hook of a base chain.
#[derive(Clone, Copy, Debug)]
pub struct Hook {
    /// `nat` or `filter`.
    pub kind: &'static str,
    /// Hook number: 0 prerouting, 1 input, 2 forward, 3 output, 4 postrouting.
    pub number: u32,
    /// Priority; lower values run earlier.
    pub priority: i32,
}

/// Value of an element.
#[derive(Clone, Debug)]
pub enum ElementValue {
    /// No value, in a plain set.
    Nothing,
    /// No value. The key is the first one after an interval, in a set of intervals.
    IntervalEnd,
    /// No value. The element expires after this time, in a [`MapType::Expiring`] set. Less than a tick means never.
    Timeout(std::time::Duration),
    /// `goto` a chain.
    Goto(String),
    /// Bytes.
    Data(Vec<u8>),
}

/// Key and value of a set or map element.
pub type Element = (Vec<u8>, ElementValue);

/// Expression of a rule.
#[allow(
    missing_docs,
    reason = "the fields are registers, offsets, lengths and values"
)]
#[derive(Clone, Debug)]
pub enum NftExpr {
    /// Load bytes of the network header.
    NetworkHeader {
        register: u32,
        offset: u32,
        length: u32,
    },
    /// Load bytes of the transport header.
    TransportHeader {
        register: u32,
        offset: u32,
        length: u32,
    },
    /// Load the transport protocol's number.
    Protocol { register: u32 },
    /// Load the address family of the packet (`NFPROTO_*`), in tables of the family inet.
    Family { register: u32 },
    /// Load the name of the incoming network device into 16 bytes.
    InputLink { register: u32 },
    /// Load the name of the outgoing network device into 16 bytes.
    OutputLink { register: u32 },
    /// Load the user ID of the local socket that has sent the packet. Continue only if there is such a socket.
    SocketUser { register: u32 },
    /// Load the packet mark.
    LoadMark { register: u32 },
    /// Set the packet mark.
    StoreMark { register: u32 },
    /// Load the conntrack state of the packet (`NF_CT_STATE_BIT`).
    ConntrackState { register: u32 },
    /// Load the conntrack status of the packet (`IPS_*`).
    ConntrackStatus { register: u32 },
    /// Load the address to which the connection went before DNAT.
    OriginalDestination { register: u32 },
    /// Continue only if the value is between two numbers in network byte order, inclusive.
    InRange {
        register: u32,
        first: Vec<u8>,
        last: Vec<u8>,
    },
    /// Continue only if equal.
    Equal { register: u32, value: Vec<u8> },
    /// Continue only if different.
    NotEqual { register: u32, value: Vec<u8> },
    /// `register = (register & mask) ^ xor`.
    Bitwise {
        register: u32,
        mask: [u8; 4],
        xor: [u8; 4],
    },
    /// Clear the bits of an address that are not in `mask`, which has its length.
    Mask { register: u32, mask: Vec<u8> },
    /// Set the bits of an address that are not in `mask`, which has its length.
    Fill { register: u32, mask: Vec<u8> },
    /// Put a constant into a register.
    Constant { register: u32, value: Vec<u8> },
    /// Load the type of the destination address (`RTN_*`).
    DestinationType { register: u32 },
    /// Load a random number below `modulus`.
    Random { register: u32, modulus: u32 },
    /// Continue only if the set contains the key. For a map, load the value into `into`.
    Lookup {
        set: String,
        key: u32,
        into: Option<u32>,
    },
    /// Continue only if the set does not contain the key.
    NotInSet { set: &'static str, key: u32 },
    /// Add an element that expires to a dynamic map. An existing element keeps its value, and expires later. Continue
    /// only if the map is not full.
    UpdateElement {
        set: String,
        key: u32,
        value: u32,
        timeout_seconds: u32,
    },
    /// Add a key that expires to a [`MapType::Recorded`] set, or let it expire later. Continue only if the set is not full.
    RecordKey {
        set: String,
        key: u32,
        timeout_seconds: u32,
    },
    /// Delete an element of a dynamic map. The kernel requires `value`, but ignores it.
    DeleteElement { set: String, key: u32, value: u32 },
    /// Return from this chain to the one that jumped to it.
    Return,
    /// Translate the destination to the address and port in two registers.
    DestinationNat { address: u32, port: u32 },
    /// Translate the destination to the address in a register, and keep the port.
    DestinationAddressNat { address: u32 },
    /// Translate the source to the address in a register.
    SourceNat { address: u32 },
    /// Translate the source to the address of the outgoing interface.
    Masquerade,
    /// Reject with a TCP reset.
    RejectTcp,
    /// Reject with ICMP port unreachable.
    RejectIcmp,
    /// Evaluate another chain, then return.
    Jump(String),
    /// Accept the packet in this base chain.
    Accept,
    /// Drop the packet.
    Drop,
}

/// Atomic transaction on one table.
pub struct NftTransaction {
    batch: NlBatch,
    family: u8,
    table: String,
}

/// Base chain of a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BaseChain {
    /// Family of the table.
    pub family: u8,
    /// Name of the table.
    pub table: String,
    /// Name of the chain.
    pub name: String,
    /// `nat`, `filter` or `route`.
    pub kind: String,
    /// Hook number, as in [`Hook`].
    pub hook: u32,
}

/// Rule of a chain, as the kernel returns it.
#[derive(Clone, Debug)]
pub struct RawRule {
    /// Handle, unique in the table.
    pub handle: u64,
    /// Encoded rule.
    pub bytes: Vec<u8>,
}

impl NftTransaction {
    /// Starts a transaction on a table for one IP family. Its sets, NAT and ICMP errors are of that family.
    pub fn new(family: IpFamily, table: &str) -> NftTransaction {
        NftTransaction::with_family(table_family(family), table)
    }

    /// Starts a transaction on a table of any family.
    pub fn with_family(family: u8, table: &str) -> NftTransaction {
        let mut transaction = NftTransaction {
            batch: NlBatch::default(),
            family,
            table: table.to_owned(),
        };
        transaction.delimiter(BATCH_BEGIN, "start of batch");
        transaction
    }

    /// Creates the table if it does not exist.
    pub fn add_table(&mut self) {
        let attributes = NlAttributes::default().text(1, &self.table);
        self.message(
            NEW_TABLE,
            NLM_F_CREATE,
            &attributes,
            format!("table {}", self.table),
        );
    }

    /// Deletes the table with its contents.
    pub fn delete_table(&mut self) {
        let attributes = NlAttributes::default().text(1, &self.table);
        self.message(
            DELETE_TABLE,
            0,
            &attributes,
            format!("deletion of table {}", self.table),
        );
    }

    /// Adds a chain. With a hook it is a base chain.
    pub fn add_chain(&mut self, name: &str, hook: Option<Hook>) {
        let mut attributes = NlAttributes::default().text(1, &self.table).text(3, name);
        if let Some(hook) = hook {
            let hook_attributes = NlAttributes::default()
                .number(1, hook.number)
                .number(2, hook.priority as u32);
            attributes = attributes.nested(4, hook_attributes).text(7, hook.kind);
        }
        self.message(
            NEW_CHAIN,
            NLM_F_CREATE,
            &attributes,
            format!("chain {name}"),
        );
    }

    /// Deletes a chain with its rules.
    pub fn delete_chain(&mut self, name: &str) {
        let attributes = NlAttributes::default().text(1, &self.table).text(3, name);
        self.message(
            DELETE_CHAIN,
            0,
            &attributes,
            format!("deletion of chain {name}"),
        );
    }

    /// Adds elements to a set or map.
    pub fn add_elements(&mut self, set: &str, elements: impl Iterator<Item = Element>) {
        self.elements(NEW_ELEMENTS, NLM_F_CREATE, set, elements);
    }

    /// Deletes elements from a set or map.
    pub fn delete_elements(&mut self, set: &str, elements: impl Iterator<Item = Element>) {
        self.elements(DELETE_ELEMENTS, 0, set, elements);
    }

    /// Appends a rule to a chain.
    pub fn add_rule(&mut self, chain: &str, expressions: &[NftExpr]) {
        let rule = self.rule(chain, expressions);
        self.message(
            NEW_RULE,
            NLM_F_CREATE | NLM_F_APPEND,
            &rule,
            format!("rule of chain {chain}"),
        );
    }

    /// Inserts a rule with a comment at the head of a chain.
    pub fn insert_rule(&mut self, chain: &str, expressions: &[NftExpr], comment: &str) {
        // Type, length and value, as `nft` encodes comments.
        const COMMENT: u8 = 0;
        let mut data = vec![COMMENT, (comment.len() + 1) as u8];
        data.extend_from_slice(comment.as_bytes());
        data.push(0);
        let rule = self.rule(chain, expressions).bytes(7, &data);
        self.message(
            NEW_RULE,
            NLM_F_CREATE,
            &rule,
            format!("rule of chain {chain}"),
        );
    }

    /// Deletes a rule.
    pub fn delete_rule(&mut self, chain: &str, handle: u64) {
        let attributes = NlAttributes::default().text(1, &self.table).text(2, chain);
        let attributes = attributes.bytes(3, &handle.to_be_bytes());
        self.message(
            DELETE_RULE,
            0,
            &attributes,
            format!("deletion of a rule of chain {chain}"),
        );
    }

    fn rule(&self, chain: &str, expressions: &[NftExpr]) -> NlAttributes {
        let mut list = NlAttributes::default();
        for expression in expressions {
            let (name, data) = encode(expression, self.family);
            let mut element = NlAttributes::default().text(1, name);
            if let Some(data) = data {
                element = element.nested(2, data);
            }
            list = list.nested(LIST_ELEMENT, element);
        }
        NlAttributes::default()
            .text(1, &self.table)
            .text(2, chain)
            .nested(4, list)
    }

    /// Sends a transaction that changes rules of an existing table, without creating the table.
    pub fn commit_rules(mut self, socket: &Socket) -> Result<(), NetlinkError> {
        let last = self.batch.count() - 1;
        self.batch.acknowledge_last();
        self.delimiter(BATCH_END, "end of batch");
        socket.send(&self.batch, last)
    }

    /// Sends the transaction.
    pub fn commit(mut self, socket: &Socket) -> Result<(), NetlinkError> {
        // The last message creates the table, which exists already, so it changes nothing. It carries the only
        // acknowledgement, which the kernel sends when everything is applied.
        let attributes = NlAttributes::default().text(1, &self.table);
        self.message(
            NEW_TABLE,
            NLM_F_CREATE,
            &attributes,
            "end of batch".to_owned(),
        );
        self.commit_rules(socket)
    }

    /// Deletes the table at the end of the transaction and sends it.
    pub fn commit_removal(mut self, socket: &Socket) -> Result<(), NetlinkError> {
        self.delete_table();
        self.commit_rules(socket)
    }

    /// Adds the message that begins or ends a batch.
    fn delimiter(&mut self, kind: u16, description: &str) {
        self.batch.message(
            kind,
            0,
            FAMILY_NONE,
            SUBSYSTEM,
            &NlAttributes::default(),
            description.to_owned(),
        );
    }

    fn message(&mut self, kind: u16, flags: u16, attributes: &NlAttributes, description: String) {
        self.batch.message(
            SUBSYSTEM << 8 | kind,
            flags,
            self.family,
            0,
            attributes,
            description,
        );
    }

    fn elements(
        &mut self,
        kind: u16,
        flags: u16,
        set: &str,
        elements: impl Iterator<Item = Element>,
    ) {
        let mut chunk = NlAttributes::default();
        for (key, value) in elements {
            let element =
                NlAttributes::default().nested(1, NlAttributes::default().bytes(DATA_VALUE, &key));
            let element = match value {
                ElementValue::Nothing => element,
                ElementValue::IntervalEnd => element.number(3, ELEMENT_INTERVAL_END),
                ElementValue::Timeout(time) => {
                    element.bytes(4, &(time.as_millis() as u64).to_be_bytes())
                }
                ElementValue::Data(bytes) => element.nested(2, self::value(&bytes)),
                ElementValue::Goto(chain) => element.nested(2, verdict(VERDICT_GOTO, Some(&chain))),
            };
            chunk = chunk.nested(LIST_ELEMENT, element);
            if chunk.len() > MAX_ELEMENTS_BYTES {
                self.add_chunk(kind, flags, set, std::mem::take(&mut chunk));
            }
        }
        if !chunk.is_empty() {
            self.add_chunk(kind, flags, set, chunk);
        }
    }

    fn add_chunk(&mut self, kind: u16, flags: u16, set: &str, chunk: NlAttributes) {
        let attributes = NlAttributes::default()
            .text(1, &self.table)
            .text(2, set)
            .nested(3, chunk);
        self.message(kind, flags, &attributes, format!("elements of {set}"));
    }
}

/// Returns a request for all objects of a kind that match `filter`.
fn dump_request(kind: u16, family: u8, filter: &NlAttributes, objects: &str) -> NlBatch {
    let mut request = NlBatch::default();
    request.message(
        SUBSYSTEM << 8 | kind,
        NLM_F_DUMP,
        family,
        0,
        filter,
        format!("listing of {objects}"),
    );
    request
}

/// Returns whether a table exists.
pub fn has_table(socket: &Socket, family: u8, table: &str) -> Result<bool, NetlinkError> {
    let attributes = NlAttributes::default().text(1, table);
    let mut request = NlBatch::default();
    let description = format!("table {table}");
    request.message(
        SUBSYSTEM << 8 | GET_TABLE,
        NLM_F_ACK,
        family,
        0,
        &attributes,
        description,
    );
    match socket.send(&request, 0) {
        Ok(()) => Ok(true),
        Err(NetlinkError::Refused {
            errno: nix::errno::Errno::ENOENT,
            ..
        }) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Removes a table. Succeeds if it does not exist.
pub fn remove_table(socket: &Socket, family: u8, table: &str) -> Result<(), NetlinkError> {
    let mut transaction = NftTransaction::with_family(family, table);
    transaction.add_table();
    transaction.commit_removal(socket)
}

/// Like [`remove_table`], but asks first, because a transaction takes milliseconds and wakes everything that follows
/// the ruleset.
pub fn remove_table_if_present(
    socket: &Socket,
    family: u8,
    table: &str,
) -> Result<(), NetlinkError> {
    if has_table(socket, family, table)? {
        remove_table(socket, family, table)
    } else {
        Ok(())
    }
}

/// Returns the base chains of all tables of a family.
pub fn base_chains(socket: &Socket, family: u8) -> Result<Vec<BaseChain>, NetlinkError> {
    let request = dump_request(GET_CHAIN, family, &NlAttributes::default(), "chains");
    let mut chains = Vec::new();
    socket.dump(&request, |chain| {
        let parse = || {
            Some(BaseChain {
                family,
                table: text(chain, 1)?,
                name: text(chain, 3)?,
                kind: text(chain, 7)?,
                hook: number(attribute(chain, 4)?, 1)?,
            })
        };
        chains.extend(parse());
    })?;
    Ok(chains)
}

/// Returns the rules of a chain in order.
pub fn rules(
    socket: &Socket,
    family: u8,
    table: &str,
    chain: &str,
) -> Result<Vec<RawRule>, NetlinkError> {
    let names = NlAttributes::default().text(1, table).text(2, chain);
    let request = dump_request(
        GET_RULE,
        family,
        &names,
        &format!("the rules of chain {chain}"),
    );
    let mut rules = Vec::new();
    socket.dump(&request, |rule| {
        let handle = attribute(rule, 3)
            .and_then(|bytes| bytes.try_into().ok())
            .map(u64::from_be_bytes);
        // Old kernels ignore the filter.
        if text(rule, 1).as_deref() == Some(table)
            && text(rule, 2).as_deref() == Some(chain)
            && let Some(handle) = handle
        {
            rules.push(RawRule {
                handle,
                bytes: rule.to_vec(),
            });
        }
    })?;
    Ok(rules)
}

fn verdict(code: i32, chain: Option<&str>) -> NlAttributes {
    let mut attributes = NlAttributes::default().number(1, code as u32);
    if let Some(chain) = chain {
        attributes = attributes.text(2, chain);
    }
    NlAttributes::default().nested(DATA_VERDICT, attributes)
}

fn value(bytes: &[u8]) -> NlAttributes {
    NlAttributes::default().bytes(DATA_VALUE, bytes)
}

fn dynamic_set(set: &str, operation: u32, key: u32, value: u32) -> NlAttributes {
    NlAttributes::default()
        .text(1, set)
        .number(3, operation)
        .number(4, key)
        .number(5, value)
}

fn immediate(register: u32, data: NlAttributes) -> (&'static str, NlAttributes) {
    (
        "immediate",
        NlAttributes::default().number(1, register).nested(2, data),
    )
}

fn bitwise(register: u32, mask: &[u8], xor: &[u8]) -> (&'static str, NlAttributes) {
    let registers = NlAttributes::default()
        .number(1, register)
        .number(2, register);
    (
        "bitwise",
        registers
            .number(3, mask.len() as u32)
            .nested(4, value(mask))
            .nested(5, value(xor)),
    )
}

fn payload(register: u32, base: u32, offset: u32, length: u32) -> (&'static str, NlAttributes) {
    (
        "payload",
        NlAttributes::default()
            .number(1, register)
            .number(2, base)
            .number(3, offset)
            .number(4, length),
    )
}

/// Keys of a conntrack entry for its destination address.
const NFT_CT_DST_IP: u32 = 20;
const NFT_CT_DST_IP6: u32 = 22;

#[allow(clippy::too_many_lines, reason = "one arm for each kind of expression")]
fn encode(expression: &NftExpr, family: u8) -> (&'static str, Option<NlAttributes>) {
    let attributes = NlAttributes::default();
    let destination_key = if family == FAMILY_IPV6 {
        NFT_CT_DST_IP6
    } else {
        NFT_CT_DST_IP
    };
    // The ICMP code of "port unreachable".
    let port_unreachable = if family == FAMILY_IPV6 { 4 } else { 3 };
    let nat = |kind: u32| {
        NlAttributes::default()
            .number(1, kind)
            .number(2, u32::from(family))
    };

    let (name, data) = match expression {
        NftExpr::NetworkHeader {
            register,
            offset,
            length,
        } => payload(*register, 1, *offset, *length),
        NftExpr::TransportHeader {
            register,
            offset,
            length,
        } => payload(*register, 2, *offset, *length),
        NftExpr::Protocol { register } => ("meta", attributes.number(1, *register).number(2, 16)),
        NftExpr::InputLink { register } => ("meta", attributes.number(1, *register).number(2, 6)),
        NftExpr::OutputLink { register } => ("meta", attributes.number(1, *register).number(2, 7)),
        NftExpr::Family { register } => ("meta", attributes.number(1, *register).number(2, 15)),
        NftExpr::SocketUser { register } => ("meta", attributes.number(1, *register).number(2, 10)),
        NftExpr::LoadMark { register } => ("meta", attributes.number(1, *register).number(2, 3)),
        NftExpr::StoreMark { register } => ("meta", attributes.number(2, 3).number(3, *register)),
        NftExpr::ConntrackState { register } => {
            ("ct", attributes.number(1, *register).number(2, 0))
        }
        NftExpr::ConntrackStatus { register } => {
            ("ct", attributes.number(1, *register).number(2, 2))
        }
        NftExpr::OriginalDestination { register } => (
            "ct",
            attributes
                .number(1, *register)
                .number(2, destination_key)
                .bytes(3, &[0]),
        ),
        NftExpr::InRange {
            register,
            first,
            last,
        } => (
            "range",
            attributes
                .number(1, *register)
                .number(2, 0)
                .nested(3, value(first))
                .nested(4, value(last)),
        ),
        NftExpr::Equal {
            register,
            value: bytes,
        } => (
            "cmp",
            attributes
                .number(1, *register)
                .number(2, 0)
                .nested(3, value(bytes)),
        ),
        NftExpr::NotEqual {
            register,
            value: bytes,
        } => (
            "cmp",
            attributes
                .number(1, *register)
                .number(2, 1)
                .nested(3, value(bytes)),
        ),
        NftExpr::Bitwise {
            register,
            mask,
            xor,
        } => bitwise(*register, mask, xor),
        NftExpr::Mask { register, mask } => bitwise(*register, mask, &vec![0; mask.len()]),
        NftExpr::Fill { register, mask } => {
            bitwise(*register, mask, &Vec::from_iter(mask.iter().map(|it| !it)))
        }
        NftExpr::Constant {
            register,
            value: bytes,
        } => immediate(*register, value(bytes)),
        NftExpr::DestinationType { register } => (
            "fib",
            attributes.number(1, *register).number(2, 3).number(3, 2),
        ),
        NftExpr::Random { register, modulus } => (
            "numgen",
            attributes
                .number(1, *register)
                .number(2, *modulus)
                .number(3, 1),
        ),
        NftExpr::Lookup { set, key, into } => {
            let lookup = attributes.text(1, set).number(2, *key);
            (
                "lookup",
                into.map_or(lookup.clone(), |register| lookup.number(3, register)),
            )
        }
        NftExpr::NotInSet { set, key } => (
            "lookup",
            attributes.text(1, set).number(2, *key).number(5, 1),
        ),
        NftExpr::UpdateElement {
            set,
            key,
            value,
            timeout_seconds,
        } => {
            let timeout_ms = u64::from(*timeout_seconds) * 1000;
            (
                "dynset",
                dynamic_set(set, 1, *key, *value).bytes(6, &timeout_ms.to_be_bytes()),
            )
        }
        NftExpr::RecordKey {
            set,
            key,
            timeout_seconds,
        } => {
            let timeout_ms = u64::from(*timeout_seconds) * 1000;
            let update = attributes.text(1, set).number(3, 1).number(4, *key);
            ("dynset", update.bytes(6, &timeout_ms.to_be_bytes()))
        }
        NftExpr::DeleteElement { set, key, value } => ("dynset", dynamic_set(set, 2, *key, *value)),
        NftExpr::Return => immediate(VERDICT, verdict(VERDICT_RETURN, None)),
        NftExpr::DestinationNat { address, port } => {
            ("nat", nat(1).number(3, *address).number(5, *port))
        }
        NftExpr::DestinationAddressNat { address } => ("nat", nat(1).number(3, *address)),
        NftExpr::SourceNat { address } => ("nat", nat(0).number(3, *address)),
        NftExpr::Masquerade => return ("masq", None),
        NftExpr::RejectTcp => ("reject", attributes.number(1, 1).bytes(2, &[0])),
        NftExpr::RejectIcmp => (
            "reject",
            attributes.number(1, 0).bytes(2, &[port_unreachable]),
        ),
        NftExpr::Jump(chain) => immediate(VERDICT, verdict(VERDICT_JUMP, Some(chain))),
        NftExpr::Accept => immediate(VERDICT, verdict(1, None)),
        NftExpr::Drop => immediate(VERDICT, verdict(0, None)),
    };
    (name, Some(data))
}
