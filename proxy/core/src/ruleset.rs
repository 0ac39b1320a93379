//! Service rules that the kernel has, and the changes to reach a new state.
//!
//! The rules consist of a few global maps instead of one chain per service. A frontend maps to the
//! chain for its number of backends. That chain picks a backend number and looks up the backend by
//! frontend and number. So a change of one service only touches its own map elements.
//!
//! Each chain and map element is an [`Entry`]. Frontends can share entries, so [`Ruleset`] counts
//! references, and reports only the first use and the last release. It assumes that the caller
//! applies every update in order, or starts again from [`Ruleset::rebuild`].

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;

use formats::cidr::IpNet;

use crate::services::{
    ANY_PORT, AddressUse, Backend, BackendPool, Frontend, Protocol, ServiceRules, SessionAffinity,
};

/// Clients that an entry of a frontend applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Clients {
    /// All clients to which no more specific entry applies.
    All,
    /// Pods and the node itself.
    Internal,
    /// Clients of a host port with `hostIP`. The entry is used only if the node has that address.
    HostIp,
}

/// Handling of new connections, which all frontends with the same properties share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Chain {
    /// Leave the destination unchanged.
    Accept,
    /// Drop the packet: its retransmission may reach a node that has a backend.
    Drop,
    /// Refuse the connection.
    Reject,
    /// Translate the destination to a backend.
    Select(Selector),
}

/// Fields of a packet that identify a frontend, besides the protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum FrontendKey {
    /// Destination address and port.
    #[default]
    AddressAndPort,
    /// Destination port: the frontend is a node port.
    Port,
    /// Destination address: the frontend has [`ANY_PORT`].
    Address,
}

impl FrontendKey {
    /// Returns the fields that identify a frontend.
    pub fn for_frontend(frontend: Frontend) -> FrontendKey {
        if frontend.address.is_unspecified() {
            FrontendKey::Port
        } else if frontend.port == ANY_PORT {
            FrontendKey::Address
        } else {
            FrontendKey::AddressAndPort
        }
    }
}

/// Selection of one of several backends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Selector {
    /// How a backend is selected.
    pub selection: SessionAffinity,
    /// Number of backends; at least 1.
    pub size: u32,
    /// Whether connections are marked for masquerading.
    pub masquerade: bool,
    /// Fields that identify a frontend.
    pub key: FrontendKey,
    /// Whose backends are looked up.
    pub clients: Clients,
}

/// Number that stands for a chain in the maps.
pub type ChainId = u32;

/// Chain, or element of a set or map. The kernel has it as long as any frontend needs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Entry {
    /// Chain.
    Chain(ChainId, Chain),
    /// Chain of a frontend.
    Frontend(Frontend, Clients, ChainId),
    /// Backend with this number.
    Backend(Frontend, Clients, u32, Backend),
    /// Maps a backend's number (third field) to its ID for session affinity (fourth field). The
    /// number can change when other backends are removed, but the ID is stable.
    AffinityId(Frontend, Clients, u32, u32),
    /// Backend with this ID.
    AffinityBackend(Frontend, Clients, u32, Backend),
    /// Backend address whose connections to itself are masqueraded: a pod can reach itself through
    /// a service.
    Hairpin(IpAddr),
    /// Backend address on this node.
    LocalBackend(IpAddr),
    /// Frontend that only clients of its source ranges may connect to.
    Restricted(Frontend),
    /// Source range of a restricted frontend.
    SourceRange(Frontend, IpNet),
    /// Address whose ports without a frontend are closed.
    PoolAddress(IpAddr),
}

/// One change of the nftables table. The order of changes in a transaction matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RulesetChange {
    /// Add an entry.
    Add(Entry),
    /// Remove an entry.
    Remove(Entry),
}

/// Changes for one nftables transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RulesetUpdate {
    /// Changes to apply atomically, in this order.
    pub changes: Vec<RulesetChange>,
    /// UDP frontends that may have conntrack entries for other backends. Delete those entries after
    /// the changes are applied; otherwise packets still go there.
    pub stale_udp_frontends: Vec<Frontend>,
}

/// Desired frontends of all services in one IP family, and the rules in the kernel.
#[derive(Clone, Debug, Default)]
pub struct Ruleset {
    /// Frontends of each service.
    services: BTreeMap<String, BTreeSet<Frontend>>,
    /// Backend pool by frontend and service key. Several services can define the same frontend;
    /// only one of them gets it.
    wanted: BTreeMap<(Frontend, String), BackendPool>,
    /// Rules in the kernel. The index of a backend is its number.
    installed_pools: BTreeMap<Frontend, BackendPool>,
    /// Entries in the kernel, with the number of their uses.
    entries: BTreeMap<Entry, usize>,
    chain_ids: BTreeMap<Chain, ChainId>,
    last_chain_id: ChainId,
}

impl Ruleset {
    /// Sets the rules of the service `key` and returns the changes for the kernel. An empty map
    /// removes the service. The caller must apply each update before it requests the next one.
    ///
    /// Several services can define the same frontend, because the API server does not allocate
    /// external IPs and host ports. The frontend goes to the service with the exclusive pool,
    /// otherwise to the first service by key, and last to a host port with `hostIP`. When its owner
    /// removes it, the next one gets it.
    pub fn set(&mut self, key: &str, rules: ServiceRules) -> RulesetUpdate {
        // Replace what the service wants. Both its previous and its current frontends are affected.
        let mut affected = self.services.remove(key).unwrap_or_default();
        for frontend in &affected {
            self.wanted.remove(&(*frontend, key.to_owned()));
        }
        let frontends: BTreeSet<Frontend> = rules.keys().copied().collect();
        affected.extend(&frontends);
        for (frontend, pool) in rules {
            self.wanted.insert((frontend, key.to_owned()), pool);
        }
        if !frontends.is_empty() {
            self.services.insert(key.to_owned(), frontends);
        }

        // Compare the installed pool of each frontend with the pool of its current owner.
        let mut acquired = Vec::new();
        let mut released = Vec::new();
        let mut update = RulesetUpdate::default();
        for frontend in affected {
            let old = self.installed_pools.remove(&frontend);
            let new = self
                .winning_pool(frontend)
                .map(|pool| keep_backend_numbers(old.as_ref(), pool));
            if old != new {
                if let Some(pool) = &old {
                    released.extend(self.frontend_entries(frontend, pool));
                }
                if let Some(pool) = &new {
                    acquired.extend(self.frontend_entries(frontend, pool));
                }
                if frontend.protocol == Protocol::Udp
                    && may_have_stale_flows(old.as_ref(), new.as_ref())
                {
                    update.stale_udp_frontends.push(frontend);
                }
            }
            if let Some(pool) = new {
                self.installed_pools.insert(frontend, pool);
            }
        }

        // References are added first, so that entries which are still needed do not change.
        acquired.retain(|entry| self.add_reference(*entry));
        released.retain(|entry| self.drop_reference(*entry));
        acquired.sort_unstable();
        released.sort_unstable();

        // Removals come first, because a key can get another value.
        update
            .changes
            .extend(released.into_iter().rev().map(RulesetChange::Remove));
        update
            .changes
            .extend(acquired.into_iter().map(RulesetChange::Add));
        update
    }

    /// Returns all rules as one transaction for an empty table, after the kernel has lost its
    /// rules. Backends keep their numbers.
    pub fn rebuild(&self) -> RulesetUpdate {
        RulesetUpdate {
            changes: self
                .entries
                .keys()
                .copied()
                .map(RulesetChange::Add)
                .collect(),
            stale_udp_frontends: self.udp_backends().into_keys().collect(),
        }
    }

    /// Returns whether any frontend has a backend with this address.
    pub fn has_backend(&self, address: IpAddr) -> bool {
        // Every backend has a hairpin entry, and that entry is keyed by the address alone.
        self.entries.contains_key(&Entry::Hairpin(address))
    }

    /// Returns the backends of all UDP frontends.
    pub fn udp_backends(&self) -> BTreeMap<Frontend, Vec<Backend>> {
        let mut backends = BTreeMap::new();
        for (frontend, pool) in &self.installed_pools {
            if frontend.protocol == Protocol::Udp {
                backends.insert(
                    *frontend,
                    [pool.backends.as_slice(), &pool.internal_backends].concat(),
                );
            }
        }
        backends
    }

    /// Returns the backend pool of the service that owns a frontend.
    fn winning_pool(&self, frontend: Frontend) -> Option<&BackendPool> {
        let candidates = self
            .wanted
            .range((frontend, String::new())..)
            .take_while(|((wanted, _), _)| *wanted == frontend)
            .map(|(_, pool)| pool);
        // Exclusive pools sort first, and host ports with `hostIP` last. Among equal pools,
        // `min_by_key` returns the first, which has the lowest service key.
        candidates.min_by_key(|pool| (!pool.exclusive, pool.address_use == AddressUse::HostIp))
    }

    /// Adds a reference. Returns whether it is the first.
    fn add_reference(&mut self, entry: Entry) -> bool {
        let count = self.entries.entry(entry).or_default();
        *count += 1;
        *count == 1
    }

    /// Removes a reference. Returns whether it was the last.
    fn drop_reference(&mut self, entry: Entry) -> bool {
        let Some(count) = self.entries.get_mut(&entry) else {
            return false;
        };
        *count -= 1;
        if *count > 0 {
            return false;
        }

        self.entries.remove(&entry);
        if let Entry::Chain(_, chain) = entry {
            self.chain_ids.remove(&chain);
        }
        true
    }

    fn chain_id(&mut self, chain: Chain) -> ChainId {
        *self.chain_ids.entry(chain).or_insert_with(|| {
            self.last_chain_id = self.last_chain_id.wrapping_add(1);
            self.last_chain_id
        })
    }

    /// Returns the entries that a frontend needs.
    fn frontend_entries(&mut self, frontend: Frontend, pool: &BackendPool) -> Vec<Entry> {
        let clients = if pool.address_use == AddressUse::HostIp {
            Clients::HostIp
        } else {
            Clients::All
        };
        let mut entries = self.client_entries(frontend, pool, clients);
        if !pool.internal_backends.is_empty() {
            entries.extend(self.client_entries(frontend, pool, Clients::Internal));
        }

        if let Some(ranges) = &pool.source_ranges {
            entries.push(Entry::Restricted(frontend));
            for range in ranges {
                entries.push(Entry::SourceRange(frontend, range.trunc()));
            }
        }
        if matches!(pool.address_use, AddressUse::Pool | AddressUse::Gateway) {
            entries.push(Entry::PoolAddress(frontend.address));
        }
        entries
    }

    /// Returns the entries that lead one group of clients from a frontend to its backends.
    fn client_entries(
        &mut self,
        frontend: Frontend,
        pool: &BackendPool,
        clients: Clients,
    ) -> Vec<Entry> {
        let is_internal = clients == Clients::Internal;
        let backends = if is_internal {
            &pool.internal_backends
        } else {
            &pool.backends
        };
        let masquerade = is_internal || pool.masquerade;

        let has_local_socket = matches!(
            pool.address_use,
            AddressUse::Gateway | AddressUse::Localhost
        );
        let chain = if has_local_socket {
            Chain::Accept
        } else if !backends.is_empty() {
            Chain::Select(Selector {
                selection: pool.selection,
                size: u32::try_from(backends.len()).unwrap_or(u32::MAX),
                masquerade,
                key: FrontendKey::for_frontend(frontend),
                clients,
            })
        } else if pool.internal_backends.is_empty() {
            Chain::Reject
        } else {
            // Only other nodes have backends (`externalTrafficPolicy: Local`).
            Chain::Drop
        };
        let id = self.chain_id(chain);
        let mut entries = vec![
            Entry::Chain(id, chain),
            Entry::Frontend(frontend, clients, id),
        ];

        for (number, backend) in (0..).zip(backends) {
            entries.push(Entry::Backend(frontend, clients, number, *backend));
            entries.push(Entry::Hairpin(backend.address));
            if masquerade && backend.is_local {
                entries.push(Entry::LocalBackend(backend.address));
            }
        }
        if pool.selection != SessionAffinity::None {
            entries.extend(affinity_entries(frontend, clients, backends));
        }
        entries
    }
}

/// Returns the entries for session affinity. If two backends have the same ID, only the last is
/// used.
fn affinity_entries(frontend: Frontend, clients: Clients, backends: &[Backend]) -> Vec<Entry> {
    let mut entries = Vec::new();
    let mut by_id = BTreeMap::new();
    for (number, backend) in (0..).zip(backends) {
        let id = affinity_id(backend);
        entries.push(Entry::AffinityId(frontend, clients, number, id));
        by_id.insert(id, *backend);
    }

    for (id, backend) in by_id {
        entries.push(Entry::AffinityBackend(frontend, clients, id, backend));
    }
    entries
}

/// Derives an ID from the address and port of a backend, so that it does not depend on the other
/// backends.
fn affinity_id(backend: &Backend) -> u32 {
    match backend.address {
        IpAddr::V4(address) => address.to_bits() ^ (u32::from(backend.port) << 16),
        IpAddr::V6(address) => {
            let mut hasher = DefaultHasher::new();
            (address, backend.port).hash(&mut hasher);
            hasher.finish() as u32
        }
    }
}

/// Returns whether flows can go to a destination that they must not reach after a change.
fn may_have_stale_flows(old: Option<&BackendPool>, new: Option<&BackendPool>) -> bool {
    let (Some(old), Some(new)) = (old, new) else {
        return true;
    };
    // Without previous backends, packets may have passed untranslated, or gone to a backend from
    // before a restart.
    if old.backends.is_empty() {
        return true;
    }

    let remaining: BTreeSet<_> = new.backends.iter().chain(&new.internal_backends).collect();
    old.backends
        .iter()
        .chain(&old.internal_backends)
        .any(|backend| !remaining.contains(backend))
}

/// Returns `new` with its backends in an order that changes few numbers.
fn keep_backend_numbers(old: Option<&BackendPool>, new: &BackendPool) -> BackendPool {
    let Some(old) = old else { return new.clone() };
    BackendPool {
        backends: assign_indices(&old.backends, &new.backends),
        internal_backends: assign_indices(&old.internal_backends, &new.internal_backends),
        ..new.clone()
    }
}

/// Orders the new backends so that unchanged backends keep their index if possible.
fn assign_indices(old: &[Backend], new: &[Backend]) -> Vec<Backend> {
    let new: BTreeSet<Backend> = new.iter().copied().collect();
    let mut slots: Vec<Option<Backend>> = (0..new.len())
        .map(|index| {
            old.get(index)
                .copied()
                .filter(|backend| new.contains(backend))
        })
        .collect();

    // Fill the gaps with the backends that were added or have to move.
    let unchanged: BTreeSet<Backend> = slots.iter().flatten().copied().collect();
    let mut unplaced = new.difference(&unchanged).copied();
    for slot in &mut slots {
        if slot.is_none() {
            *slot = unplaced.next();
        }
    }
    slots.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests;
