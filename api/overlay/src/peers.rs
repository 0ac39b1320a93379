//! The peer list: keys, addresses and endpoints of all hosts, which the servers send to each of them.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// Maximum number of keys of a host. It has two during a rotation.
pub const MAX_KEYS: usize = 2;
/// Maximum number of endpoints of a host.
pub const MAX_ENDPOINTS: usize = 12;

/// Number of a host, which is also the offset of its addresses in the overlay CIDRs.
pub type HostId = u32;

/// Public key of WireGuard. Its text is base64, as for `wg`.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, derive_more::Debug,
)]
#[serde(try_from = "String", into = "String")]
#[debug("{}", String::from(*self))]
pub struct PublicKey(pub [u8; 32]);

/// What a host says about itself. The servers assign everything else.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Registration {
    /// Keys that the host accepts, oldest first.
    pub keys: Vec<PublicKey>,
    /// [`PeerList::key_generation`] for which the oldest key was made.
    pub key_generation: u64,
    /// UDP addresses at which it may be reachable.
    pub endpoints: Vec<SocketAddr>,
    /// Port of the API server on its overlay addresses. It counts only for the node of a server.
    pub api_port: Option<u16>,
    /// Number that the host raises with each change. A registration never replaces one with a higher number.
    pub sequence: u64,
}

/// Node in the peer list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Host {
    /// Number of the host.
    pub id: HostId,
    /// Name of the server that runs this node, if one does.
    pub server: Option<String>,
    /// Overlay addresses, starting with the address of the primary IP family.
    pub addresses: Vec<IpAddr>,
    /// Pod CIDRs. With the overlay addresses, they are the allowed IPs of WireGuard.
    pub pod_cidrs: Vec<IpNet>,
    /// Keys and endpoints.
    pub registration: Registration,
}

/// Member of the store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Server {
    /// Member id.
    pub member: u64,
    /// Name of the server.
    pub name: String,
    /// `HOST:PORT` that it announces.
    pub address: String,
}

/// All hosts and servers of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PeerList {
    /// Revision of the store from which it was read.
    pub revision: u64,
    /// Number of requested key rotations. A host replaces a key that was made for a lower one.
    pub key_generation: u64,
    /// Servers, ordered by member id.
    pub servers: Vec<Server>,
    /// Hosts by the name of their node.
    pub hosts: BTreeMap<String, Host>,
}

/// Difference between two peer lists.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PeerListUpdate {
    /// The later list, with only the hosts that differ.
    pub changed: PeerList,
    /// Names of the hosts that it no longer has.
    pub removed: Vec<String>,
    /// Whether the list is the result of a linearizable read. If the host had a higher revision before it
    /// connected, that is from before a restore.
    pub is_linearizable: bool,
}

/// Text that is not the Base64 encoding of a [`PublicKey`].
#[derive(Debug, thiserror::Error)]
#[error("expected 32 bytes in base64")]
pub struct InvalidPublicKey;

// === impl PublicKey ===

impl TryFrom<String> for PublicKey {
    type Error = InvalidPublicKey;

    fn try_from(text: String) -> Result<PublicKey, Self::Error> {
        // Error ignored: the next line returns a clearer one.
        let bytes = STANDARD
            .decode(text)
            .ok()
            .and_then(|bytes| bytes.try_into().ok());
        bytes.map(PublicKey).ok_or(InvalidPublicKey)
    }
}

impl From<PublicKey> for String {
    fn from(key: PublicKey) -> String {
        STANDARD.encode(key.0)
    }
}

// === impl Host ===

impl Host {
    /// Returns the networks that are routed to this host, and from which it may send.
    pub fn allowed_ips(&self) -> impl Iterator<Item = IpNet> {
        self.addresses
            .iter()
            .map(|address| IpNet::from(*address))
            .chain(self.pod_cidrs.iter().copied())
    }

    /// Returns the address of the host's API server in the overlay network, if it has one.
    pub fn api_address(&self) -> Option<SocketAddr> {
        self.server.as_ref()?;
        Some(SocketAddr::new(
            *self.addresses.first()?,
            self.registration.api_port?,
        ))
    }
}

// === impl PeerList ===

impl PeerList {
    /// Returns the name and the host of the node that the server `name` runs.
    pub fn node_of_server(&self, name: &str) -> Option<(&str, &Host)> {
        let mut hosts = self.hosts.iter().map(|(node, host)| (node.as_str(), host));
        hosts.find(|(_, host)| host.server.as_deref() == Some(name))
    }

    /// Returns whether both lists are equal except for their revision.
    pub fn has_content_of(&self, other: &PeerList) -> bool {
        (self.key_generation, &self.servers, &self.hosts)
            == (other.key_generation, &other.servers, &other.hosts)
    }

    /// Returns the update from `earlier` to this list.
    pub fn changes_since(&self, earlier: &PeerList) -> PeerListUpdate {
        let differing = self
            .hosts
            .iter()
            .filter(|(name, host)| earlier.hosts.get(*name) != Some(*host));
        PeerListUpdate {
            changed: PeerList {
                revision: self.revision,
                key_generation: self.key_generation,
                servers: self.servers.clone(),
                hosts: differing
                    .map(|(name, host)| (name.clone(), host.clone()))
                    .collect(),
            },
            removed: earlier
                .hosts
                .keys()
                .filter(|name| !self.hosts.contains_key(*name))
                .cloned()
                .collect(),
            is_linearizable: false,
        }
    }

    /// Applies an update of [`PeerList::changes_since`].
    pub fn apply(&mut self, update: PeerListUpdate) {
        let PeerList {
            revision,
            key_generation,
            servers,
            hosts,
        } = update.changed;
        (self.revision, self.key_generation, self.servers) = (revision, key_generation, servers);
        for name in &update.removed {
            self.hosts.remove(name);
        }
        self.hosts.extend(hosts);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(revision: u64, hosts: &[(&str, u8)]) -> PeerList {
        let host = |key| {
            let registration = Registration {
                keys: vec![PublicKey([key; 32])],
                ..Registration::default()
            };
            Host {
                registration,
                ..Host::default()
            }
        };
        let hosts = hosts
            .iter()
            .map(|(name, key)| ((*name).to_owned(), host(*key)))
            .collect();
        PeerList {
            revision,
            hosts,
            ..PeerList::default()
        }
    }

    #[test]
    fn update_has_only_the_changes_and_gives_the_later_list() {
        let mut earlier = list(1, &[("a", 1), ("b", 2), ("c", 3)]);
        let later = list(2, &[("a", 1), ("c", 4), ("d", 5)]);
        let update = serde_json::to_string(&later.changes_since(&earlier)).unwrap();
        let update: PeerListUpdate = serde_json::from_str(&update).unwrap();
        assert_eq!(Vec::from_iter(update.changed.hosts.keys()), ["c", "d"]);
        earlier.apply(update);
        assert_eq!(earlier, later);
    }
}
