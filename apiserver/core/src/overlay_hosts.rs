//! Hosts of the overlay network in the store: their WireGuard keys, and the addresses that the
//! servers assign (ADR 048).
//!
//! The record of a host belongs to its claim on a node name, and is deleted with the Node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use overlay::peers::{Host, HostId, MAX_ENDPOINTS, MAX_KEYS, PeerList, Registration, Server};
use pod_network_core::NetworkConfig;
use pod_network_core::peers::{NodeClaim, plan_peers};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use store_core::{Condition, KvChange, KvEvent, Op, Snapshot, Txn};

use crate::user::User;
use crate::{json_scan, node_names, storage_keys};

/// Prefix of all keys of this module.
const PREFIX: &[u8] = b"/overlay/";
/// Key with the id that was assigned last. Each registration writes it, so that concurrent
/// registrations conflict.
const LAST_ID: &[u8] = b"/overlay/last-id";
/// Key with the number of requested key rotations.
const KEY_GENERATION: &[u8] = b"/overlay/key-generation";
/// Maximum number of bits in the id of a host.
const MAX_ID_BITS: u8 = 24;

/// CIDRs of a cluster, one for each IP family. The primary family comes first.
#[derive(Clone, Debug, Default)]
pub struct OverlayConfig {
    /// CIDRs of the overlay addresses.
    pub overlay_cidrs: Vec<IpNet>,
    /// CIDRs of the pods.
    pub pod_cidrs: Vec<IpNet>,
}

/// Reason why a registration is not stored.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RegistrationError {
    /// The caller is no node, or its Node was deleted.
    #[error("the Node of this host was deleted")]
    Revoked,
    /// The registration has no key, or too many keys or endpoints.
    #[error("a host must have 1 to {MAX_KEYS} keys, and at most {MAX_ENDPOINTS} endpoints")]
    Invalid,
    /// Another node has one of its keys.
    #[error(
        "node {0} has the same WireGuard key; if its disk was copied, run `orlop reset` and join \
         again"
    )]
    KeyInUse(String),
    /// All overlay addresses are in use.
    #[error("all addresses of --overlay-cidr are in use; delete the Nodes that no longer exist")]
    Exhausted,
}

/// Stored record of a host.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    /// UID in the certificate of the node.
    uid: String,
    id: HostId,
    registration: Registration,
}

/// Returns whether `user` is a node that may be in the overlay network.
pub fn is_admitted(snapshot: &Snapshot, user: &User) -> bool {
    user.node()
        .is_some_and(|name| holds_node_name(snapshot, name, &user.uid))
}

/// Returns whether the host with this UID is the node `name`. In a local cluster, its first
/// certificate has no UID, and so no claim: it counts while the Node exists.
fn holds_node_name(snapshot: &Snapshot, name: &str, uid: &str) -> bool {
    match node_names::claimed_by(snapshot, name) {
        Some(claim) => claim == uid,
        None => uid.is_empty() && snapshot.get(&storage_keys::node_object(name)).is_some(),
    }
}

/// Returns the transaction that stores the registration of the node `user`; `None` if the same or a
/// later registration is stored already. The first registration assigns an id to the host.
///
/// # Errors
/// See [`RegistrationError`].
pub fn register(
    snapshot: &Snapshot,
    config: &OverlayConfig,
    user: &User,
    registration: &Registration,
) -> Result<Option<Txn>, RegistrationError> {
    let name = user.node().ok_or(RegistrationError::Revoked)?;
    if !is_admitted(snapshot, user) {
        return Err(RegistrationError::Revoked);
    }
    if !(1..=MAX_KEYS).contains(&registration.keys.len())
        || registration.endpoints.len() > MAX_ENDPOINTS
    {
        return Err(RegistrationError::Invalid);
    }

    let key = storage_keys::overlay_host(name);
    let stored: Option<Record> = read_json(snapshot, &key);
    // A registration can arrive late through another server, so it must not replace a later
    // registration.
    if let Some(stored) = &stored
        && stored.uid == user.uid
        && (stored.registration == *registration
            || stored.registration.sequence > registration.sequence)
    {
        return Ok(None);
    }

    let other_hosts: Vec<(&str, Record)> = records(snapshot)
        .filter(|(host_name, _)| *host_name != name)
        .collect();
    let shares_key = |record: &Record| {
        record
            .registration
            .keys
            .iter()
            .any(|key| registration.keys.contains(key))
    };
    if let Some((host_name, _)) = other_hosts.iter().find(|(_, record)| shares_key(record)) {
        return Err(RegistrationError::KeyInUse((*host_name).to_owned()));
    }

    let mut last_id = read_json(snapshot, LAST_ID).unwrap_or(0);
    let id = if let Some(stored) = stored {
        stored.id
    } else {
        // An address is not reused at once: other hosts may still have connections to it.
        let used: BTreeSet<HostId> = other_hosts.iter().map(|(_, record)| record.id).collect();
        let max = config.max_id();
        let free = (last_id + 1..=max)
            .chain(1..=last_id.min(max))
            .find(|id| !used.contains(id));
        last_id = free.ok_or(RegistrationError::Exhausted)?;
        last_id
    };

    let record = Record {
        uid: user.uid.clone(),
        id,
        registration: registration.clone(),
    };
    // A record has no maps, so it can always be encoded.
    let mut txn = Txn::put(key, serde_json::to_vec(&record).unwrap_or_default());
    txn.ops.extend(Txn::put(LAST_ID, last_id.to_string()).ops);

    let claim = storage_keys::node_name(name);
    let claim_is_unchanged = unchanged_condition(snapshot, &claim);
    Ok(Some(
        txn.with_condition(LAST_ID, unchanged_condition(snapshot, LAST_ID))
            .with_condition(claim, claim_is_unchanged),
    ))
}

/// Returns the operations after which no host is sent a packet until it has registered again. Keys
/// and addresses stay.
pub(crate) fn forget_endpoints(snapshot: &Snapshot) -> Vec<Op> {
    let mut ops = Vec::new();
    for (name, mut record) in records(snapshot) {
        record.registration.endpoints.clear();
        let key = storage_keys::overlay_host(name);
        let value = serde_json::json!(record).to_string();
        ops.extend(Txn::put(key, value).ops);
    }
    ops
}

/// Returns the transaction that makes all hosts replace their keys.
pub fn request_key_rotation(snapshot: &Snapshot) -> Txn {
    Txn::put(KEY_GENERATION, (key_generation(snapshot) + 1).to_string()).with_condition(
        KEY_GENERATION,
        unchanged_condition(snapshot, KEY_GENERATION),
    )
}

/// Returns the number of key rotations that were requested.
pub fn key_generation(snapshot: &Snapshot) -> u64 {
    read_json(snapshot, KEY_GENERATION).unwrap_or(0)
}

/// Returns the peer list.
pub fn peer_list(snapshot: &Snapshot, config: &OverlayConfig, servers: Vec<Server>) -> PeerList {
    let mut hosts = BTreeMap::new();
    for (name, record) in records(snapshot) {
        // A restored server takes over the name of its node with a new key, so skip the record of
        // the previous host.
        if !holds_node_name(snapshot, name, &record.uid) {
            continue;
        }

        let host = Host {
            id: record.id,
            server: node_names::server_name(&record.uid).map(str::to_owned),
            addresses: config
                .overlay_cidrs
                .iter()
                .map(|cidr| address(*cidr, record.id))
                .collect(),
            pod_cidrs: Vec::new(),
            registration: record.registration,
        };
        hosts.insert(name.to_owned(), host);
    }

    add_pod_cidrs(snapshot, config, &mut hosts);
    PeerList {
        revision: snapshot.revision(),
        key_generation: key_generation(snapshot),
        servers,
        hosts,
    }
}

/// Returns the pod CIDRs that the Node of a host claims; `None` if the Node does not exist.
fn node_claim(snapshot: &Snapshot, name: &str, host: &Host) -> Option<NodeClaim> {
    let node = &snapshot.get(&storage_keys::node_object(name))?.value();

    // Only valid CIDRs get routes.
    let mut pod_cidrs = Vec::new();
    if let Some(cidr) = json_scan::text(node, &["spec", "podCIDR"])
        && let Ok(cidr) = cidr.parse::<IpNet>()
    {
        pod_cidrs.push(cidr);
    }
    if let Some(range) = json_scan::locate(node, &["spec", "podCIDRs"])
        && let Ok(cidrs) = serde_json::from_slice::<Vec<IpNet>>(&node[range])
    {
        pod_cidrs.extend(cidrs);
    }

    let created_at = json_scan::text(node, &["metadata", "creationTimestamp"]);
    Some(NodeClaim {
        name: name.to_owned(),
        created_at: created_at.and_then(|time| time.parse().ok()),
        ips: host.addresses.clone(),
        pod_cidrs,
    })
}

/// Adds to each host the pod CIDRs of its Node that [`plan_peers`] accepts as valid.
fn add_pod_cidrs(snapshot: &Snapshot, config: &OverlayConfig, hosts: &mut BTreeMap<String, Host>) {
    let claims = hosts
        .iter()
        .filter_map(|(name, host)| node_claim(snapshot, name, host));
    let network = NetworkConfig {
        cluster_cidrs: config.pod_cidrs.clone(),
        ..NetworkConfig::default()
    };
    let mut pod_cidr_by_address: BTreeMap<IpAddr, IpNet> = plan_peers(&network, claims)
        .routes
        .iter()
        .map(|route| (route.via, route.cidr))
        .collect();

    for host in hosts.values_mut() {
        host.pod_cidrs = host
            .addresses
            .iter()
            .filter_map(|address| pod_cidr_by_address.remove(address))
            .collect();
    }
}

/// Returns whether an event of the store may change the peer list.
pub fn affects_peer_list(event: &KvEvent) -> bool {
    if !event.key.starts_with(storage_keys::NODES) {
        return event.key.starts_with(PREFIX) || event.key.starts_with(storage_keys::NODE_NAMES);
    }
    let cidr = |node| json_scan::text(node, &["spec", "podCIDR"]);
    match &event.change {
        KvChange::Put { value, previous } => previous
            .as_deref()
            .is_none_or(|previous| cidr(value) != cidr(previous)),
        KvChange::Delete { .. } => true,
    }
}

fn records(snapshot: &Snapshot) -> impl Iterator<Item = (&str, Record)> {
    snapshot
        .prefix(storage_keys::OVERLAY_HOSTS)
        .filter_map(|(key, entry)| {
            let name = std::str::from_utf8(key.strip_prefix(storage_keys::OVERLAY_HOSTS)?).ok()?;
            // Error ignored: the host is left out until its next registration replaces the record.
            Some((name, serde_json::from_slice(&entry.value()).ok()?))
        })
}

fn read_json<T: DeserializeOwned>(snapshot: &Snapshot, key: &[u8]) -> Option<T> {
    // Error ignored: only this module writes these keys, and it replaces an invalid value like a
    // missing one.
    serde_json::from_slice(&snapshot.get(key)?.value()).ok()
}

fn unchanged_condition(snapshot: &Snapshot, key: &[u8]) -> Condition {
    snapshot.get(key).map_or(Condition::Absent, |entry| {
        Condition::Revision(entry.mod_revision)
    })
}

fn address(cidr: IpNet, id: HostId) -> IpAddr {
    match cidr.network() {
        IpAddr::V4(first) => Ipv4Addr::from_bits(first.to_bits() | id).into(),
        IpAddr::V6(first) => Ipv6Addr::from_bits(first.to_bits() | u128::from(id)).into(),
    }
}

// === impl OverlayConfig ===

impl OverlayConfig {
    /// Returns the highest id that fits into all CIDRs. The first and last address of a CIDR are
    /// not used.
    fn max_id(&self) -> HostId {
        let bits = self
            .overlay_cidrs
            .iter()
            .map(|cidr| cidr.max_prefix_len() - cidr.prefix_len())
            .min();
        let address_count = 1_u32 << bits.unwrap_or(0).min(MAX_ID_BITS);
        address_count.saturating_sub(2)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use overlay::peers::PublicKey;
    use serde_json::json;

    use super::*;

    /// Store of a cluster with two overlay addresses.
    #[derive(Default)]
    struct Cluster(BTreeMap<Bytes, Bytes>);

    fn config() -> OverlayConfig {
        let list = |text: &str| text.split(' ').map(|cidr| cidr.parse().unwrap()).collect();
        OverlayConfig {
            overlay_cidrs: list("10.243.0.0/30 fd00::/112"),
            pod_cidrs: list("10.244.0.0/16"),
        }
    }

    fn user(name: &str, uid: &str) -> User {
        let groups = [crate::user::NODES.to_owned()];
        User {
            uid: uid.to_owned(),
            ..User::from_certificate(&format!("system:node:{name}"), &groups)
        }
    }

    impl Cluster {
        fn apply(&mut self, ops: impl IntoIterator<Item = Op>) {
            for op in ops {
                match op {
                    Op::Put { key, value, .. } => self.0.insert(key, value.bytes),
                    Op::Delete { key } => self.0.remove(&key),
                };
            }
        }

        fn snapshot(&self) -> Snapshot {
            Snapshot::for_tests(self.0.clone())
        }

        fn join(&mut self, name: &str, uid: &str, pod_cidr: &str) {
            let created = format!("2026-01-01T00:00:{:02}Z", self.0.len());
            let node =
                json!({"metadata": {"creationTimestamp": created}, "spec": {"podCIDR": pod_cidr}});
            self.0
                .insert(storage_keys::node_name(name), uid.to_owned().into());
            self.0
                .insert(storage_keys::node_object(name), node.to_string().into());
        }

        fn register(
            &mut self,
            name: &str,
            uid: &str,
            keys: &[u8],
        ) -> Result<bool, RegistrationError> {
            let keys = keys.iter().map(|key| PublicKey([*key; 32])).collect();
            let registration = Registration {
                keys,
                ..Registration::default()
            };
            let txn = register(&self.snapshot(), &config(), &user(name, uid), &registration)?;
            Ok(txn.map(|txn| self.apply(txn.ops)).is_some())
        }

        fn hosts(&self) -> Vec<String> {
            let hosts = peer_list(&self.snapshot(), &config(), Vec::new()).hosts;
            let line = |(name, host): (String, Host)| {
                format!(
                    "{name} {:?} {:?} {:?}",
                    host.server, host.addresses, host.pod_cidrs
                )
            };
            hosts.into_iter().map(line).collect()
        }
    }

    #[test]
    fn host_keeps_its_address_until_its_node_is_deleted() {
        let mut cluster = Cluster::default();
        for (name, uid, cidr) in [
            ("a", "server-s/1", "10.244.1.0/24"),
            ("b", "2", ""),
            ("c", "3", ""),
        ] {
            cluster.join(name, uid, cidr);
        }
        assert_eq!(cluster.register("a", "server-s/1", &[1]), Ok(true));
        assert_eq!(cluster.register("b", "2", &[2]), Ok(true));
        assert_eq!(cluster.register("b", "2", &[2]), Ok(false));
        assert_eq!(cluster.register("a", "server-s/1", &[1, 4]), Ok(true));
        assert_eq!(
            cluster.register("c", "3", &[3]),
            Err(RegistrationError::Exhausted)
        );
        cluster.apply(node_names::release("b"));
        assert_eq!(
            cluster.register("b", "2", &[2]),
            Err(RegistrationError::Revoked)
        );
        assert_eq!(cluster.register("c", "3", &[3]), Ok(true));
        let expected = [
            r#"a Some("s") [10.243.0.1, fd00::1] [10.244.1.0/24]"#,
            "c None [10.243.0.2, fd00::2] []",
        ];
        assert_eq!(cluster.hosts(), expected);
    }

    #[test]
    fn earlier_registration_does_not_replace_a_later_one() {
        let mut cluster = Cluster::default();
        for (uid, sequence, is_stored) in [
            ("1", 2, true),
            ("1", 1, false),
            ("1", 3, true),
            ("2", 1, true),
        ] {
            cluster.join("a", uid, "");
            let registration = Registration {
                keys: vec![PublicKey([1; 32])],
                sequence,
                ..Registration::default()
            };
            let txn = register(
                &cluster.snapshot(),
                &config(),
                &user("a", uid),
                &registration,
            )
            .unwrap();
            assert_eq!(
                txn.map(|txn| cluster.apply(txn.ops)).is_some(),
                is_stored,
                "{uid} {sequence}"
            );
        }
    }

    #[test]
    fn forgotten_endpoints_return_with_the_same_registration() {
        let mut cluster = Cluster::default();
        cluster.join("a", "1", "");
        let endpoints = vec!["192.0.2.1:51843".parse().unwrap()];
        let registration = Registration {
            keys: vec![PublicKey([1; 32])],
            endpoints,
            ..Registration::default()
        };

        for _ in 0..2 {
            let txn = register(
                &cluster.snapshot(),
                &config(),
                &user("a", "1"),
                &registration,
            )
            .unwrap();
            cluster.apply(txn.unwrap().ops);
            cluster.apply(forget_endpoints(&cluster.snapshot()));

            let list = peer_list(&cluster.snapshot(), &config(), Vec::new());
            assert_eq!(list.hosts["a"].id, 1);
            assert!(list.hosts["a"].registration.endpoints.is_empty());
        }
    }

    #[test]
    fn certificate_without_a_uid_is_revoked_with_the_node() {
        let mut cluster = Cluster::default();
        let node = storage_keys::node_object("a");
        cluster.0.insert(node.clone(), "{}".into());
        assert_eq!(cluster.register("a", "", &[1]), Ok(true));
        assert_eq!(cluster.hosts().len(), 1);
        cluster.0.remove(&node);
        assert_eq!(
            cluster.register("a", "", &[1]),
            Err(RegistrationError::Revoked)
        );
        assert!(cluster.hosts().is_empty());
    }

    #[test]
    fn node_cannot_take_the_name_the_key_or_the_pods_of_another() {
        let mut cluster = Cluster::default();
        cluster.join("z", "1", "10.244.1.0/24");
        cluster.join("mallory", "2", "10.244.1.128/25");
        cluster.register("z", "1", &[1]).unwrap();
        for uid in ["2", ""] {
            assert_eq!(
                cluster.register("z", uid, &[2]),
                Err(RegistrationError::Revoked)
            );
        }
        assert_eq!(
            cluster.register("mallory", "2", &[2, 1]),
            Err(RegistrationError::KeyInUse("z".to_owned()))
        );
        assert_eq!(
            cluster.register("mallory", "2", &[2, 3, 4]),
            Err(RegistrationError::Invalid)
        );
        cluster.register("mallory", "2", &[2]).unwrap();
        assert_eq!(cluster.hosts()[0], "mallory None [10.243.0.2, fd00::2] []");
        cluster.join("mallory", "3", "");
        assert_eq!(
            cluster.hosts(),
            ["z None [10.243.0.1, fd00::1] [10.244.1.0/24]"]
        );
    }
}
