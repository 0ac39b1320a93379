//! Files of the WireGuard process: its private keys, and what it needs to reach its peers without a server.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use atomic_file::{Access, Durability};
use gotatun::x25519::{self, StaticSecret};
use overlay::peers::{PeerList, PublicKey};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

const KEYS_FILE: &str = "keys.json";
const PEERS_FILE: &str = "peers.json";

/// Private keys of this host, oldest first. There is at least one.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Keys(pub(crate) Vec<Key>);

/// Private key.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Key {
    secret: [u8; 32],
    /// [`PeerList::key_generation`] for which it was made.
    pub(crate) generation: u64,
    /// Time at which it was made, in seconds since the Unix epoch.
    created: i64,
}

/// Peer list and last working addresses. They are saved, so that a restarted node reaches its peers without a quorum.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct SavedPeers {
    /// Last peer list.
    pub(crate) list: Arc<PeerList>,
    /// Endpoint of the last direct path to each node.
    pub(crate) endpoints: BTreeMap<String, SocketAddr>,
    /// Address outside the overlay network at which each member was last reached.
    pub(crate) servers: BTreeMap<u64, String>,
}

/// Deletes the keys and the saved peers in the directory of a process. The next one makes a new key.
///
/// # Errors
/// If a file cannot be deleted.
pub fn delete_state(dir: &Path) -> io::Result<()> {
    [KEYS_FILE, PEERS_FILE]
        .into_iter()
        .try_for_each(|file| atomic_file::ignore_not_found(std::fs::remove_file(dir.join(file))))
}

/// Returns whether the directory of a process has keys. If not, a running process belongs to an earlier join.
pub fn has_state(dir: &Path) -> bool {
    dir.join(KEYS_FILE).exists()
}

/// Returns the content of a file; `None` if it is missing or damaged. The servers can replace both files.
fn read<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    let Some(bytes) = atomic_file::if_exists(std::fs::read(path))? else {
        return Ok(None);
    };

    // The error could quote a key.
    let content = serde_json::from_slice(&bytes);
    Ok(content
        .inspect_err(|_| tracing::warn!(?path, "ignoring a damaged file"))
        .ok())
}

fn write(path: &Path, value: &impl Serialize) -> io::Result<()> {
    atomic_file::remove_leftovers(path);
    atomic_file::write(
        path,
        &serde_json::to_vec(value)?,
        Access::Owner,
        Durability::Synced,
    )
}

fn unix_seconds() -> i64 {
    SystemTime::UNIX_EPOCH
        .elapsed()
        .map_or(0, |time| time.as_secs().cast_signed())
}

// === impl Keys ===

impl Keys {
    pub(crate) fn load_or_create(dir: &Path) -> io::Result<Keys> {
        if let Some(keys) = read::<Keys>(&dir.join(KEYS_FILE))?.filter(|keys| !keys.0.is_empty()) {
            return Ok(keys);
        }
        let keys = Keys(vec![Key::generate(0)]);
        keys.save(dir).map(|()| keys)
    }

    /// Blocks until the keys are on the disk. A key must not be published before.
    pub(crate) fn save(&self, dir: &Path) -> io::Result<()> {
        write(&dir.join(KEYS_FILE), self)
    }
}

// === impl Key ===

impl Key {
    pub(crate) fn generate(generation: u64) -> Key {
        // The generator of `rand` is cryptographically secure, and is seeded by the kernel.
        Key {
            secret: rand::random(),
            generation,
            created: unix_seconds(),
        }
    }

    pub(crate) fn secret(&self) -> StaticSecret {
        self.secret.into()
    }

    pub(crate) fn public(&self) -> PublicKey {
        PublicKey(x25519::PublicKey::from(&self.secret()).to_bytes())
    }

    pub(crate) fn age_seconds(&self) -> i64 {
        unix_seconds().saturating_sub(self.created)
    }
}

// === impl SavedPeers ===

impl SavedPeers {
    pub(crate) fn load(dir: &Path) -> SavedPeers {
        read(&dir.join(PEERS_FILE))
            .ok()
            .flatten()
            .unwrap_or_default()
    }

    /// Blocks until the peers are on the disk.
    pub(crate) fn save(&self, dir: &Path) -> io::Result<()> {
        write(&dir.join(PEERS_FILE), self)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn key_is_private_and_lasts_until_it_is_deleted_or_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let load = || Keys::load_or_create(dir.path()).unwrap().0[0].public();
        let file = dir.path().join(KEYS_FILE);
        let first = load();
        assert_eq!(
            (
                load(),
                std::fs::metadata(&file).unwrap().permissions().mode() & 0o077
            ),
            (first, 0)
        );
        delete_state(dir.path()).unwrap();
        let second = load();
        std::fs::write(&file, "[]").unwrap();
        assert!(first != second && load() != second);
    }
}
