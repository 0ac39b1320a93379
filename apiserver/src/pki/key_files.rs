//! Names and contents of the key files.
//!
//! - `ca.crt`, `ca.key` and `sa.key` hold the CA and the token signing key of a new cluster.
//! - `keyring.json` replaces them after the first rotation, and on servers that join.
//! - `store.key` is the store's first encryption key, and `store-N.key` the key of rotation N.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};

use apiserver_core::keyring::{KeyRotation, Keyring, TokenKey};
use zeroize::Zeroizing;

use super::files::{
    check_pair, damaged, load_or_create_key, parse_cert, parse_secret, read_optional, remove, utf8,
    write_private,
};
use super::issue::ca_params;
use super::{PkiError, authority_key, generate_token_key, issue_error, token_key};

/// Encryption key of this server's store.
#[derive(Clone)]
pub struct StoreKey {
    /// Number of rotations before this key; 0 for the first key.
    pub number: u64,
    /// Key bytes.
    pub material: Zeroizing<[u8; 32]>,
}

// === impl StoreKey ===

impl StoreKey {
    /// Returns the id that the store's files use for the key.
    pub fn id(&self) -> u64 {
        self.number + 1
    }
}

pub(super) fn keyring_file(dir: &Path) -> PathBuf {
    dir.join("keyring.json")
}

/// Reads the keyring; `None` if no key was ever rotated.
pub(super) fn read_keyring(dir: &Path) -> Result<Option<Keyring>, PkiError> {
    let path = keyring_file(dir);
    let Some(bytes) = read_optional(&path)?.map(Zeroizing::new) else {
        return Ok(None);
    };
    serde_json::from_slice(&bytes)
        .map(Some)
        .map_err(|error| damaged(&path, error))
}

/// Reads the separate key files that exist before the first rotation. Missing keys are created,
/// unless all keys existed before (`was_complete`).
pub(super) fn load_or_create_initial_keyring(
    dir: &Path,
    was_complete: bool,
) -> Result<Keyring, PkiError> {
    let cert_path = dir.join("ca.crt");
    if was_complete {
        let missing: Vec<&str> = ["ca.key", "sa.key", "ca.crt"]
            .into_iter()
            .filter(|file| !dir.join(file).exists())
            .collect();
        match missing[..] {
            [] => {}
            // After a rotation, these keys are in the keyring.
            ["ca.key", "sa.key", ..] => {
                return Err(PkiError::KeyMissing {
                    path: keyring_file(dir),
                });
            }
            [first, ..] => {
                return Err(PkiError::KeyMissing {
                    path: dir.join(first),
                });
            }
        }
    }

    let key = load_or_create_key(&dir.join("ca.key"), &cert_path)?;
    let pem = match read_optional(&cert_path)? {
        Some(pem) => utf8(&cert_path, pem)?,
        None => {
            let certificate = ca_params()
                .self_signed(&key)
                .map_err(|source| issue_error("the CA", source))?;
            write_private(&cert_path, certificate.pem().as_bytes())?;
            certificate.pem()
        }
    };
    check_pair(&cert_path, &parse_cert(&cert_path, &pem)?, &key)?;

    Ok(Keyring {
        ca: KeyRotation::new(authority_key(&pem, &key.serialize_pem())?),
        token_key: KeyRotation::new(load_or_create_token_key(&dir.join("sa.key"))?),
        store_key: 0,
    })
}

fn load_or_create_token_key(path: &Path) -> Result<TokenKey, PkiError> {
    let private_key = match read_optional(path)? {
        Some(bytes) => Zeroizing::new(bytes),
        None => {
            let created = generate_token_key()?;
            write_private(path, &created)?;
            created
        }
    };
    token_key(&private_key).map_err(|error| damaged(path, error))
}

/// Writes all keys to one file, so that they change atomically, and removes the separate key files.
pub(super) fn write_keyring(dir: &Path, keyring: &Keyring) -> Result<(), PkiError> {
    let path = keyring_file(dir);
    let text = serde_json::to_vec_pretty(keyring).map_err(|error| damaged(&path, error))?;
    write_private(&path, &Zeroizing::new(text))?;

    // The server no longer reads `ca.crt`, but keeps it up to date for administrators.
    let bundle: String = keyring
        .ca
        .trusted_keys()
        .map(|ca| ca.certificate.as_str())
        .collect();
    write_private(&dir.join("ca.crt"), bundle.as_bytes())?;

    remove(&dir.join("ca.key"))?;
    remove(&dir.join("sa.key"))
}

pub(super) fn store_key_file(dir: &Path, number: u64) -> PathBuf {
    match number {
        0 => dir.join("store.key"),
        number => dir.join(format!("store-{number}.key")),
    }
}

/// Returns the numbers of the store's encryption keys, the newest first.
pub(super) fn store_key_numbers(dir: &Path) -> Vec<u64> {
    let entries = match std::fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) => {
            // This is normal before the first start.
            tracing::debug!(%error, ?dir, "cannot list the store keys; assuming there are none");
            return Vec::new();
        }
    };

    let mut numbers = Vec::new();
    for entry in entries {
        match entry {
            Ok(entry) => {
                if let Some(number) = store_key_number(&entry.path()) {
                    numbers.push(number);
                }
            }
            Err(error) => tracing::warn!(%error, ?dir, "cannot list a key file; skipping it"),
        }
    }
    numbers.sort_unstable_by_key(|number| Reverse(*number));
    numbers
}

/// Returns the number in the name of a store key's file, or `None` for any other file.
fn store_key_number(path: &Path) -> Option<u64> {
    let name = path.file_name()?.to_str()?;
    if name == "store.key" {
        return Some(0);
    }
    let number = name.strip_prefix("store-")?.strip_suffix(".key")?;
    number.parse().ok()
}

/// Reads the store's encryption keys, the newest first.
pub(super) fn store_keys(dir: &Path) -> Result<Vec<StoreKey>, PkiError> {
    let mut keys = Vec::new();
    for number in store_key_numbers(dir) {
        let path = store_key_file(dir, number);
        let bytes = Zeroizing::new(read_optional(&path)?.unwrap_or_default());
        let material = parse_secret(&path, &bytes)?;
        keys.push(StoreKey { number, material });
    }
    Ok(keys)
}
