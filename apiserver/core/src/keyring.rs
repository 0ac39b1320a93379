//! Keys that all servers share, and their rotation without downtime.
//!
//! 1. The new key is staged: all servers and nodes learn to accept it, but nothing uses it yet.
//! 2. When all of them have reported that they accept it, it becomes the current key. The previous
//!    one stays valid during the overlap.
//! 3. After the overlap, when nothing depends on the previous key any more, it is removed.
//!
//! Each step is one write of one value in the store. So all servers take the same steps, and a new
//! leader continues an unfinished rotation.

use admin_types::keys::{ANNOTATION, KeyReport, KeyRotationStatus, KeyringStatus, NO_EXPIRY};
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use store_core::Snapshot;

use crate::storage_keys;

/// Keys that all servers share. Stored as one value, which exists only after the first rotation.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Keyring {
    /// CA that signs certificates.
    pub ca: KeyRotation<CaKey>,
    /// Key that signs service account tokens.
    pub token_key: KeyRotation<TokenKey>,
    /// Number of rotations of the stores' encryption keys. Each server has its own key.
    pub store_key: u64,
}

/// What a server needs to run: its member id, the shared keys and the cluster settings.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct JoinServerResponse {
    /// Member id of the server.
    pub member: u64,
    /// Keys that all servers share: every server issues certificates and tokens.
    pub keyring: Keyring,
    /// Settings that are the same on all machines of the cluster.
    pub cluster: Value,
}

/// A key, its successor and its predecessors.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", bound(deserialize = "K: Deserialize<'de>"))]
pub struct KeyRotation<K> {
    /// Key that is in use.
    pub current: K,
    /// Key that is accepted, but not used yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<PendingKey<K>>,
    /// Keys that are still accepted, but not used any more; the newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub retired: Vec<RetiredKey<K>>,
}

/// A key that is not used yet.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PendingKey<K> {
    /// The key.
    pub key: K,
    /// Seconds for which the previous key stays valid after this one is in use.
    pub overlap_seconds: u64,
}

/// A key that was replaced.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RetiredKey<K> {
    /// The key.
    pub key: K,
    /// End of the overlap. The key stays valid longer if something still depends on it.
    pub until: Timestamp,
}

/// Certificate and key of a CA.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CaKey {
    /// Id of the CA: the beginning of the SHA-256 of its certificate.
    pub id: String,
    /// Self-signed certificate, PEM.
    pub certificate: String,
    /// Private key, PEM.
    pub key: String,
    /// Certificate of the same public key, signed by the previous CA (PEM). With it, clients that
    /// trust only the previous CA can verify the current one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cross_signed: Option<String>,
}

/// A key that signs tokens.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TokenKey {
    /// Id of the key.
    pub id: String,
    /// Private key as [`SigningKey::parse`](crate::jwt::SigningKey::parse) reads it, base64.
    #[serde(rename = "seed")]
    pub private_key: String,
}

/// A key that has an id.
pub trait KeyId {
    /// Returns the id.
    fn id(&self) -> &str;
}

/// A server or node that uses the keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyUser {
    /// Name for users, such as `server s1` or `node n2`.
    pub name: String,
    /// Last report; `None` if there is none.
    pub report: Option<KeyReport>,
}

/// All servers and nodes that use the keys.
#[derive(Clone, Debug, Default)]
pub struct KeyUsers {
    /// The servers of the cluster.
    pub servers: Vec<KeyUser>,
    /// Nodes that have reported. Other nodes have certificates from elsewhere.
    pub nodes: Vec<KeyUser>,
}

// === impl CaKey ===

impl KeyId for CaKey {
    fn id(&self) -> &str {
        &self.id
    }
}

impl KeyId for TokenKey {
    fn id(&self) -> &str {
        &self.id
    }
}

// === impl KeyRotation ===

impl<K: KeyId + Clone> KeyRotation<K> {
    /// Creates a rotation with only a current key.
    pub fn new(current: K) -> KeyRotation<K> {
        KeyRotation {
            current,
            next: None,
            retired: Vec::new(),
        }
    }

    /// Iterates over all accepted keys, the current one first.
    pub fn trusted_keys(&self) -> impl Iterator<Item = &K> {
        let next = self.next.iter().map(|next| &next.key);
        std::iter::once(&self.current)
            .chain(next)
            .chain(self.retired.iter().map(|retired| &retired.key))
    }

    /// Sets the next key. Returns false if there is one already.
    pub fn stage(&mut self, key: K, overlap_seconds: u64) -> bool {
        if self.next.is_some() {
            return false;
        }
        self.next = Some(PendingKey {
            key,
            overlap_seconds,
        });
        true
    }

    /// Ends the overlap of all retired keys.
    pub fn expire_retired(&mut self, now: Timestamp) {
        for retired in &mut self.retired {
            retired.until = retired.until.min(now);
        }
    }

    /// Takes the next step if it is possible. `all_accept` tells whether all users accept a key,
    /// `is_needed` whether one of them still depends on it.
    fn advance(
        &mut self,
        now: Timestamp,
        all_accept: impl Fn(&str) -> bool,
        is_needed: impl Fn(&str) -> bool,
    ) {
        if let Some(next) = self.next.take_if(|next| all_accept(next.key.id())) {
            let overlap = i64::try_from(next.overlap_seconds).unwrap_or(i64::MAX);
            let until = now
                .saturating_add(SignedDuration::from_secs(overlap))
                .unwrap_or(Timestamp::MAX);
            let key = std::mem::replace(&mut self.current, next.key);
            self.retired.insert(0, RetiredKey { key, until });
        }

        // Remove the retired keys whose overlap has ended and on which nothing depends.
        self.retired
            .retain(|retired| now < retired.until || is_needed(retired.key.id()));
    }

    fn status(&self, blocked_by: Vec<String>) -> KeyRotationStatus {
        KeyRotationStatus {
            current: self.current.id().to_owned(),
            next: self.next.as_ref().map(|next| next.key.id().to_owned()),
            retired: self
                .retired
                .iter()
                .map(|retired| (retired.key.id().to_owned(), retired.until))
                .collect(),
            blocked_by,
        }
    }
}

// === impl Keyring ===

impl Keyring {
    /// Reads the keys and the revision of their value. Returns `None` before the first rotation, or
    /// if the value is invalid.
    pub fn read(snapshot: &Snapshot) -> Option<(u64, Keyring)> {
        let entry = snapshot.get(storage_keys::KEYRING)?;
        // Error ignored: servers keep the keys on their disks, and a rotation does not overwrite
        // the value.
        let keyring = serde_json::from_slice(&entry.value()).ok()?;
        Some((entry.mod_revision, keyring))
    }

    /// Returns the keys after a step of the leader's clock: each overlap keeps its remaining
    /// duration.
    pub fn shifted(&self, step: SignedDuration) -> Keyring {
        let mut next = self.clone();
        let shift = |until: Timestamp| until.saturating_add(step).unwrap_or(until);
        for retired in &mut next.ca.retired {
            retired.until = shift(retired.until);
        }
        for retired in &mut next.token_key.retired {
            retired.until = shift(retired.until);
        }
        next
    }

    /// Returns the keys after the next possible steps; `None` if no step is possible.
    pub fn advanced(&self, users: &KeyUsers, now: Timestamp) -> Option<Keyring> {
        let mut next = self.clone();

        // A user without a report may still have a certificate from any CA.
        let all_accept = |id: &str| users.iter().all(|user| user.accepts_ca(id));
        let is_needed = |id: &str| {
            users
                .iter()
                .any(|user| user.report.is_none() || user.uses_ca(id))
        };
        next.ca.advance(now, all_accept, is_needed);

        // A retired token key is removed after the overlap. Tokens that it signed become invalid
        // then.
        let all_accept = |id: &str| {
            users
                .servers
                .iter()
                .all(|server| server.accepts_token_key(id))
        };
        next.token_key.advance(now, all_accept, |_| false);

        if next == *self { None } else { Some(next) }
    }

    /// Returns the state of each rotation, with the servers and nodes that block its next step.
    pub fn status(&self, users: &KeyUsers) -> KeyringStatus {
        let ca_blockers = match &self.ca.next {
            Some(next) => blockers(users.iter(), |user| user.accepts_ca(&next.key.id)),
            None => blockers(users.iter(), |user| user.uses_ca(&self.ca.current.id)),
        };
        let token_key_blockers = match &self.token_key.next {
            Some(next) => blockers(&users.servers, |user| user.accepts_token_key(&next.key.id)),
            None => Vec::new(),
        };
        let store_key = KeyRotationStatus {
            current: self.store_key.to_string(),
            blocked_by: blockers(&users.servers, |user| {
                user.uses_only_store_key(self.store_key)
            }),
            ..KeyRotationStatus::default()
        };

        let expiry_times = users
            .iter()
            .filter_map(|user| Some((user.name.clone(), user.report.as_ref()?.expires)));
        let expiry_times = expiry_times.filter(|(_, expires)| *expires < NO_EXPIRY);
        KeyringStatus {
            ca: self.ca.status(ca_blockers),
            token_key: self.token_key.status(token_key_blockers),
            store_key,
            certificates: expiry_times.collect(),
        }
    }
}

/// Returns the names of the users that are not ready.
fn blockers<'a>(
    users: impl IntoIterator<Item = &'a KeyUser>,
    is_ready: impl Fn(&KeyUser) -> bool,
) -> Vec<String> {
    users
        .into_iter()
        .filter(|user| !is_ready(user))
        .map(|user| user.name.clone())
        .collect()
}

fn contains_id(ids: &[String], id: &str) -> bool {
    ids.iter().any(|known| known == id)
}

// === impl KeyUser ===

impl KeyUser {
    fn accepts_ca(&self, ca: &str) -> bool {
        self.report
            .as_ref()
            .is_some_and(|report| contains_id(&report.trusted_cas, ca))
    }

    fn uses_ca(&self, ca: &str) -> bool {
        self.report
            .as_ref()
            .is_some_and(|report| report.issuer == ca)
    }

    fn accepts_token_key(&self, key: &str) -> bool {
        self.report
            .as_ref()
            .is_some_and(|report| contains_id(&report.token_keys, key))
    }

    fn uses_only_store_key(&self, key: u64) -> bool {
        self.report
            .as_ref()
            .is_some_and(|report| report.store_keys == [key])
    }
}

// === impl KeyUsers ===

impl KeyUsers {
    /// Reads the reports of the members (pairs of id and name) and of the nodes.
    pub fn read(snapshot: &Snapshot, members: &[(u64, String)]) -> KeyUsers {
        let report = |id: u64| {
            let entry = snapshot.get(&storage_keys::key_report(id))?;
            // Error ignored: a rotation waits for a server without a report.
            serde_json::from_slice(&entry.value()).ok()
        };
        let server = |(id, name): &(u64, String)| KeyUser {
            name: format!("server {name}"),
            report: report(*id),
        };

        let nodes = snapshot
            .prefix(storage_keys::prefix("", "nodes").as_bytes())
            .filter_map(|(_, entry)| {
                // Error ignored: stored objects are valid JSON.
                let node: Value = serde_json::from_slice(&entry.value()).ok()?;
                let report = node["metadata"]["annotations"][ANNOTATION].as_str()?;
                let name = node["metadata"]["name"].as_str()?;
                // Error ignored: a rotation waits for a node whose report is invalid.
                let report = serde_json::from_str(report).ok();
                Some(KeyUser {
                    name: format!("node {name}"),
                    report,
                })
            });
        KeyUsers {
            servers: members.iter().map(server).collect(),
            nodes: nodes.collect(),
        }
    }

    fn iter(&self) -> impl Iterator<Item = &KeyUser> {
        self.servers.iter().chain(&self.nodes)
    }
}

#[cfg(test)]
mod tests;
