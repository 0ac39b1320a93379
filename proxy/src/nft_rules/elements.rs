//! Sets and maps of the service rules, and the encoding of their elements. Each field is padded to a register of 4
//! bytes.

use hostnet::nftables::{Element, ElementValue, MapType};
use proxy_core::ruleset::{Chain, Clients, Entry};
use proxy_core::services::{Backend, Frontend, SessionAffinity};

/// Frontend → chain ID.
pub const FRONTENDS: &str = "frontends";
/// Chain ID → chain.
pub const CHAINS: &str = "chains";
/// Frontend and number → backend.
pub const BACKENDS: &str = "backends";
/// Client address and frontend → backend. The rules fill it, and its elements expire.
pub const AFFINITY: &str = "affinity";
/// Frontend and backend.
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
pub const SETS: [(&str, u32, MapType); 10] = [
    (FRONTENDS, 12, MapType::Data(12)),
    (CHAINS, 12, MapType::Verdict),
    (BACKENDS, 16, MapType::Data(8)),
    (AFFINITY, 16, MapType::Dynamic(8)),
    (AFFINITY_BACKENDS, 20, MapType::Set),
    (HAIRPINS, 8, MapType::Set),
    (LOCAL_BACKENDS, 4, MapType::Set),
    (RESTRICTED, 12, MapType::Set),
    (SOURCE_RANGES, 20, MapType::Set),
    (POOL_ADDRESSES, 4, MapType::Set),
];

/// Returns the set that has the element of an entry.
pub fn set_of(entry: &Entry) -> &'static str {
    match entry {
        Entry::Chain(_) => CHAINS,
        Entry::Frontend(..) => FRONTENDS,
        Entry::Backend(..) => BACKENDS,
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
        Entry::Chain(chain) => (chain_id(&chain), Goto(chain_name(&chain))),
        Entry::Frontend(frontend, clients, chain) => (key(frontend, clients, &[]), Data(chain_id(&chain))),
        Entry::Backend(frontend, clients, number, backend) => {
            (key(frontend, clients, &[number.to_ne_bytes()]), Data(backend_fields(backend).concat()))
        }
        Entry::AffinityBackend(frontend, clients, backend) => {
            (key(frontend, clients, &backend_fields(backend)), Nothing)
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

fn backend_fields(backend: Backend) -> [[u8; 4]; 2] {
    [backend.address.octets(), port_field(backend.port)]
}

fn port_field(port: u16) -> [u8; 4] {
    let [high, low] = port.to_be_bytes();
    [high, low, 0, 0]
}

/// Returns the ID of a chain. It consists of the chain's properties, so nothing has to allocate it.
fn chain_id(chain: &Chain) -> Vec<u8> {
    let (flags, size, affinity_seconds) = match chain {
        Chain::Accept => ([0; 4], 0, 0),
        Chain::Drop => ([1, 0, 0, 0], 0, 0),
        Chain::Reject => ([2, 0, 0, 0], 0, 0),
        Chain::Select(selector) => {
            let flags =
                [3, selector.masquerade.into(), selector.is_node_port.into(), clients_byte(selector.clients)];
            match selector.selection {
                SessionAffinity::None => (flags, selector.size, 0),
                SessionAffinity::ClientIp(seconds) => (flags, selector.size, seconds),
            }
        }
    };
    [flags, size.to_be_bytes(), affinity_seconds.to_be_bytes()].concat()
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
    ];
    name.extend(suffixes.into_iter().filter_map(|(applies, suffix)| applies.then_some(suffix)));
    name
}
