//! Sets and maps, with data types that `nft` can print and parse. The kernel only stores these types.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use nix::errno::Errno;

use super::{
    DATA_VALUE, DELETE_ELEMENTS, ElementValue, FAMILY_IPV6, NEW_SET, NftTransaction, address_bytes,
    dump_request,
};
use crate::nfnetlink::{NLM_F_CREATE, NetlinkError, NlAttributes, Socket, attribute, attributes};

const DELETE_SET: u16 = 11;
const GET_ELEMENTS: u16 = 13;
/// Time between two removals of expired keys, in milliseconds. By default, the kernel wakes up each second for each set.
const GC_INTERVAL_MS: u32 = 60_000;
const SET_INTERVAL: u32 = 4;
const SET_MAP: u32 = 8;
const SET_TIMEOUT: u32 = 0x10;
/// Flags of a set whose elements are added by rules (`NFT_SET_EVAL`), and expire (`NFT_SET_TIMEOUT`).
const SET_DYNAMIC: u32 = 0x30;
const TYPE_VERDICT: u32 = 0xffff_ff00;
/// Number of bits of each field in the type of a concatenation, which has at most 5 fields.
const TYPE_BITS: u32 = 6;
/// Entries of a set's user data, in which `nft` keeps the byte order of keys and values.
const KEY_BYTE_ORDER: u8 = 0;
const VALUE_BYTE_ORDER: u8 = 1;

/// Field of a key or value. If there are several, each is padded to a multiple of 4 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Field {
    /// Address of the table's IP family. In a table of the family inet, an IPv4 address.
    Address,
    /// IPv6 address, for tables of the family inet.
    Ipv6Address,
    /// Number of a transport protocol.
    Protocol,
    /// Port, in network byte order.
    Port,
    /// Number of 4 bytes, in host byte order. Rules must load it from the packet mark.
    Mark,
    /// Name of a network device, in 16 bytes.
    LinkName,
}

/// Value type of a set or map.
#[derive(Clone, Copy, Debug)]
pub enum MapType {
    /// No value: a plain set.
    Set,
    /// No value, in elements that have an [`ElementValue::Timeout`].
    Expiring,
    /// Verdict that goes to a chain.
    Verdict,
    /// Data with these fields.
    Data(&'static [Field]),
    /// Data with these fields, in up to 65,535 elements that rules add with
    /// [`NftExpr::UpdateElement`](super::NftExpr::UpdateElement).
    Dynamic(&'static [Field]),
    /// No value, in up to this many elements that rules add with [`NftExpr::RecordKey`](super::NftExpr::RecordKey).
    Recorded(u32),
}

// === impl Field ===

impl Field {
    /// Returns the number of the type in `nft`, and the padded length in bytes.
    fn type_and_length(self, family: u8) -> (u32, u32) {
        match self {
            Field::Address if family != FAMILY_IPV6 => (7, 4),
            Field::Address | Field::Ipv6Address => (8, 16),
            Field::Protocol => (12, 4),
            Field::Port => (13, 4),
            Field::Mark => (19, 4),
            Field::LinkName => (41, 16),
        }
    }
}

fn type_and_length(fields: &[Field], family: u8) -> (u32, u32) {
    let fields = fields.iter().map(|field| field.type_and_length(family));
    fields.fold((0, 0), |(all, sum), (kind, length)| {
        (all << TYPE_BITS | kind, sum + length)
    })
}

/// Encodes an entry of the user data. The fields of a concatenation need none.
fn byte_order(entry: u8, fields: &[Field]) -> Vec<u8> {
    let order: u32 = match fields {
        [Field::Mark | Field::LinkName] => 1,
        [_] => 2,
        _ => return Vec::new(),
    };
    [&[entry, 4][..], &order.to_ne_bytes()].concat()
}

/// Returns the keys of a [`MapType::Recorded`] or [`MapType::Expiring`] set, each with the time until it expires. A set
/// that does not exist has none.
pub fn recorded_keys(
    socket: &Socket,
    family: u8,
    table: &str,
    set: &str,
) -> Result<Vec<(Vec<u8>, Duration)>, NetlinkError> {
    let names = NlAttributes::default().text(1, table).text(2, set);
    let request = dump_request(GET_ELEMENTS, family, &names, &format!("set {set}"));
    let parse = |element: &[u8]| {
        let key = attribute(attribute(element, 1)?, DATA_VALUE)?.to_vec();
        Some((
            key,
            Duration::from_millis(u64::from_be_bytes(attribute(element, 5)?.try_into().ok()?)),
        ))
    };
    let mut keys = Vec::new();
    let result = socket.dump(&request, |message| {
        let elements = attributes(attribute(message, 3).unwrap_or_default());
        keys.extend(elements.filter_map(|(_, element)| parse(element)));
    });
    match result {
        Ok(())
        | Err(NetlinkError::Refused {
            errno: Errno::ENOENT,
            ..
        }) => Ok(keys),
        Err(error) => Err(error),
    }
}

// === impl NftTransaction ===

impl NftTransaction {
    /// Adds an empty set or map whose keys have the fields `key`.
    pub fn add_set(&mut self, name: &str, key: &[Field], value: MapType) {
        self.add_set_with_flags(name, key, value, 0);
    }

    /// Adds a set of address ranges. They must be sorted, and must not overlap.
    pub fn add_range_set(&mut self, name: &str, ranges: &[RangeInclusive<IpAddr>]) {
        self.add_set_with_flags(name, &[Field::Address], MapType::Set, SET_INTERVAL);
        let bounds = ranges.iter().flat_map(|range| {
            let start = (address_bytes(*range.start()), ElementValue::Nothing);
            // A range that includes the highest address has no end.
            let end = match range.end() {
                IpAddr::V4(ip) => ip
                    .to_bits()
                    .checked_add(1)
                    .map(|end| end.to_be_bytes().to_vec()),
                IpAddr::V6(ip) => ip
                    .to_bits()
                    .checked_add(1)
                    .map(|end| end.to_be_bytes().to_vec()),
            };
            std::iter::once(start).chain(end.map(|end| (end, ElementValue::IntervalEnd)))
        });
        self.add_elements(name, bounds);
    }

    /// Deletes all elements of a set or map.
    pub fn flush_set(&mut self, name: &str) {
        let attributes = NlAttributes::default().text(1, &self.table).text(2, name);
        self.message(
            DELETE_ELEMENTS,
            0,
            &attributes,
            format!("deletion of the elements of {name}"),
        );
    }

    /// Deletes a set or map that no rule uses.
    pub fn delete_set(&mut self, name: &str) {
        let attributes = NlAttributes::default().text(1, &self.table).text(2, name);
        self.message(
            DELETE_SET,
            0,
            &attributes,
            format!("deletion of set {name}"),
        );
    }

    fn add_set_with_flags(&mut self, name: &str, key: &[Field], value: MapType, flags: u32) {
        let (key_type, key_length) = type_and_length(key, self.family);
        let mut attributes = NlAttributes::default().text(1, &self.table).text(2, name);
        let mut user_data = byte_order(KEY_BYTE_ORDER, key);
        attributes = match value {
            MapType::Set => attributes.number(3, flags),
            MapType::Expiring => attributes
                .number(3, flags | SET_TIMEOUT)
                .number(12, GC_INTERVAL_MS),
            MapType::Recorded(size) => {
                let description = NlAttributes::default().number(1, size);
                attributes
                    .number(3, flags | SET_DYNAMIC)
                    .nested(9, description)
                    .number(12, GC_INTERVAL_MS)
            }
            MapType::Verdict => attributes
                .number(3, flags | SET_MAP)
                .number(6, TYPE_VERDICT),
            MapType::Data(fields) | MapType::Dynamic(fields) => {
                let dynamic = if matches!(value, MapType::Dynamic(_)) {
                    SET_DYNAMIC
                } else {
                    0
                };
                let (kind, length) = type_and_length(fields, self.family);
                user_data.extend(byte_order(VALUE_BYTE_ORDER, fields));
                attributes
                    .number(3, flags | SET_MAP | dynamic)
                    .number(6, kind)
                    .number(7, length)
            }
        };
        attributes = attributes
            .number(4, key_type)
            .number(5, key_length)
            .bytes(13, &user_data);
        // The kernel requires an id that is unique in the batch.
        attributes = attributes.number(10, self.batch.count() as u32);
        self.message(NEW_SET, NLM_F_CREATE, &attributes, format!("set {name}"));
    }
}
