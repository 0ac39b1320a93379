//! Sets and maps of the service rules, and the encoding of their elements. Each field is padded to a register of 4
//! bytes.

use hostnet::nftables::{Element, ElementValue, MapType};
use proxy_core::ruleset::{Chain, Clients, Entry};
use proxy_core::services::{Frontend, SessionAffinity};

/// Frontend → chain ID.
pub const FRONTENDS: &str = "frontends";
/// Like [`FRONTENDS`], for host ports with `hostIP`.
pub const HOST_PORTS: &str = "host-ports";
/// Chain ID → chain.
pub const CHAINS: &str = "chains";
/// Frontend and number → backend.
pub const BACKENDS: &str = "backends";
/// Client address and frontend → backend ID. The rules fill it, and its elements expire.
pub const AFFINITY: &str = "affinity";
/// Frontend and number → backend ID.
pub const AFFINITY_IDS: &str = "affinity-ids";
/// Frontend and backend ID → backend.
pub const AFFINITY_BACKENDS: &str = "affinity-backends";
/// Backend address, twice.
pub const HAIRPINS: &str = "hairpins";
/// Backend address.
pub const LOCAL_BACKENDS: &str = "local-backends";
/// Frontend.
pub const RESTRICTED: &str = "restricted";
/// Frontend, network address and netmask.
pub const SOURCE_RANGES: &str = "source-ranges";
/// Address.
pub const POOL_ADDRESSES: &str = "pool-addresses";

/// Name, key length and value of each set.
pub const SETS: [(&str, u32, MapType); 12] = [
    (FRONTENDS, 12, MapType::Data(4)),
    (HOST_PORTS, 12, MapType::Data(4)),
    (CHAINS, 4, MapType::Verdict),
    (BACKENDS, 16, MapType::Data(8)),
    (AFFINITY, 16, MapType::Dynamic(4)),
    (AFFINITY_IDS, 16, MapType::Data(4)),
    (AFFINITY_BACKENDS, 16, MapType::Data(8)),
    (HAIRPINS, 8, MapType::Set),
    (LOCAL_BACKENDS, 4, MapType::Set),
    (RESTRICTED, 12, MapType::Set),
    (SOURCE_RANGES, 20, MapType::Set),
    (POOL_ADDRESSES, 4, MapType::Set),
];

/// Returns the set that has the element of an entry.
pub fn set_of(entry: &Entry) -> &'static str {
    match entry {
        Entry::Chain(..) => CHAINS,
        Entry::Frontend(_, Clients::HostIp, _) => HOST_PORTS,
        Entry::Frontend(..) => FRONTENDS,
        Entry::Backend(..) => BACKENDS,
        Entry::AffinityId(..) => AFFINITY_IDS,
        Entry::AffinityBackend(..) => AFFINITY_BACKENDS,
        Entry::Hairpin(_) => HAIRPINS,
        Entry::LocalBackend(_) => LOCAL_BACKENDS,
        Entry::Restricted(_) => RESTRICTED,
        Entry::SourceRange(..) => SOURCE_RANGES,
        Entry::PoolAddress(_) => POOL_ADDRESSES,
    }
}

/// Returns the element of an entry.
pub fn element(entry: &Entry) -> Element {
    use ElementValue::{Data, Goto, Nothing};
    match *entry {
        Entry::Chain(id, chain) => (id.to_ne_bytes().into(), Goto(chain_name(&chain))),
        Entry::Frontend(frontend, clients, id) => {
            (key(frontend, clients, &[]), Data(id.to_ne_bytes().into()))
        }
        Entry::Backend(frontend, clients, number, backend)
        | Entry::AffinityBackend(frontend, clients, number, backend) => {
            let value = [backend.address.octets(), port_field(backend.port)].concat();
            (key(frontend, clients, &[number.to_ne_bytes()]), Data(value))
        }
        Entry::AffinityId(frontend, clients, number, id) => {
            (key(frontend, clients, &[number.to_ne_bytes()]), Data(id.to_ne_bytes().into()))
        }
        Entry::Hairpin(address) => (address.octets().repeat(2), Nothing),
        Entry::LocalBackend(address) | Entry::PoolAddress(address) => (address.octets().to_vec(), Nothing),
        Entry::Restricted(frontend) => (key(frontend, Clients::All, &[]), Nothing),
        Entry::SourceRange(frontend, range) => {
            (key(frontend, Clients::All, &[range.network().octets(), range.netmask().octets()]), Nothing)
        }
    }
}

/// Returns the byte after the protocol in the key of a frontend.
pub fn clients_byte(clients: Clients) -> u8 {
    u8::from(clients == Clients::Internal)
}

/// Returns the key of a frontend, followed by other fields.
fn key(frontend: Frontend, clients: Clients, rest: &[[u8; 4]]) -> Vec<u8> {
    let protocol = [frontend.protocol.number(), clients_byte(clients), 0, 0];
    [&[frontend.address.octets(), protocol, port_field(frontend.port)], rest].concat().concat()
}

fn port_field(port: u16) -> [u8; 4] {
    let [high, low] = port.to_be_bytes();
    [high, low, 0, 0]
}

/// Returns the name of a chain, such as `random-3-masquerade`.
pub fn chain_name(chain: &Chain) -> String {
    let selector = match chain {
        Chain::Accept => return "gateway".to_owned(),
        Chain::Drop => return "no-local-backends".to_owned(),
        Chain::Reject => return "no-backends".to_owned(),
        Chain::Select(selector) => selector,
    };
    let mut name = match selector.selection {
        SessionAffinity::None => format!("random-{}", selector.size),
        SessionAffinity::ClientIp(seconds) => format!("affinity-{seconds}s-{}", selector.size),
    };
    let suffixes = [
        (selector.masquerade, "-masquerade"),
        (selector.is_node_port, "-node"),
        (selector.clients == Clients::Internal, "-internal"),
        (selector.clients == Clients::HostIp, "-host-ip"),
    ];
    name.extend(suffixes.into_iter().filter_map(|(applies, suffix)| applies.then_some(suffix)));
    name
}
