//! Sets and maps of the service rules, and the encoding of their elements. Each field is padded to
//! a multiple of 4 bytes.

use hostnet::nftables::Field::{Address, Mark, Port, Protocol};
use hostnet::nftables::{Element, ElementValue, Field, MapType, NftTransaction, address_bytes};
use proxy_core::ruleset::{Chain, Clients, Entry, FrontendKey};
use proxy_core::services::{ANY_PORT, Frontend, SessionAffinity};

/// Frontend → chain ID.
pub const FRONTENDS: &str = "frontends";
/// Like [`FRONTENDS`], for host ports with `hostIP`.
pub const HOST_PORTS: &str = "host-ports";
/// Chain ID → chain.
pub const CHAINS: &str = "chain-ids";
/// Frontend and number → backend.
pub const BACKENDS: &str = "backends";
/// Client address and frontend → backend ID. The rules fill it, and its elements expire.
pub const AFFINITY: &str = "affinity";
/// Frontend and number → backend ID.
pub const AFFINITY_IDS: &str = "affinity-ids";
/// Frontend and backend ID → backend.
pub const AFFINITY_BACKENDS: &str = "affinity-backends";
/// Pairs of source and destination in which a backend connects to itself.
pub const HAIRPINS: &str = "hairpins";
/// Addresses of backends on this node, which need no masquerading.
pub const LOCAL_BACKENDS: &str = "local-backends";
/// Frontends that have source ranges.
pub const RESTRICTED: &str = "restricted";
/// Frontend, and the first and last address of a network.
pub const SOURCE_RANGES: &str = "source-ranges";
/// Load balancer addresses whose ports are closed unless they have a frontend.
pub const POOL_ADDRESSES: &str = "pool-addresses";

/// Frontends that have their own variant of [`FRONTENDS`], [`BACKENDS`] and the maps for session
/// affinity. A constant in the key could tell them apart too, but `nft` cannot parse such a rule.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Scope {
    /// Fields that identify a frontend in these maps.
    pub key: FrontendKey,
    /// Whether the maps are for [`Clients::Internal`].
    is_internal: bool,
}

impl Scope {
    /// Returns the scope of the frontends with such a key, for `clients`.
    pub fn new(key: FrontendKey, clients: Clients) -> Scope {
        Scope {
            key,
            is_internal: clients == Clients::Internal,
        }
    }

    fn for_frontend(frontend: Frontend, clients: Clients) -> Scope {
        Scope::new(FrontendKey::for_frontend(frontend), clients)
    }

    /// Returns the name of this scope's variant of a map.
    pub fn name(self, map: &str) -> String {
        let internal = if self.is_internal { "-internal" } else { "" };
        format!("{map}{}{internal}", key_suffix(self.key))
    }

    /// Returns the key of a frontend, followed by other fields.
    fn key(self, frontend: Frontend, rest: &[u8]) -> Vec<u8> {
        let mut key = Vec::new();
        if self.key != FrontendKey::Port {
            key.extend(address_bytes(frontend.address));
        }
        key.extend([frontend.protocol.number(), 0, 0, 0]);
        key.extend(port_field(frontend.port));
        key.extend(rest);
        key
    }
}

fn key_suffix(key: FrontendKey) -> &'static str {
    match key {
        FrontendKey::AddressAndPort => "",
        FrontendKey::Port => "-node",
        FrontendKey::Address => "-all-ports",
    }
}

/// Adds all sets and maps, without elements.
pub fn add_sets(transaction: &mut NftTransaction) {
    const FRONTEND: &[Field] = &[Address, Protocol, Port];
    let id_map = MapType::Data(&[Mark]);

    for scope in [
        Scope::new(FrontendKey::AddressAndPort, Clients::All),
        Scope::new(FrontendKey::AddressAndPort, Clients::Internal),
        Scope::new(FrontendKey::Port, Clients::All),
        Scope::new(FrontendKey::Port, Clients::Internal),
        Scope::new(FrontendKey::Address, Clients::All),
    ] {
        let frontend: &[Field] = match scope.key {
            FrontendKey::AddressAndPort => FRONTEND,
            FrontendKey::Port => &[Protocol, Port],
            FrontendKey::Address => &[Address, Protocol],
        };
        let backend = if scope.key == FrontendKey::Address {
            MapType::Data(&[Address])
        } else {
            MapType::Data(&[Address, Port])
        };
        let with_client = [&[Address], frontend].concat();
        let with_id = [frontend, &[Mark]].concat();

        transaction.add_set(&scope.name(FRONTENDS), frontend, id_map);
        transaction.add_set(&scope.name(BACKENDS), &with_id, backend);
        transaction.add_set(
            &scope.name(AFFINITY),
            &with_client,
            MapType::Dynamic(&[Mark]),
        );
        transaction.add_set(&scope.name(AFFINITY_IDS), &with_id, id_map);
        transaction.add_set(&scope.name(AFFINITY_BACKENDS), &with_id, backend);
    }

    transaction.add_set(HOST_PORTS, FRONTEND, id_map);
    transaction.add_set(CHAINS, &[Mark], MapType::Verdict);
    transaction.add_set(HAIRPINS, &[Address, Address], MapType::Set);
    transaction.add_set(LOCAL_BACKENDS, &[Address], MapType::Set);
    transaction.add_set(RESTRICTED, FRONTEND, MapType::Set);
    transaction.add_set(
        SOURCE_RANGES,
        &[FRONTEND, &[Address, Address]].concat(),
        MapType::Set,
    );
    transaction.add_set(POOL_ADDRESSES, &[Address], MapType::Set);
}

/// Returns the set that has the element of an entry, and its variant.
pub fn set_of(entry: &Entry) -> (&'static str, Scope) {
    let unscoped = |set| (set, Scope::default());
    match *entry {
        Entry::Chain(..) => unscoped(CHAINS),
        Entry::Frontend(_, Clients::HostIp, _) => unscoped(HOST_PORTS),
        Entry::Frontend(frontend, clients, _) => {
            (FRONTENDS, Scope::for_frontend(frontend, clients))
        }
        Entry::Backend(frontend, clients, ..) => (BACKENDS, Scope::for_frontend(frontend, clients)),
        Entry::AffinityId(frontend, clients, ..) => {
            (AFFINITY_IDS, Scope::for_frontend(frontend, clients))
        }
        Entry::AffinityBackend(frontend, clients, ..) => {
            (AFFINITY_BACKENDS, Scope::for_frontend(frontend, clients))
        }
        Entry::Hairpin(_) => unscoped(HAIRPINS),
        Entry::LocalBackend(_) => unscoped(LOCAL_BACKENDS),
        Entry::Restricted(_) => unscoped(RESTRICTED),
        Entry::SourceRange(..) => unscoped(SOURCE_RANGES),
        Entry::PoolAddress(_) => unscoped(POOL_ADDRESSES),
    }
}

/// Returns the element of an entry.
pub fn element(entry: &Entry) -> Element {
    use ElementValue::{Data, Goto, Nothing};
    let (_, scope) = set_of(entry);
    match *entry {
        Entry::Chain(id, chain) => (id.to_ne_bytes().into(), Goto(chain_name(&chain))),
        Entry::Frontend(frontend, _, id) => {
            (scope.key(frontend, &[]), Data(id.to_ne_bytes().into()))
        }
        Entry::Backend(frontend, _, number, backend)
        | Entry::AffinityBackend(frontend, _, number, backend) => {
            let value = [address_bytes(backend.address), port_field(backend.port)].concat();
            (scope.key(frontend, &number.to_ne_bytes()), Data(value))
        }
        Entry::AffinityId(frontend, _, number, id) => (
            scope.key(frontend, &number.to_ne_bytes()),
            Data(id.to_ne_bytes().into()),
        ),
        Entry::Hairpin(address) => (address_bytes(address).repeat(2), Nothing),
        Entry::LocalBackend(address) | Entry::PoolAddress(address) => {
            (address_bytes(address), Nothing)
        }
        Entry::Restricted(frontend) => (scope.key(frontend, &[]), Nothing),
        Entry::SourceRange(frontend, range) => (
            scope.key(
                frontend,
                &[range.network(), range.broadcast()]
                    .map(address_bytes)
                    .concat(),
            ),
            Nothing,
        ),
    }
}

/// Returns the bytes of a port. Keys and values have no field for [`ANY_PORT`].
fn port_field(port: u16) -> Vec<u8> {
    let [high, low] = port.to_be_bytes();
    if port == ANY_PORT {
        Vec::new()
    } else {
        vec![high, low, 0, 0]
    }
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

    if selector.masquerade {
        name.push_str("-masquerade");
    }
    name.push_str(key_suffix(selector.key));
    match selector.clients {
        Clients::All => {}
        Clients::Internal => name.push_str("-internal"),
        Clients::HostIp => name.push_str("-host-ip"),
    }
    name
}
